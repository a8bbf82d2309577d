//! Eureka's REST interface, for clients that register, send heartbeats and list other instances.
//!
//! Eureka clients see only apps with upper-case names, which is how Eureka writes them. This hides
//! apps such as `pay` that Sentinel clients registered. Sentinel clients advertise their command
//! port, which does not serve application requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::FromRequestParts;
use bytes::Bytes;
use http::HeaderMap;
use http::header::ACCEPT;
use http::request::Parts;
use roster_registry::catalog::{App as AppEntry, Catalog, Instance};
use roster_registry::command::{
    ClearOverride, Command, Condition, Deregister, OverrideState, PutOverride, Refusal, Register,
};
use roster_registry::events::{Event, EventFilter, InstanceState, Kind};
use roster_registry::names::{AppName, InstanceId, InstanceKey, Revision};
use roster_storage::version::Version;
use serde_json::{Value, json};
use smol_str::SmolStr;
use tokio::sync::Mutex;

use crate::access::Subject;
use crate::answer::Answer;
use crate::discovery::{Member, cached_lists, joined};
use crate::error::{ApiError, Invalid};
use crate::extract::{App, Content, Key, Params};
use crate::lists::ListCache;
use crate::openapi::parameters::EurekaStatus;
use crate::openapi::refusals::{
    BODY, RATE_LIMITED, READ, Refused, STALE_INCARNATION, UNKNOWN_APP, UNKNOWN_INSTANCE,
    UNKNOWN_ROUTE, UNKNOWN_SESSION, WRITE,
};
use crate::registry::{Consistency, Heartbeat, HeartbeatTarget, HistoryQuery};
use crate::state::{Api, ApiState};
use crate::wire::eureka::{Registration, instance, status, write_xml};
use crate::wire::sentinel::is_machine;

/// The time span that a delta covers. A delta is Eureka's list of recently changed instances, which
/// clients fetch every 30 s to update their copy of the registry.
const DELTA_MS: u64 = 3 * 60 * 1000;

/// The `reason` stored when a Eureka client overrides an instance's status, as with
/// `OUT_OF_SERVICE`. It tells these overrides from those set through Roster's own API.
const BY_EUREKA: &str = "set in Eureka";

/// Maximum age of a cached delta (Eureka's list of recent changes) once newer changes exist. Must
/// be far below the clients' polling interval of 30 s: a delta that is older than a client's copy
/// of the registry would undo changes in that copy.
const DELTA_AGE: Duration = Duration::from_secs(2);

/// Maximum age of a cached delta (Eureka's list of recent changes) while nothing changes. Even then
/// the delta has to be rebuilt, to drop the changes that have become older than [`DELTA_MS`].
const QUIET_DELTA_AGE: Duration = Duration::from_secs(30);

/// Maximum time to spend reading the changes for `/eureka/apps/delta` from the event history,
/// including the wait for the newest changes to be written there.
const HISTORY_TIME_MAX: Duration = Duration::from_secs(1);

/// A value for `apps__hashcode`, the checksum with which a Eureka client verifies its copy of the
/// registry. This value never matches, so the client fetches the full list. It is sent if this
/// node's history lacks some of the recent changes.
const NO_HASH: &str = "INCOMPLETE";

/// An extractor like [`Api`] that rejects the request if this node's Eureka interface is off.
pub(super) struct Eureka(Api);

impl FromRequestParts<Arc<ApiState>> for Eureka {
    type Rejection = ApiError;

    async fn from_request_parts(
        parts: &mut Parts,
        state: &Arc<ApiState>,
    ) -> Result<Self, ApiError> {
        let api = Api::from_request_parts(parts, state).await?;
        match api.options.eureka {
            true => Ok(Self(api)),
            false => Err(ApiError::eureka_is_off()),
        }
    }
}

/// The format of an answer. XML is the default, since some clients do not ask for a format.
#[derive(Clone, Copy)]
pub(super) enum Format {
    Json,
    Xml,
}

impl<S: Send + Sync> FromRequestParts<S> for Format {
    type Rejection = std::convert::Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Self::Rejection> {
        Ok(Self::of(&parts.headers))
    }
}

impl Format {
    fn of(headers: &HeaderMap) -> Self {
        let mut accepted = headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
        if accepted.any(|value| value.contains("json")) { Self::Json } else { Self::Xml }
    }

