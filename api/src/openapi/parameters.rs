//! Parameters of operations: names in the path, query parameters and headers. Extractor types
//! implement `IntoParams` directly. Parameters that a handler reads by hand have no extractor, so
//! they get a marker type here.

use roster_registry::catalog::State;
use roster_registry::events::{Kind, Reason};
use roster_wire::scalar::Millis;
use serde_json::Value;
use utoipa::openapi::path::{Parameter, ParameterBuilder, ParameterIn};
use utoipa::openapi::schema::{ArrayBuilder, ObjectBuilder, Type};
use utoipa::openapi::{Ref, RefOr, Required, Schema};
use utoipa::{IntoParams, ToSchema};

use super::schemas::{Name, Number, Replicas, SessionText, ShardText, ShortText, Tag, TokenText};
use crate::compat::eureka::messages::STATUSES;
use crate::http::extract::{
    App, DocumentKey, Id, Key, Lock, NodeNumber, Reading, Session, Set, SetWorker, Token,
    VALUES_MAX, When,
};
use crate::reads::filter::STATES;
use crate::reads::lists::{LIMIT_DEFAULT, LIMIT_MAX, Paging};
use crate::reads::long_poll::Poll;

macro_rules! parameters {
    ($($(#[$doc:meta])* $name:ident [$($parameter:expr),* $(,)?])*) => {
        $($(#[$doc])* pub(crate) enum $name {})*
        params_of! { $($name [$($parameter),*])* }
    };
}

macro_rules! params_of {
    ($($name:ident [$($parameter:expr),* $(,)?])*) => {$(
        impl IntoParams for $name {
            fn into_params(_: impl Fn() -> Option<ParameterIn>) -> Vec<Parameter> {
                vec![$($parameter),*]
            }
        }
    )*};
}

params_of! {
    App [path::<Name>("app", "The app.")]
    Key [path::<Name>("app", "The app."), path::<Name>("id", "The instance.")]
    Id [path::<Name>("id", "The instance.")]
    DocumentKey [path::<Name>("app", "The app."), path::<Name>("name", "The document.")]
    Session [path::<SessionText>("session", "The session.")]
    Set [path::<Name>("set", "The shard set.")]
    SetWorker [path::<Name>("set", "The shard set."), path::<Name>("id", "The worker: an instance of the workers' app.")]
    Lock [path::<Name>("name", "The lock or the election.")]
    Token [path::<TokenText>("name", "The token.")]
    NodeNumber [path::<Number>("node", "The id of the node.")]
    When [
        header("If-Match", reference::<Tag>(), "Only if the object's last change was at this revision (else 412 `precondition-failed`)."),
        header("If-None-Match", words(&["*"]), "Only if the object does not exist yet (else 412). Cannot be combined with `If-Match`."),
    ]
    Reading [
        query("consistency", words(&["linearizable", "stale"]), "`linearizable` (default): reflects everything acknowledged before the request. `stale`: reads this node's memory, which may lag behind."),
        query("min_revision", reference::<Number>(), "Waits until this node has reached this revision, else 504 `timeout`."),
    ]
    Poll [
        query("index", reference::<Number>(), "Long poll: answers when the result has changed after this revision, or unchanged when `wait` is over. Use the `Roster-Revision` of your last answer."),
        query("wait", reference::<Millis>(), "Maximum wait of a long poll, at most 10m [default: 30s]. Requires `index`."),
    ]
    Paging [
        query("limit", limit(), "Maximum number of items on a page [default: 500]."),
        query("cursor", text(), "Continues after the page that returned this `next_cursor`. The cursor pins that page's revision for one minute, on the node that returned it (else 410 `compacted`)."),
    ]
}

parameters! {
    /// Pagination of lists that clients usually read completely.
    LongPaging [
        query("limit", limit_of_long(), "Maximum number of items on a page [default: 10,000]."),
        query("cursor", text(), "Continues after the page that returned this `next_cursor`. The cursor pins that page's revision for one minute, on the node that returned it (else 410 `compacted`)."),
    ]
    /// Allows removing a node even if too few voters remain to survive a failure.
    Shrink [
        query("shrink", flag(), "Allows fewer than three voters, so that the loss of one more node can stop the cluster."),
    ]
    /// Allows draining a node even if no majority of the voters remains available.
    Force [
        query("force", flag(), "Drains the node even if no majority of the voters remains available."),
    ]
    /// The item after which a list starts.
    After [
        query("after", reference::<Name>(), "Starts after this item, at the newest revision. Cannot be combined with `cursor`."),
    ]
    /// The shard after which a list of shards starts.
    AfterShard [
        query("after", reference::<ShardText>(), "Starts after this shard, at the newest revision. Cannot be combined with `cursor`."),
    ]
    /// Filters for a list of apps.
    WhichApps [
        query("q", text(), "Only apps whose name contains this text, ignoring case."),
        query("state", states(), "Only apps with at least one instance in one of these states, separated by commas."),
    ]
    /// Filters for a list of instances.
    WhichInstances [
        query("filter", text(), "Only instances that match this CEL expression over `app`, `id`, `ip`, `port`, `hostname`, `version`, `zone`, `weight`, `metadata` and `state`, such as `zone == \"a\" && metadata.build.startsWith(\"47\")`."),
        query("q", text(), "Only instances with this text in their app, id, ip, hostname, zone, version or metadata, ignoring case."),
        query("state", states(), "Only instances in these states, separated by commas: `up,suspect` for those that may receive requests."),
        query("heartbeats", flag(), "Adds `last_heartbeat` and `observed` to each instance, which requires a call to the leader."),
    ]
    /// A blocking query of Consul.
    ConsulPoll [
        query("index", reference::<Number>(), "Answers when the list has changed after this `X-Consul-Index`, or unchanged when `wait` is over."),
        query("wait", reference::<Millis>(), "Maximum wait, at most 10m [default: 5m]."),
        query("dc", text(), "The datacentre. There is only `dc1`."),
    ]
    /// The status of Consul's checks.
    CheckStatus [
        path::<ShortText>("state", "`passing`, `critical` or `any`. No check has another status."),
    ]
    /// Selects instances as Consul does.
    WhichServices [
        query("tag", several(text()), "Only instances with this tag: a metadata entry as `key=value`, or `key` if the value is empty. If repeated, with all of them."),
    ]
    /// Selects the instances whose check passes.
    Passing [
        query("passing", text(), "Only instances that may be called, unless `false`."),
    ]
    /// The status that overrides a Eureka instance's self-reported status.
    EurekaStatus [
        required(query("value", words(&STATUSES), "The new status.")),
    ]
    /// The status of a Eureka instance after its override has ended.
    EurekaStatusAfter [
        query("value", words(&STATUSES), "The status until the instance registers again [default: `UNKNOWN`, which makes it do so after its next heartbeat]."),
    ]
    /// The version of a Eureka client's own record.
    EurekaDirty [
        query("lastDirtyTimestamp", reference::<Number>(), "When the client last changed its record. A heartbeat with a later time than the registered one gets 404."),
    ]
    /// What Eureka's clients add to their heartbeats.
    EurekaHeartbeat [
        query("status", text(), "Has no effect, as in Eureka."),
        query("overriddenstatus", text(), "Has no effect, as in Eureka."),
    ]
    /// The name by which Eureka's clients look for instances.
    EurekaVip [
        path::<Name>("vip", "The VIP address."),
    ]
    /// The other regions whose instances a Eureka client asks for.
    EurekaRegions [
        query("regions", words(&[""]), "Must be empty: Roster knows no other regions."),
    ]
    /// Selects the targets for Prometheus.
    WhichTargets [
        query("app", reference::<Name>(), "Only instances of this app [default: all apps]."),
        query("filter", text(), "Only instances that match this CEL expression, as in lists."),
    ]
    /// Keeps a request meant for an earlier registration (incarnation) of an instance id from
    /// affecting the current one.
    IncarnationGuard [
        query("incarnation", reference::<Number>(), "Only if this is the current incarnation (else 409 `stale-incarnation`)."),
    ]
    /// Options of a registration.
    Registering [
        query("create_app", flag(), "Creates the app if it does not exist [default: true]. With `false`: 404 `unknown-app`."),
        query("takeover", flag(), "Replaces a live instance of the same id by a new incarnation."),
    ]
    /// Creation of a missing app.
    CreatingApp [
        query("create_app", flag(), "Creates the app if it does not exist [default: true]. With `false`: 404 `unknown-app`."),
    ]
    /// The version (epoch) of the app's ring that the instance acknowledges with its heartbeat.
    Acked [
        query("acked_epoch", reference::<Number>(), "The acked epoch of the app's ring: the instance no longer uses any key that it does not own at this epoch."),
    ]
    /// Marks a heartbeat that one process sends on behalf of another.
    ObservedBy [
        query("observed", flag(), "Set by a client that sends the heartbeat for another process, because it could reach that process. Keeps the instance registered, but does not count as its `last_heartbeat`."),
    ]
    /// The reason why an operator removes an instance.
    BecauseOf [
        query("reason", reference::<super::schemas::ReasonText>(), "The reason of an operator who removes the instance, for the history. An instance that deregisters itself gives none."),
    ]
    /// The author of a change to a document.
    ChangedBy [
        query("by", short_not_empty(), "The author of the change, at most 1,024 bytes [default: the client's address]."),
    ]
    /// Deletion of an app with its contents.
    Cascade [
        query("cascade", flag(), "Also deletes the app's instances and documents."),
    ]
    /// Idempotent retries.
    Idempotent [
        header("Idempotency-Key", reference::<Name>(), "Makes retries safe: for 10 minutes every node answers a repeated request with the first answer."),
    ]
    /// The key whose owners are requested.
    OneKey [
        required(query("key", text(), "The key: at most 65,536 arbitrary bytes, percent-encoded.")),
        query("replicas", reference::<Replicas>(), "Number of owners to return [default: that of the ring]."),
        query("epoch", reference::<Number>(), "Only if the ring is at this epoch (else 409 `stale-epoch`)."),
    ]
    /// Restricts shards to one app.
    OfApp [query("app", reference::<Name>(), "Only of this app.")]
    /// Filters for a list of a set's shards.
    WhichShards [
        query("app", reference::<Name>(), "Only shards of this app's instances."),
        query("worker", reference::<Name>(), "Only shards held by this worker."),
        query("shard", reference::<ShardText>(), "Only this shard."),
        query("deleted", flag(), "Includes deleted shards that are still held."),
        query("standbys", flag(), "Adds the standby workers of each shard, best first."),
    ]
    /// The fencing token to check.
    Checking [
        required(query("fencing_token", reference::<Number>(), "The fencing token to check.")),
        query("session", reference::<SessionText>(), "Only if this session is the holder."),
        query("owner", text(), "Only if this owner within the session is the holder. Requires `session`."),
    ]
    /// Keeps a request meant for an earlier holder of a lock from affecting the current holder.
    UnderToken [
        query("fencing_token", reference::<Number>(), "Only if held under this fencing token (else 409 `stale-fencing-token`)."),
        query("reason", reference::<super::schemas::ReasonText>(), "The operator's reason, for the history."),
    ]
    /// Selects the events of a watch, a long poll or the history.
    EventFilterParams [
        query("app", several(reference::<Name>()), "Only events of these apps, at most 1,000 [default: all]."),
        query("kind", several(kind().into()), "Only events of these kinds, repeated or separated by commas [default: all]."),
        query("lock", several(reference::<Name>()), "Only events of these locks, at most 1,000."),
        query("election", several(reference::<Name>()), "Only events of these elections, at most 1,000."),
    ]
    /// Options of a watch.
    WatchParams [
        query("id", reference::<Name>(), "Only the instance (with its shard), document or worker with this id."),
        query("set", reference::<Name>(), "Only the assignments of workers in this shard set."),
        query("filter", text(), "Only instances that match this CEL expression, as in lists."),
        query("from", reference::<Number>(), "Starts with the changes after this revision; without it, the initial state is sent first."),
        query("wait", reference::<Millis>(), "Maximum time for this node to reach `from`, at most 10m [default: 5s]."),
        query("restart", words(&["initial-state"]), "Sends the initial state in the same stream if the changes after `from` are no longer kept."),
        header("Last-Event-ID", reference::<Number>(), "Same as `from`, and overrides it: an `EventSource` sends it when it reconnects."),
    ]
    /// Selects a part of the history.
    WhichEvents [
        query("instance", reference::<Name>(), "Only events of instances with this id, and of their shards."),
        query("since", text(), "Only events after this revision or time (RFC 3339)."),
        query("until", text(), "Only events up to this revision or time (RFC 3339)."),
        query("by", reference::<Name>(), "Only changes made with this token."),
        query("reason", several(separated_by_commas(&Reason::CODES).into()), "Only events with these reasons, repeated or separated by commas."),
        query("order", words(&["asc", "desc"]), "`desc` (default) returns the newest events first, `asc` the oldest."),
    ]
    /// The revision after which a list of changes starts, and the wait for the first change.
    SinceIndex [
        required(query("index", reference::<Number>(), "The revision after which changes are listed.")),
        query("wait", reference::<Millis>(), "Maximum wait for the first change, at most 10m [default: 0s]."),
    ]
    /// Selects an operator's order to allow or suspend evictions: for all apps, or for one.
    WhichScope [
        query("scope", words(&["all", "app"]), "`all` apps, or one `app`."),
        query("app", reference::<Name>(), "The app, with scope `app`."),
    ]
    /// The fields of a heartbeat from a transport, which is Sentinel's term for its client library.
    MachineFields [
        query("app", text(), "The app, at most 256 UTF-16 units."),
        query("ip", text(), "The transport's address, at most 128 UTF-16 units."),
        query("port", text(), "The transport's port: a number."),
        query("hostname", text(), "At most 256 UTF-16 units."),
        query("v", text(), "The client's version."),
        query("version", text(), "A number chosen by the client, returned as `heartbeatVersion`."),
        query("app_type", text(), "The app type: a number."),
        query("pid", text(), "The id of the transport's process. A changed id means that the process was restarted."),
        query("start_time", text(), "The start time of the transport's process in milliseconds. A changed time means that the process was restarted."),
    ]
    /// The address of the Sentinel machine (a client process) to remove.
    RemovedFields [
        query("ip", text(), "The transport's address."),
        query("port", text(), "The transport's port: a number."),
    ]
    /// The kind and the details of a readiness check.
    Readiness [
        query("stale", text(), "Checks only whether the node has data for stale reads and is not drained. Succeeds without a leader, too."),
        query("verbose", text(), "Lists the result of every check, as text."),
    ]
    /// A file of the dashboard.
    DashboardFile [
        path::<Name>("file", "The path of the file (`pages/app.js`)."),
    ]
    /// Lets a client check whether its copy is current.
    Cached [
        header("If-None-Match", text(), "The `ETag` of the client's copy: 304 if it is still current."),
    ]
}

fn parameter(name: &str, location: ParameterIn, schema: RefOr<Schema>, about: &str) -> Parameter {
    ParameterBuilder::new()
        .name(name)
        .parameter_in(location)
        .required(Required::False)
        .schema(Some(schema))
        .description(Some(about))
        .build()
}

fn query(name: &str, schema: RefOr<Schema>, about: &str) -> Parameter {
    parameter(name, ParameterIn::Query, schema, about)
}

fn header(name: &str, schema: RefOr<Schema>, about: &str) -> Parameter {
    parameter(name, ParameterIn::Header, schema, about)
}

fn path<T: ToSchema>(name: &str, about: &str) -> Parameter {
    required(parameter(name, ParameterIn::Path, reference::<T>(), about))
}

fn required(mut parameter: Parameter) -> Parameter {
    parameter.required = Required::True;
    parameter
}

fn reference<T: ToSchema>() -> RefOr<Schema> {
    Ref::from_schema_name(T::name()).into()
}

fn text() -> RefOr<Schema> {
    ObjectBuilder::new().schema_type(Type::String).into()
}

fn short_not_empty() -> RefOr<Schema> {
    let RefOr::T(Schema::Object(mut schema)) = <ShortText as utoipa::PartialSchema>::schema()
    else {
        return reference::<ShortText>();
    };
    schema.min_length = Some(1);
    schema.into()
}

fn flag() -> RefOr<Schema> {
    words(&["true", "false", "1", "0"])
}

fn words(words: &[&str]) -> RefOr<Schema> {
    let words = words.iter().map(|word| Value::from(*word));
    ObjectBuilder::new().schema_type(Type::String).enum_values(Some(words)).into()
}

fn limit() -> RefOr<Schema> {
    limit_with_default(LIMIT_DEFAULT)
}

fn limit_of_long() -> RefOr<Schema> {
    limit_with_default(LIMIT_MAX)
}

fn limit_with_default(default: usize) -> RefOr<Schema> {
    ObjectBuilder::new()
        .schema_type(Type::Integer)
        .minimum(Some(1))
        .maximum(Some(LIMIT_MAX))
        .default(Some(default.into()))
        .into()
}

fn several(item: RefOr<Schema>) -> RefOr<Schema> {
    ArrayBuilder::new().items(item).max_items(Some(VALUES_MAX)).into()
}

fn kind() -> ObjectBuilder {
    separated_by_commas(&Kind::VISIBLE.map(Kind::as_str))
}

fn states() -> RefOr<Schema> {
    separated_by_commas(&STATES.map(State::as_str)).into()
}

fn separated_by_commas(words: &[&str]) -> ObjectBuilder {
    let one = format!("({})", words.join("|"));
    ObjectBuilder::new().schema_type(Type::String).pattern(Some(format!("^{one}(,{one})*$")))
}
