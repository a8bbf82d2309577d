//! Describes the request parameters of the Consul API for the OpenAPI document.

use std::collections::BTreeMap;

use roster_api::openapi::parameters::{path, query, reference, several, text};
use roster_wire::scalar::Millis;
use roster_wire::schemas::{Name, Number, ShortText};
use utoipa::openapi::{Content, Ref, RefOr, Response, ResponseBuilder};
use utoipa::{IntoResponses, PartialSchema};

roster_api::parameters! {
    /// The parameters of a Consul blocking query.
    ConsulPoll [
        query("index", reference::<Number>(), "Blocks until the list changes after this `X-Consul-Index`. Returns the unchanged list if `wait` elapses first."),
        query("wait", reference::<Millis>(), "Maximum wait, at most 10m [default: 5m]."),
        query("dc", text(), "The datacenter. Only the cluster's own datacenter is accepted."),
    ]
    /// The health check status to filter by.
    WhichChecks [
        path::<ShortText>("state", "`passing`, `warning`, `critical` or `any`."),
    ]
    /// Filters instances by tag, as in Consul.
    WhichServices [
        query("tag", several(text()), "Returns only instances with this tag, ignoring case. If given several times, instances must have all the tags."),
    ]
    /// The key, or the prefix, in the path.
    WhichKey [
        path::<Name>("key", "The key, or with `recurse` or `keys` a prefix. Its slashes need not be escaped."),
    ]
    /// The options for reading keys.
    HowToRead [
        query("recurse", text(), "Returns all keys with the prefix."),
        query("keys", text(), "Returns only the names of the keys with the prefix."),
        query("separator", text(), "With `keys`, cuts each name after the first separator that follows the prefix."),
        query("raw", text(), "Returns the value itself."),
    ]
    /// The options for writing a key.
    HowToWrite [
        query("flags", reference::<Number>(), "A number to store with the value."),
        query("cas", reference::<Number>(), "Writes only if the key has this `ModifyIndex`, or with 0 if it does not exist."),
        query("acquire", text(), "The session that is to hold the key."),
        query("release", text(), "The session that gives the key up."),
    ]
    /// The options for deleting keys.
    HowToDelete [
        query("recurse", text(), "Deletes all keys with the prefix."),
        query("cas", reference::<Number>(), "Deletes only if the key has this `ModifyIndex`."),
    ]
    /// The session in the path.
    WhichSession [
        path::<Name>("session", "The session's `ID`."),
    ]
    /// The node of a new session.
    DefaultNode [
        query("node", text(), "The default for `Node`. Agents set this to the name of their host."),
    ]
    /// Selects only instances whose health check is passing.
    Passing [
        query("passing", text(), "Returns only instances that may receive requests, unless the value is `false`."),
    ]
}

/// The response to a temporary failure on the routes for keys and sessions.
pub(super) struct Failed;

impl IntoResponses for Failed {
    fn responses() -> BTreeMap<String, RefOr<Response>> {
        let description = "A temporary failure, with a problem document, or a session that cannot be \
                           used, with a message. Consul's clients retry only this status.";
        let response = ResponseBuilder::new()
            .description(description)
            .content(
                "application/problem+json",
                Content::new(Some(Ref::from_schema_name("Problem"))),
            )
            .content("text/plain", Content::new(Some(String::schema())));
        [("500".into(), response.into())].into()
    }
}