    /// Answers with `value` wrapped in an XML element, or in a JSON object's field, called `name`.
    fn element(self, name: &str, value: Value) -> Answer {
        match self {
            Self::Json => Answer::json(&json!({name: value})),
            Self::Xml => {
                let mut xml = String::new();
                write_xml(&mut xml, name, &value);
                Answer::xml(xml.into())
            }
        }
    }

    /// Wraps already encoded apps in Eureka's `applications` element.
    fn applications(self, revision: Revision, hash: &str, apps: Vec<Bytes>) -> Answer {
        match self {
            Self::Json => {
                let open = format!(
                    r#"{{"applications":{{"versions__delta":"{revision}","apps__hashcode":"{hash}","application":["#
                );
                Answer::json_body(joined(open, apps, "]}}"))
            }
            Self::Xml => {
                let open = format!(
                    "<applications><versions__delta>{revision}</versions__delta>\
                     <apps__hashcode>{hash}</apps__hashcode>"
                );
                Answer::xml(joined(open, apps, "</applications>"))
            }
        }
    }

    /// Encodes an app as one item of Eureka's list of apps, with the leading one-byte separator
    /// that [`joined`] expects. Returns no bytes for an app without instances, which leaves the app
    /// out.
    fn application(self, name: &AppName, instances: Vec<Value>) -> Bytes {
        if instances.is_empty() {
            return Bytes::new();
        }
        let app = json!({"name": name.as_str(), "instance": instances});
        match self {
            Self::Json => format!(",{app}").into(),
            Self::Xml => {
                let mut xml = String::from("\n");
                write_xml(&mut xml, "application", &app);
                xml.into()
            }
        }
    }
}

/// The caches for Eureka's answers, in JSON and in XML.
struct EurekaLists {
    json: EncodedLists,
    xml: EncodedLists,
    /// For each app, the number of its instances by status.
    counts: ListCache,
}

/// The cached answers in one format: each app's encoded instances, and the last answer to
/// `/eureka/apps/delta`.
struct EncodedLists {
    apps: ListCache,
    delta: Mutex<Option<Delta>>,
}

impl EurekaLists {
    fn encoded(&self, format: Format) -> &EncodedLists {
        match format {
            Format::Json => &self.json,
            Format::Xml => &self.xml,
        }
    }
}

impl Default for EurekaLists {
    fn default() -> Self {
        let lists = |encode| EncodedLists { apps: ListCache::new(encode), delta: Mutex::default() };
        Self {
            json: lists(|catalog, name, app| encode(Format::Json, catalog, name, app)),
            xml: lists(|catalog, name, app| encode(Format::Xml, catalog, name, app)),
            counts: ListCache::new(count),
        }
    }
}

/// A cached answer to `/eureka/apps/delta`: the instances that changed in the last [`DELTA_MS`].
#[derive(Clone)]
struct Delta {
    read_at: Instant,
    revision: Revision,
    /// The time at which this node first built a delta at `revision`. Rebuilding the delta at the
    /// same revision keeps this time.
    quiet_since: Instant,
    hash: String,
    /// The encoded apps with their changed instances.
    apps: Vec<Bytes>,
}

impl Delta {
    fn is_recent(&self, revision: Revision) -> bool {
        let age = if self.revision == revision { QUIET_DELTA_AGE } else { DELTA_AGE };
        self.read_at.elapsed() < age
    }

    /// Returns how long the state is known to have stayed at `revision`: the time since this node
    /// first built a delta at that revision, or zero if this delta is of another revision.
    fn quiet(&self, revision: Revision) -> Duration {
        if self.revision == revision { self.quiet_since.elapsed() } else { Duration::ZERO }
    }
}

/// Returns an instance as Eureka's clients see it; `None` if its app's name is not in upper case,
/// if a Sentinel client registered it, or if it has no address.
fn member<'a>(
    catalog: &Catalog,
    app: &'a AppName,
    id: &'a InstanceId,
    live: &'a Instance,
) -> Option<Member<'a>> {
    let is_shown = app.as_str().to_uppercase() == app.as_str() && !is_machine(live);
    Member::of(catalog, app, id, live).filter(|_| is_shown)
}

fn members<'a>(
    catalog: &'a Catalog,
    name: &'a AppName,
    app: &'a AppEntry,
) -> impl Iterator<Item = Member<'a>> {
    app.instances.iter().filter_map(move |(id, live)| member(catalog, name, id, live))
}

