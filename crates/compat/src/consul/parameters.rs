//! Describes the request parameters of the Consul API for the OpenAPI document.

use roster_api::openapi::parameters::{path, query, reference, several, text};
use roster_wire::scalar::Millis;
use roster_wire::schemas::{Number, ShortText};

roster_api::parameters! {
    /// The parameters of a Consul blocking query.
    ConsulPoll [
        query("index", reference::<Number>(), "Blocks until the list changes after this `X-Consul-Index`. Returns the unchanged list if `wait` elapses first."),
        query("wait", reference::<Millis>(), "Maximum wait, at most 10m [default: 5m]."),
        query("dc", text(), "The datacenter. Only the cluster's own datacenter is accepted."),
    ]
    /// The health check status to filter by.
    CheckStatus [
        path::<ShortText>("state", "`passing`, `critical` or `any`. Checks never have any other status."),
    ]
    /// Filters instances by tag, as in Consul.
    WhichServices [
        query("tag", several(text()), "Returns only instances with this tag, ignoring case. If given several times, instances must have all the tags."),
    ]
    /// Selects only instances whose health check is passing.
    Passing [
        query("passing", text(), "Returns only instances that may receive requests, unless the value is `false`."),
    ]
}
