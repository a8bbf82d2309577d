//! The parameters of Consul's queries, for the OpenAPI document.

use roster_api::openapi::parameters::{path, query, reference, several, text};
use roster_wire::scalar::Millis;
use roster_wire::schemas::{Number, ShortText};

roster_api::parameters! {
    /// A blocking query of Consul.
    ConsulPoll [
        query("index", reference::<Number>(), "Answers when the list has changed after this `X-Consul-Index`, or unchanged when `wait` is over."),
        query("wait", reference::<Millis>(), "Maximum wait, at most 10m [default: 5m]."),
        query("dc", text(), "The datacentre. There is only that of the cluster."),
    ]
    /// The status of Consul's checks.
    CheckStatus [
        path::<ShortText>("state", "`passing`, `critical` or `any`. No check has another status."),
    ]
    /// Selects instances as Consul does.
    WhichServices [
        query("tag", several(text()), "Only instances with this tag, in any case. If repeated, with all of them."),
    ]
    /// Selects the instances whose check passes.
    Passing [
        query("passing", text(), "Only instances that may be called, unless `false`."),
    ]
}