fn described(catalog: &Catalog, member: &Member<'_>) -> Value {
    let session = catalog.session(member.instance.session);
    instance(member, session.map_or(0, |session| session.ttl_ms()), "ADDED")
}

fn encode(format: Format, catalog: &Catalog, name: &AppName, app: &AppEntry) -> Bytes {
    let instances = members(catalog, name, app).map(|member| described(catalog, &member));
    format.application(name, instances.collect())
}

fn count(catalog: &Catalog, name: &AppName, app: &AppEntry) -> Bytes {
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    members(catalog, name, app).for_each(|member| *counts.entry(status(&member)).or_default() += 1);
    serde_json::to_vec(&counts).unwrap_or_default().into()
}

/// Returns Eureka's `apps__hashcode`, with which clients verify their copy of the registry. It
/// lists the number of instances in each status, as in `DOWN_1_UP_5_`.
fn hash(counts: &[Bytes]) -> String {
    let mut all: BTreeMap<String, u64> = BTreeMap::new();
    for of_app in counts {
        let of_app: BTreeMap<String, u64> = serde_json::from_slice(of_app).unwrap_or_default();
        of_app.into_iter().for_each(|(status, count)| *all.entry(status).or_default() += count);
    }
    all.iter().map(|(status, count)| format!("{status}_{count}_")).collect()
}

fn upper(app: AppName) -> Result<AppName, Invalid> {
    AppName::new(app.as_str().to_uppercase()).map_err(Invalid::name("app"))
}

fn upper_key(key: InstanceKey) -> Result<InstanceKey, Invalid> {
    Ok(InstanceKey::new(upper(key.app)?, key.id))
}

/// Lists the instances of all apps, in the format of Eureka.
#[utoipa::path(
    get,
    path = "/eureka/apps",
    operation_id = "eurekaApps",
    tag = "eureka",
    responses(
        (status = 200, description = "The apps.", content((Value = "application/json"), (String = "application/xml"))),
        Refused::<{ READ | UNKNOWN_ROUTE }>,
    ),
)]
pub(super) async fn list(Eureka(api): Eureka, format: Format) -> Result<Answer, ApiError> {
    applications(api, format, None).await
}

/// Lists the instances of one app, in the format of Eureka, for clients that need only this app.
///
/// An app that does not exist has no instances.
#[utoipa::path(
    get,
    path = "/eureka/vips/{app}",
    operation_id = "eurekaVip",
    tag = "eureka",
    params(App),
    responses(
        (status = 200, description = "The app.", content((Value = "application/json"), (String = "application/xml"))),
        Refused::<{ READ | UNKNOWN_ROUTE }>,
    ),
)]
pub(super) async fn vip(
    Eureka(api): Eureka,
    App(name): App,
    format: Format,
) -> Result<Answer, ApiError> {
    applications(api, format, Some(upper(name)?)).await
}

async fn applications(api: Api, format: Format, only: Option<AppName>) -> Result<Answer, ApiError> {
    let subject = only.as_ref().map_or(Subject::Everything, Subject::from);
    let version = api.read_even_without_leader(subject).await?;
    let (revision, here) = (version.revision(), api.clone());
    let lists = api.run_in_background(async move {
        let cache = here.cache::<EurekaLists>();
        let (lists, only) = (&cache.encoded(format).apps, only.as_ref());
        let counts = cached_lists(&cache.counts, &version.catalog, only).await;
        (hash(&counts), cached_lists(lists, &version.catalog, only).await)
    });
    let (hash, apps) = lists.await?;
    Ok(format.applications(revision, &hash, apps))
}

/// Lists the instances that changed in the last three minutes, in the format of Eureka.
#[utoipa::path(
    get,
    path = "/eureka/apps/delta",
    operation_id = "eurekaDelta",
    tag = "eureka",
    responses(
        (status = 200, description = "The changes.", content((Value = "application/json"), (String = "application/xml"))),
        Refused::<{ READ | UNKNOWN_ROUTE }>,
    ),
)]
pub(super) async fn delta(Eureka(api): Eureka, format: Format) -> Result<Answer, ApiError> {
    api.registry.authorize(Subject::Everything)?;
    let Delta { revision, hash, apps, .. } = {
        let cache = api.cache::<EurekaLists>();
        let mut last = cache.encoded(format).delta.lock().await;
        let newest = api.registry.newest().revision();
        match last.as_ref().filter(|last| last.is_recent(newest)) {
            Some(recent) => recent.clone(),
            None => {
                let read = read_delta(&api, format, last.as_ref()).await?;
                last.insert(read).clone()
            }
        }
    };
    let answer = format.applications(revision, &hash, apps);
    Ok(answer.at(revision).read(Consistency::Stale))
}

async fn read_delta(api: &Api, format: Format, last: Option<&Delta>) -> Result<Delta, ApiError> {
    let version = api.read_even_without_leader(Subject::Everything).await?;
    let (revision, read_at) = (version.revision(), Instant::now());
    let quiet = last.map_or(Duration::ZERO, |last| last.quiet(revision));
    let quiet_since = read_at - quiet;
    let Some(changed) = changed(api, &version, quiet).await? else {
        let hash = NO_HASH.to_owned();
        return Ok(Delta { read_at, revision, quiet_since, hash, apps: Vec::new() });
    };
    let here = api.clone();
    let encoded = api.run_in_background(async move {
        let counts =
            cached_lists(&here.cache::<EurekaLists>().counts, &version.catalog, None).await;
        (hash(&counts), encode_changes(format, &version.catalog, &changed))
    });
    let (hash, apps) = encoded.await?;
    Ok(Delta { read_at, revision, quiet_since, hash, apps })
}

/// Maps each changed instance to its last state if it was deleted, or to `None` if it still exists.
type Changed = BTreeMap<InstanceKey, Option<InstanceState>>;

/// Returns the instances that changed in the last [`DELTA_MS`] up to `version`, or `None` if this
/// node's history lacks some of those changes. An incomplete result must not be sent: clients
/// verify their copy of the registry only by instance counts, so they would not notice that one
/// instance has replaced another.
///
/// `quiet` is the time since the last change. The current time is estimated as the timestamp of the
/// last log entry plus `quiet`.
async fn changed(
    api: &Api,
    version: &Version,
    quiet: Duration,
) -> Result<Option<Changed>, ApiError> {
    let clock = version.catalog.clock();
    let now_ms = clock.wall_ms.saturating_add(quiet.as_millis() as u64);
    let since = api.registry.start_revision_for_time(now_ms.saturating_sub(DELTA_MS)).await;
    let after = since.max(clock.began_after);
    let covered = api.registry.covered_ranges().await;
    if !covered.iter().any(|(first, last)| first.0 <= after.0 + 1 && *last >= after) {
        return Ok(None);
    }
    let kinds = [Kind::Instance].into_iter().collect();
    let interest = EventFilter { kinds, ..EventFilter::default() };
    let mut query = HistoryQuery {
        interest,
        after,
        upto: version.revision(),
        newest_first: false,
        count: 1_000,
    };
    let (begun, mut changed) = (Instant::now(), Changed::new());
    while query.after < query.upto {
        if begun.elapsed() > HISTORY_TIME_MAX {
            return Ok(None);
        }
        let step = api.registry.query_history(query.clone()).await?;
        for event in step.changes.iter().flat_map(|change| &change.events) {
            match event {
                Event::InstancePut { key, .. } => changed.insert(key.clone(), None),
                Event::InstanceDeleted { key, last, .. } => {
                    changed.insert(key.clone(), Some(last.clone()))
                }
                _ => None,
            };
        }
        query.after = step.reached;
    }
    Ok(Some(changed))
}

fn encode_changes(format: Format, catalog: &Catalog, changed: &Changed) -> Vec<Bytes> {
    let mut of_apps: BTreeMap<&AppName, Vec<Value>> = BTreeMap::new();
    for (key, gone) in changed {
        let described = match gone {
            Some(last) => member(catalog, &key.app, &key.id, &last.instance)
                .map(|member| instance(&member, 0, "DELETED")),
            None => catalog
                .instance(key)
                .and_then(|live| member(catalog, &key.app, &key.id, live))
                .map(|member| described(catalog, &member)),
        };
        of_apps.entry(&key.app).or_default().extend(described);
    }
    of_apps.into_iter().map(|(name, instances)| format.application(name, instances)).collect()
}

/// Lists the instances of an app, in the format of Eureka.
#[utoipa::path(
    get,
    path = "/eureka/apps/{app}",
    operation_id = "eurekaApp",
    tag = "eureka",
    params(App),
    responses(
        (status = 200, description = "The app.", content((Value = "application/json"), (String = "application/xml"))),
        Refused::<{ READ | UNKNOWN_ROUTE | UNKNOWN_APP }>,
    ),
)]
pub(super) async fn app(
    Eureka(api): Eureka,
    App(name): App,
    format: Format,
) -> Result<Answer, ApiError> {
    let name = upper(name)?;
    let version = api.read_even_without_leader(Subject::from(&name)).await?;
    let render = async move {
        let app = version.catalog.app(&name);
        let app = app.ok_or_else(|| Refusal::UnknownApp(name.clone()))?;
        let instances: Vec<_> = members(&version.catalog, &name, app)
            .map(|member| described(&version.catalog, &member))
            .collect();
        Ok(format.element("application", json!({"name": name.as_str(), "instance": instances})))
    };
    api.run_in_background(render).await?
}

/// Reads an instance, in the format of Eureka.
#[utoipa::path(
    get,
    path = "/eureka/apps/{app}/{id}",
    operation_id = "eurekaInstance",
    tag = "eureka",
    params(Key),
    responses(
        (status = 200, description = "The instance.", content((Value = "application/json"), (String = "application/xml"))),
        Refused::<{ READ | UNKNOWN_ROUTE | UNKNOWN_APP | UNKNOWN_INSTANCE }>,
    ),
)]
pub(super) async fn read(
    Eureka(api): Eureka,
    Key(key): Key,
    format: Format,
) -> Result<Answer, ApiError> {
    let key = upper_key(key)?;
    let version = api.read_even_without_leader(Subject::from(&key)).await?;
    let live = version.catalog.instance(&key);
    let live = live.and_then(|live| member(&version.catalog, &key.app, &key.id, live));
    let live =
        live.ok_or_else(|| Refusal::UnknownInstance { app: key.app.clone(), id: key.id.clone() })?;
    Ok(format.element("instance", described(&version.catalog, &live)))
}

/// Registers an instance, or updates it, for a client of Eureka.
#[utoipa::path(
    post,
    path = "/eureka/apps/{app}",
    operation_id = "eurekaRegister",
    tag = "eureka",
    params(App),
    request_body = Value,
    responses(
        (status = 204, description = "The instance is registered."),
        Refused::<{ WRITE | BODY | UNKNOWN_ROUTE | RATE_LIMITED }>,
    ),
)]
pub(super) async fn register(
    Eureka(api): Eureka,
    App(name): App,
    content: Content,
) -> Result<Answer, ApiError> {
    let Registration { key, profile, ttl_ms } =
        Registration::read(upper(name)?, &content.json::<Value>()?)?;
    if api.registry.newest().catalog.instance(&key).is_none() {
        forget_status(&api, key.clone()).await?;
    }
    let register = Register {
        key,
        profile: profile.into(),
        session: None,
        ttl_ms: Some(ttl_ms),
        takeover: false,
        create_app: Some(0),
        condition: Condition::Any,
    };
    let (revision, _) = api.propose(Command::Register(register)).await?;
    // Eureka clients treat any status but 204 as a failure and register again.
    Ok(Answer::no_content().at(revision))
}

/// Renews an instance for a client of Eureka, which registers again after a 404.
#[utoipa::path(
    put,
    path = "/eureka/apps/{app}/{id}",
    operation_id = "eurekaHeartbeat",
    tag = "eureka",
    params(Key),
    responses(
        (status = 200, description = "The instance was renewed."),
        Refused::<{ WRITE | UNKNOWN_ROUTE | UNKNOWN_APP | UNKNOWN_INSTANCE | UNKNOWN_SESSION | STALE_INCARNATION }>,
    ),
)]
pub(super) async fn heartbeat(Eureka(api): Eureka, Key(key): Key) -> Result<Answer, ApiError> {
    let target = HeartbeatTarget::Instance { key: upper_key(key)?, incarnation: None };
    let (revision, renewed) = api.registry.heartbeat(Heartbeat::of(target)).await?;
    renewed.map_err(|why| ApiError::from(why).at(revision))?;
    Ok(Answer::empty().at(revision))
}

/// Deregisters an instance for a client of Eureka.
#[utoipa::path(
    delete,
    path = "/eureka/apps/{app}/{id}",
    operation_id = "eurekaDeregister",
    tag = "eureka",
    params(Key),
    responses(
        (status = 200, description = "The instance was deregistered."),
        Refused::<{ WRITE | UNKNOWN_ROUTE | UNKNOWN_APP | UNKNOWN_INSTANCE }>,
    ),
)]
pub(super) async fn deregister(Eureka(api): Eureka, Key(key): Key) -> Result<Answer, ApiError> {
    let key = upper_key(key)?;
    let command = Deregister {
        key: key.clone(),
        incarnation: None,
        by_operator: false,
        reason: SmolStr::default(),
        condition: Condition::Any,
    };
    let (revision, _) = api.propose(Command::Deregister(command)).await?;
    // Ignore a failure to remove a status such as `OUT_OF_SERVICE`: the next registration with this
    // id tries again.
    drop(forget_status(&api, key).await);
    Ok(Answer::empty().at(revision))
}

/// Removes the status override (such as `OUT_OF_SERVICE`) of this instance id if a Eureka client
/// set it, because in Eureka an override ends with its instance. Overrides set through Roster's own
/// API remain.
async fn forget_status(api: &Api, key: InstanceKey) -> Result<(), ApiError> {
    let version = api.registry.newest();
    match version.catalog.override_of(&key) {
        Some(known) if known.reason == BY_EUREKA => {
            let reason = SmolStr::new_static(BY_EUREKA);
            api.registry.end_override(ClearOverride { key, reason }).await
        }
        Some(_) | None => Ok(()),
    }
}

/// Takes an instance out of service, or puts it back, for a client of Eureka.
#[utoipa::path(
    put,
    path = "/eureka/apps/{app}/{id}/status",
    operation_id = "eurekaOverride",
    tag = "eureka",
    params(Key, EurekaStatus),
    responses(
        (status = 200, description = "The status was changed."),
        Refused::<{ WRITE | UNKNOWN_ROUTE | UNKNOWN_APP }>,
    ),
)]
pub(super) async fn override_status(
    Eureka(api): Eureka,
    Key(key): Key,
    mut params: Params,
) -> Result<Answer, ApiError> {
    let key = upper_key(key)?;
    match params.text("value").as_deref() {
        Some("OUT_OF_SERVICE") => {
            let (state, reason) = (OverrideState::Draining, SmolStr::new_static(BY_EUREKA));
            let command = PutOverride { key, state, reason, expires_in_ms: None };
            let (revision, _) = api.propose(Command::PutOverride(command)).await?;
            Ok(Answer::empty().at(revision))
        }
        Some("UP") => clear(&api, key).await,
        Some(_) | None => Err(Invalid::new("value", "must be OUT_OF_SERVICE or UP").into()),
    }
}

/// Puts an instance back into service for a client of Eureka.
#[utoipa::path(
    delete,
    path = "/eureka/apps/{app}/{id}/status",
    operation_id = "eurekaClearOverride",
    tag = "eureka",
    params(Key),
    responses(
        (status = 200, description = "The status was changed."),
        Refused::<{ WRITE | UNKNOWN_ROUTE | UNKNOWN_APP }>,
    ),
)]
pub(super) async fn clear_override(Eureka(api): Eureka, Key(key): Key) -> Result<Answer, ApiError> {
    clear(&api, upper_key(key)?).await
}

async fn clear(api: &Api, key: InstanceKey) -> Result<Answer, ApiError> {
    let command = ClearOverride { key, reason: SmolStr::new_static(BY_EUREKA) };
    let (revision, _) = api.propose(Command::ClearOverride(command)).await?;
    Ok(Answer::empty().at(revision))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Old changes must expire from Eureka's delta (its list of recent changes) even in an idle
    /// cluster. Otherwise, after all services had started together, every delta would remain as
    /// large as the full list.
    #[test]
    fn old_changes_leave_a_delta_also_while_nothing_changes() {
        let (revision, minutes) = (Revision(7), Duration::from_secs(4 * 60));
        let read_at = Instant::now() - minutes;
        let last = Delta {
            read_at,
            revision,
            quiet_since: read_at,
            hash: String::new(),
            apps: Vec::new(),
        };
        assert!(!last.is_recent(revision));
        assert!(last.quiet(revision) >= minutes);
        assert_eq!(last.quiet(Revision(8)), Duration::ZERO);
    }
}
