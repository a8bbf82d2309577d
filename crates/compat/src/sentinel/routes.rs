//! The part of the Sentinel dashboard's HTTP API that is used by the dashboard's web pages and by
//! Sentinel clients. A Sentinel client (a "transport") runs inside a service and sends heartbeats
//! to the dashboard. Sentinel's term for an instance is "machine".
//!
//! A Sentinel client sends its heartbeats to a single server and does not follow redirects, so
//! every node accepts heartbeats. Like the dashboard, Roster reports a rejection with status 200
//! and an error code in the body. A heartbeat only causes a Raft log entry if the machine is new or
//! has changed.
//!
//! Several machines may report the same address, for example behind a NAT. Roster then keeps the
//! details of only one of them, so that their heartbeats do not constantly overwrite the record.
//!
//! A new process may reuse the address of an earlier one. A restarted process gets a new
//! incarnation (registration number) if its heartbeats include the process id or start time. If the
//! new process belongs to another app, the machine that was registered at this address is removed.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::response::{IntoResponse, Response};
use http::{StatusCode, Uri};
use roster_api::convert::scalar::is_wildcard;
use roster_api::error::{ApiError, decided};
use roster_api::http::access::Subject;
use roster_api::http::extract::{App, Content, LINEARIZABLE_READ, Origin, STALE_READ};
use roster_api::http::response::ApiResponse;
use roster_api::reads::long_poll::in_app;
use roster_api::registry::{
    Heartbeat, HeartbeatError, HeartbeatTarget, HistoryQuery, LastHeartbeat, Renewal, Sender,
};
use roster_api::route::{Routes, routes};
use roster_api::state::Api;
use roster_probes::sometimes;
use roster_registry::access::Readable;
use roster_registry::catalog::{App as AppEntry, Instance};
use roster_registry::command::{
    Batch, BatchItem, Condition, Deregister, Displace, Outcome, Profile, Register, Rejection,
};
use roster_registry::events::{Event, Kind, Reason};
use roster_registry::limits::TEXT_BYTES_MAX;
use roster_registry::names::{AppName, InstanceId, InstanceKey, Revision, SessionId};
use roster_registry::version::Version;
use roster_world::wall_ms;
use smol_str::{SmolStr, format_smolstr};
use tokio::time::Instant;

use crate::sentinel::forms::{MachineForm, RemovedForm, read_form};
use crate::sentinel::machine_rejections::{MachineRejection, MachineRejections};
use crate::sentinel::messages::{
    APP_TYPE, AppInfo, BadRequest, Envelope, MachineInfo, PROCESS_KEYS, is_machine,
    machine_process, process,
};
use crate::sentinel::rare_heartbeats::RareHeartbeats;
use crate::sentinel::settings::SentinelSettings;

#[cfg(feature = "openapi")]
use {
    crate::sentinel::shapes::{Machines, SentinelResponse, SentinelVersion},
    roster_api::error::ProblemDocument,
    roster_api::openapi::rejections::{
        FORBIDDEN, INVALID, NO_LEADER, NOT_READY, OVERLOADED, READ_ONLY, Rejected,
        STALE_INCARNATION, TIMEOUT, TOO_LARGE, UNAUTHENTICATED, UNKNOWN_SESSION,
    },
};

/// The length limits that Sentinel's dashboard applies to heartbeat fields, in UTF-16 code units.
const APP_UNITS_MAX: usize = 256;
const IP_UNITS_MAX: usize = 128;
const HOSTNAME_UNITS_MAX: usize = 256;

/// Maximum time that a heartbeat request spends searching the event history in [`was_displaced`].
const HISTORY_TIME_MAX: Duration = Duration::from_millis(500);

/// The Sentinel settings and counters, which handlers read from the API's extensions.
#[derive(Clone)]
pub(crate) struct Context {
    pub settings: SentinelSettings,
    pub rejections: Arc<MachineRejections>,
}

impl Context {
    fn of(api: &Api) -> &Self {
        api.options.extensions.get().expect("`service` adds it")
    }
}

pub(crate) fn routes() -> Routes {
    // Like Sentinel's dashboard, accept any HTTP method on the first two paths. The OpenAPI
    // document describes only the methods that clients use.
    routes! {
        ANY "/registry/machine" => heartbeat [is_priority, writes_on_get, is_frequent, takes_any_host];
        ANY "/app/{app}/machine/remove.json" => remove [writes_on_get];
        GET "/app/names.json" => names;
        GET "/app/briefinfos.json" => briefs;
        GET "/app/{app}/machines.json" => machines;
        GET "/version" => version;
    }
}

/// An error from a Sentinel API handler. The variant determines the response format.
/// `SentinelResponse` uses the error format of Sentinel's dashboard, `NotANumber` uses that of the
/// dashboard's web framework, and `Error` uses Roster's own format.
enum SentinelError {
    /// An error that is sent with HTTP status 200. In the body, `code` is -1 and `msg` is the given
    /// string.
    SentinelResponse(MachineRejection, String),
    /// HTTP 400: a numeric parameter could not be parsed, or a required parameter is missing.
    NotANumber,
    Error(ApiError),
}

impl<E: Into<ApiError>> From<E> for SentinelError {
    fn from(error: E) -> Self {
        Self::Error(error.into())
    }
}

fn respond(uri: &Uri, result: Result<ApiResponse, SentinelError>) -> Response {
    match result {
        Ok(response) => response.into_response(),
        Err(SentinelError::SentinelResponse(_, msg)) => {
            ApiResponse::json(&Envelope::fail(-1, msg)).into_response()
        }
        Err(SentinelError::NotANumber) => {
            let status = StatusCode::BAD_REQUEST;
            let body = BadRequest::at(uri.path(), status.as_u16());
            (status, ApiResponse::json(&body)).into_response()
        }
        Err(SentinelError::Error(error)) => error.into_response(),
    }
}

fn success() -> ApiResponse {
    ApiResponse::json(&Envelope::<()>::success(None))
}

/// Parses a numeric field. An empty string is treated as missing.
fn number<T: std::str::FromStr>(field: Option<&str>) -> Result<Option<T>, SentinelError> {
    match field.map(str::trim) {
        None | Some("") => Ok(None),
        Some(value) => value.parse().map(Some).map_err(|_| SentinelError::NotANumber),
    }
}

/// A heartbeat from a Sentinel client, validated by the same rules as in Sentinel's dashboard.
struct MachineHeartbeat {
    key: InstanceKey,
    ip: SmolStr,
    port: u32,
    hostname: SmolStr,
    version: SmolStr,
    app_type: i32,
    /// The sender's process id and start time, if known, in the order of [`PROCESS_KEYS`].
    of_process: [Option<SmolStr>; 2],
    heartbeat_version: i64,
    origin: SmolStr,
}

/// Validates a heartbeat as Sentinel's dashboard does, in the same order and with the same
/// messages.
fn validate(
    fields: &MachineForm,
    Origin(origin): &Origin,
) -> Result<MachineHeartbeat, SentinelError> {
    let app_type: i32 = number(fields.app_type.as_deref())?.unwrap_or(0);
    let heartbeat_version: Option<i64> = number(fields.version.as_deref())?;
    let start_time: Option<u64> = number(fields.start_time.as_deref())?;
    // Sentinel's dashboard does not validate `pid`, so an invalid value is ignored, not rejected.
    let pid: Option<i64> = number(fields.pid.as_deref()).ok().flatten();
    let port: Option<i32> = number(fields.port.as_deref())?;

    let app = fields.app.as_deref().unwrap_or_default();
    let name = AppName::new(app).ok().filter(|_| !app.trim().is_empty());
    let name = name.filter(|_| units(app) <= APP_UNITS_MAX);
    let name = name.ok_or_else(|| rejected(MachineRejection::InvalidApp, "invalid appName"))?;

    let ip = fields.ip.as_deref();
    let invalid_ip =
        || rejected(MachineRejection::InvalidIp, format!("invalid ip: {}", ip.unwrap_or("null")));
    let ip =
        ip.filter(|ip| units(ip) <= IP_UNITS_MAX && !is_wildcard(ip)).ok_or_else(invalid_ip)?;
    let address: IpAddr = ip.parse().map_err(|_| invalid_ip())?;

    let invalid_port = || rejected(MachineRejection::InvalidPort, "invalid port");
    let port = port.filter(|port| *port >= -1).ok_or_else(invalid_port)?;
    let hostname = fields.hostname.as_deref().unwrap_or_default();
    if units(hostname) > HOSTNAME_UNITS_MAX {
        return Err(rejected(MachineRejection::TooLong, "hostname too long"));
    }
    let port = u32::try_from(port)
        .map_err(|_| rejected(MachineRejection::PortNotSet, "your port not set yet"))?;

    let version = fields.v.as_deref().filter(|v| !v.trim().is_empty()).unwrap_or("unknown");
    if version.len() > TEXT_BYTES_MAX {
        return Err(rejected(MachineRejection::TooLong, "version too long"));
    }
    let id = match address {
        IpAddr::V4(_) => format_smolstr!("{ip}:{port}"),
        IpAddr::V6(_) => format_smolstr!("[{ip}]:{port}"),
    };
    let id = InstanceId::new(id).map_err(|_| invalid_ip())?;
    Ok(MachineHeartbeat {
        key: InstanceKey::new(name, id),
        ip: ip.into(),
        port,
        hostname: hostname.into(),
        version: version.into(),
        app_type,
        of_process: [
            pid.map(|pid| format_smolstr!("{pid}")),
            start_time.map(|start_time| format_smolstr!("{start_time}")),
        ],
        heartbeat_version: heartbeat_version
            .unwrap_or_else(|| i64::try_from(wall_ms()).unwrap_or(i64::MAX)),
        origin: origin.clone(),
    })
}

fn rejected(why: MachineRejection, msg: impl Into<String>) -> SentinelError {
    SentinelError::SentinelResponse(why, msg.into())
}

fn units(value: &str) -> usize {
    value.encode_utf16().count()
}

/// Handles the heartbeat of a Sentinel client: registers its machine (Sentinel's term for an
/// instance) or renews the machine's session.
///
/// Accepts any method and any path prefix (the dashboard's context path). Parameters in the query
/// take precedence over those in the form.
#[cfg_attr(feature = "openapi", utoipa::path(
    method(get, post),
    path = "/registry/machine",
    operation_id = "sentinelHeartbeat",
    tag = "sentinel",
    params(MachineForm),
    request_body(content = MachineForm, content_type = "application/x-www-form-urlencoded"),
    responses(
        (
            status = 200,
            description = "`code` 0 on success; otherwise the reason is in `msg`.",
            body = SentinelResponse,
        ),
        (status = 400, description = "A numeric parameter could not be parsed as a number.", body = BadRequest),
        Rejected::<{
            UNAUTHENTICATED | FORBIDDEN | NO_LEADER | NOT_READY | OVERLOADED | READ_ONLY | TIMEOUT | TOO_LARGE | UNKNOWN_SESSION | STALE_INCARNATION
        }>,
    ),
))]
async fn heartbeat(api: Api, uri: Uri, origin: Origin, content: Content) -> Response {
    let fields = read_form(&uri, &content);
    let result = handle_heartbeat(&api, &fields, &origin).await;
    let why = match &result {
        Err(SentinelError::SentinelResponse(why, msg)) => Some((*why, msg.as_str())),
        Err(SentinelError::NotANumber) => Some((MachineRejection::NotANumber, "not a number")),
        Ok(_) | Err(SentinelError::Error(_)) => None,
    };
    if let Some((why, detail)) = why {
        let machine = sender_of(&fields, &origin);
        Context::of(&api).rejections.record(why, machine, detail);
    }
    respond(&uri, result)
}

/// Formats the sender of a rejected heartbeat for the log, using the values from the heartbeat.
fn sender_of(fields: &MachineForm, Origin(origin): &Origin) -> SmolStr {
    /// Maximum number of characters to log for each value.
    const SHOWN: usize = 64;
    let [app, ip, port] = [&fields.app, &fields.ip, &fields.port].map(|field| {
        let value = field.as_deref().unwrap_or_default();
        value.chars().take(SHOWN).collect::<String>()
    });
    format_smolstr!("app {app:?} at {ip:?} port {port:?}, sent from {origin}")
}

async fn handle_heartbeat(
    api: &Api,
    fields: &MachineForm,
    origin: &Origin,
) -> Result<ApiResponse, SentinelError> {
    let mut machine = validate(fields, origin)?;
    // A stale read is good enough to detect whether the heartbeat's fields differ from the
    // registered instance.
    let state = api.registry.read(&machine.key, STALE_READ).await;
    let live = state.as_ref().ok().and_then(|version| version.catalog.instance(&machine.key));
    let has_restarted = live.is_some_and(|live| !machine.continues(live));
    let Renewal { revision: responded_at, result } =
        send(api, &machine, live.map(Arc::as_ref)).await?;
    let revision = match result {
        // Several processes send heartbeats with this address. Do not update the instance's record,
        // or they would keep overwriting each other's data.
        Ok(renewed) if renewed.is_shared => responded_at,
        // The leader renewed the session. Update the instance if the heartbeat's fields differ from
        // it. A new node that has no state yet cannot compare them, and just reports success.
        Ok(_) => match (&state, live) {
            (Ok(version), Some(live)) if has_restarted => {
                sometimes!("a machine of Sentinel restarted");
                begin(api, &machine, machine.restart(version, live)).await?
            }
            (Ok(_), Some(live)) if !machine.is_described_by(live) => {
                propose(api, Vec::new(), machine.update(live)).await?
            }
            (Err(why), _) if !why.is_not_ready() => {
                return Err(why.clone().at(responded_at).into());
            }
            (Ok(_) | Err(_), _) => responded_at,
        },
        Err(HeartbeatError::UnknownApp(_) | HeartbeatError::UnknownInstance) => {
            let mut register = machine.registration(api);
            // If the machine was restored from a backup, keep its weight and metadata, because
            // heartbeats do not include them.
            if let (Ok(version), Some(live)) = (&state, live)
                && version.catalog.is_restored(live)
            {
                register.profile = machine.profile(Some(live.profile.unpacked())).into();
            }
            begin(api, &machine, register).await?
        }
        Err(rejected) => return Err(ApiError::from(rejected).at(responded_at).into()),
    };
    Ok(success().at(revision))
}

/// Forwards a Sentinel client's heartbeat to the leader. `live` is the client's current
/// registration as known to this node, or `None` if the client is not registered.
async fn send(
    api: &Api,
    machine: &MachineHeartbeat,
    live: Option<&Instance>,
) -> Result<Renewal, ApiError> {
    let target = HeartbeatTarget::Instance { key: machine.key.clone(), incarnation: None };
    let process = machine.process();
    let registered = live.map(|live| machine_process(&live.profile)).filter(|it| *it != process);
    let sender = Sender { process, address: machine.origin.clone(), registered };
    let sender = Some(Box::new(sender));
    let heartbeat = Heartbeat {
        heartbeat_version: Some(machine.heartbeat_version),
        sender,
        ..Heartbeat::of(target)
    };
    api.registry.heartbeat(heartbeat).await
}

/// Registers a Sentinel client, and returns the revision of that change. This starts a new
/// registration (incarnation) of the instance. If clients of other apps are registered at the same
/// address, they are removed in the same write.
async fn begin(
    api: &Api,
    machine: &MachineHeartbeat,
    register: Register,
) -> Result<Revision, ApiError> {
    let items = displaced_by(api, machine).await;
    let revision = propose(api, items, register).await?;
    // The registration already renewed the session. This heartbeat only makes the leader store
    // `machine.heartbeat_version`, which the dashboard shows as `heartbeatVersion`.
    let _ = send(api, machine, None).await;
    Ok(revision)
}

/// Proposes the command `register` to Raft. Any commands in `items` are proposed in the same batch,
/// before `register`.
///
/// If the instance was modified concurrently, the registration has no effect. The function returns
/// success anyway, because the next heartbeat retries the registration if necessary.
async fn propose(
    api: &Api,
    mut items: Vec<BatchItem>,
    register: Register,
) -> Result<Revision, ApiError> {
    let outcome = if items.is_empty() {
        let Outcome { revision, result } = api.registry.propose(register).await?;
        Outcome { revision, result: result.map(drop) }
    } else {
        items.push(BatchItem::Register(register));
        let Outcome { revision, result } =
            api.registry.propose(Batch { items, request: None }).await?;
        Outcome { revision, result: result.and_then(|mut each| each.pop().transpose()).map(drop) }
    };
    match outcome.result {
        Err(Rejection::PreconditionFailed { .. }) => Ok(outcome.revision),
        Ok(_) | Err(_) => decided(outcome).map(|(revision, _)| revision),
    }
}

/// Returns batch items that remove the Sentinel clients of other apps that are registered at the
/// same address as `machine`. The new client has presumably replaced them.
///
/// Returns no items if `machine` was itself recently removed for this reason. In that case both
/// clients are alive and share an address, as can happen behind a NAT, and they would otherwise
/// keep removing each other.
async fn displaced_by(api: &Api, machine: &MachineHeartbeat) -> Vec<BatchItem> {
    api.registry.budget.yield_to_others().await;
    let version = api.registry.newest();
    let others = version.catalog.apps_after(None).filter(|(name, _)| **name != machine.key.app);
    let others = others.filter_map(|(name, app)| {
        let live = app.instances.get(&machine.key.id).filter(|live| is_machine(live))?;
        let key = InstanceKey::new(name.clone(), machine.key.id.clone());
        let by = machine.key.clone();
        let displace = BatchItem::Displace(Displace { key, incarnation: live.incarnation, by });
        // The caller needs the grant `join` for the app of the machine that it would remove.
        api.registry.check_grants(|grants| displace.authorize(grants)).ok().map(|()| displace)
    });
    let others: Vec<_> = others.collect();
    if !others.is_empty() && was_displaced(api, &version, &machine.key).await {
        return Vec::new();
    }
    others
}

/// Returns whether the Sentinel client with this key was recently removed because a client of
/// another app registered at its address. Only removals within the last TTL count. Returns false if
/// this node's event history does not provide the answer.
async fn was_displaced(api: &Api, version: &Version, key: &InstanceKey) -> bool {
    let now_ms = version.catalog.clock().wall_ms;
    let since_ms = now_ms.saturating_sub(Context::of(api).settings.ttl_ms());
    let upto = version.revision();
    let after = api.registry.start_revision_for_time(Kind::Instance.into(), since_ms).await;
    let interest = in_app(&key.app, [Kind::Instance], Some(key.id.as_str()));
    let mut query = HistoryQuery { interest, after, upto, newest_first: true, count: 1 };
    let begun = Instant::now();
    while query.after < query.upto && begun.elapsed() < HISTORY_TIME_MAX {
        let Ok(step) = api.registry.query_history(query.clone()).await else { return false };
        if let Some(last) = step.changes.first() {
            return last.events.iter().any(|event| {
                matches!(event, Event::InstanceDeleted { key: ended, reason: Reason::Displaced { .. }, .. }
                    if ended == key)
            });
        }
        query.upto = step.reached;
    }
    false
}

impl MachineHeartbeat {
    fn process(&self) -> SmolStr {
        let of_process = self.of_process.each_ref().map(|value| value.as_deref());
        process(&self.hostname, &self.version, self.app_type, of_process)
    }

    fn is_described_by(&self, live: &Instance) -> bool {
        machine_process(&live.profile) == self.process()
    }

    /// Returns whether this heartbeat comes from the same process as the registered instance
    /// `live`.
    ///
    /// Compares the process id and the start time. A value that is missing on either side is not
    /// compared. If the process is the same, this method also fills in the heartbeat's missing
    /// values from the instance.
    fn continues(&mut self, live: &Instance) -> bool {
        let recorded = PROCESS_KEYS.map(|key| live.profile.metadata().get(key));
        let mut pairs = self.of_process.iter().zip(recorded);
        if pairs
            .any(|(sent, stored)| sent.is_some() && stored.is_some() && sent.as_deref() != stored)
        {
            return false;
        }
        for (sent, stored) in self.of_process.iter_mut().zip(recorded) {
            *sent = sent.take().or_else(|| stored.map(SmolStr::from));
        }
        true
    }

    /// Builds the command that registers a Sentinel client that is new or was evicted.
    fn registration(&self, api: &Api) -> Register {
        let ttl_ms = Context::of(api).settings.ttl_ms();
        let longer_ms = self.longer_ttl_ms(api, ttl_ms);
        Register {
            key: self.key.clone(),
            profile: self.profile(None).into(),
            session: None,
            // If the app's policy forbids this TTL, pass `None` to get the app's default.
            ttl_ms: longer_ms
                .or(Some(ttl_ms))
                .filter(|ttl_ms| self.may_have_ttl(&api.registry.newest(), *ttl_ms)),
            takeover: false,
            create_app: Some(self.app_type),
            condition: Condition::Any,
        }
    }

    /// Returns an extended TTL for a Sentinel client whose heartbeats are at least `ttl_ms` apart,
    /// so that the client is not evicted between heartbeats. Returns `None` if the normal TTL is
    /// long enough, or if the app's policy does not allow the extended TTL.
    fn longer_ttl_ms(&self, api: &Api, ttl_ms: u64) -> Option<u64> {
        let rare = api.cache::<RareHeartbeats>().registered(&self.key, Instant::now());
        let rare = rare.filter(|rare| rare.interval >= Duration::from_millis(ttl_ms))?;
        let version = api.registry.newest();
        let longer_ms = rare.ttl.map(|ttl| ttl.as_millis() as u64);
        let longer_ms = longer_ms.filter(|longer_ms| self.may_have_ttl(&version, *longer_ms));
        tracing::warn!(
            app = self.key.app.as_str(),
            id = self.key.id.as_str(),
            interval = ?rare.interval,
            ttl_ms = longer_ms.unwrap_or(ttl_ms),
            "Sentinel machine evicted between its heartbeats; set its csp.sentinel.heartbeat.interval.ms \
             to a third of --sentinel-ttl or less"
        );
        longer_ms
    }

    /// Returns whether the app's policy allows this TTL for the Sentinel client.
    fn may_have_ttl(&self, version: &Version, ttl_ms: u64) -> bool {
        let policy = version.catalog.app(&self.key.app).map(|app| &app.record.policy);
        policy.is_none_or(|policy| {
            policy.ttl_min_ms.is_none_or(|min_ms| ttl_ms >= min_ms)
                && policy.ttl_max_ms.is_none_or(|max_ms| ttl_ms <= max_ms)
        })
    }

    /// Builds the command that updates a registered Sentinel client. The client keeps its current
    /// TTL. That TTL may differ from `--sentinel-ttl`, for example if the client was registered
    /// through Roster's own API.
    fn update(&self, live: &Instance) -> Register {
        Register {
            key: self.key.clone(),
            profile: self.profile(Some(live.profile.unpacked())).into(),
            session: None,
            ttl_ms: None,
            takeover: false,
            create_app: Some(self.app_type),
            condition: Condition::Unchanged(live.revision),
        }
    }

    /// Builds the command that replaces the registration of a Sentinel client after the client has
    /// restarted. A client that shares a session with other instances stays in that session. Any
    /// other client gets a new session. The new session keeps the old TTL if the app's policy still
    /// allows that TTL.
    fn restart(&self, version: &Version, live: &Instance) -> Register {
        let session = version.catalog.session(live.session);
        let private = session.filter(|session| session.is_private());
        Register {
            session: private.is_none().then_some(live.session),
            ttl_ms: private
                .map(|session| session.ttl_ms())
                .filter(|ttl_ms| self.may_have_ttl(version, *ttl_ms)),
            takeover: true,
            ..self.update(live)
        }
    }

    /// Builds the instance's profile by merging the heartbeat's fields into the existing profile,
    /// or into a default profile if there is none.
    fn profile(&self, existing: Option<Profile>) -> Profile {
        let mut profile = existing.unwrap_or(Profile { weight: 1, ..Profile::default() });
        profile.ip = self.ip.clone();
        profile.port = self.port;
        profile.hostname = self.hostname.clone();
        profile.version = self.version.clone();
        let app_type = format_smolstr!("{}", self.app_type);
        let metadata = Arc::make_mut(&mut profile.metadata);
        metadata.insert(APP_TYPE.into(), app_type);
        for (key, value) in PROCESS_KEYS.into_iter().zip(&self.of_process) {
            match value {
                Some(value) => metadata.insert(key.into(), value.clone()),
                None => metadata.remove(key),
            };
        }
        profile
    }
}

/// Returns the apps that are visible through the Sentinel API. An app is visible if at least one of
/// its instances is a Sentinel client, or if it has no instances at all.
fn apps<'a>(
    version: &'a Version,
    readable: &'a Readable,
) -> impl Iterator<Item = (&'a AppName, &'a AppEntry)> {
    let apps = version.catalog.apps_after(None).map(|(name, app)| (name, &**app));
    let apps = apps.filter(|(name, _)| readable.covers(name.as_str()));
    apps.filter(|(_, app)| app.instances.is_empty() || machines_of(app).next().is_some())
}

fn machines_of(app: &AppEntry) -> impl Iterator<Item = (&InstanceId, &Arc<Instance>)> {
    app.instances.iter().filter(|(_, instance)| is_machine(instance))
}

/// Lists app names for Sentinel's dashboard. An app is omitted if it has instances but none of them
/// is a Sentinel client.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/app/names.json",
    operation_id = "sentinelNames",
    tag = "sentinel",
    responses(
        (status = 200, description = "The names.", body = Envelope<Vec<String>>),
        Rejected::<{ UNAUTHENTICATED | FORBIDDEN | NO_LEADER | NOT_READY | OVERLOADED | TIMEOUT }>,
    ),
))]
async fn names(api: Api) -> Result<ApiResponse, ApiError> {
    let readable = api.registry.readable()?;
    let version = api.read(Subject::Readable(&readable), LINEARIZABLE_READ).await?;
    let render = async move {
        let names: Vec<_> = apps(&version, &readable).map(|(name, _)| name.as_str()).collect();
        ApiResponse::json(&Envelope::success(Some(names)))
    };
    api.run_in_background(render).await
}

/// Lists the apps with their Sentinel clients (machines). An app is omitted if it has instances but
/// none of them is a Sentinel client.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/app/briefinfos.json",
    operation_id = "sentinelBriefInfos",
    tag = "sentinel",
    responses(
        (status = 200, description = "The apps.", body = Envelope<Vec<AppInfo>>),
        Rejected::<{ UNAUTHENTICATED | FORBIDDEN | NO_LEADER | NOT_READY | OVERLOADED | TIMEOUT }>,
    ),
))]
async fn briefs(api: Api) -> Result<ApiResponse, ApiError> {
    let readable = api.registry.readable()?;
    let version = api.read(Subject::Readable(&readable), LINEARIZABLE_READ).await?;
    let there = version.clone();
    let names = readable.clone();
    let sessions = api.run_in_background(async move { sessions_of_all(&there, &names) }).await?;
    let heard = fetch_last_heartbeats(&api, sessions).await?;
    let here = api.clone();
    api.run_in_background(async move { render_briefs(&here, &version, &readable, heard) }).await
}

fn sessions_of_all(version: &Version, readable: &Readable) -> Vec<SessionId> {
    let machines = apps(version, readable).flat_map(|(_, app)| machines_of(app));
    machines.map(|(_, machine)| machine.session).collect()
}

/// Renders `briefinfos.json`. `heard` must have one entry for each session that [`sessions_of_all`]
/// returns, in the same order. Each entry is that session's last heartbeat.
fn render_briefs(
    api: &Api,
    version: &Version,
    readable: &Readable,
    heard: Vec<Option<LastHeartbeat>>,
) -> ApiResponse {
    let settings = &Context::of(api).settings;
    let mut heard = heard.into_iter();
    let mut infos = Vec::new();
    for (name, app) in apps(version, readable) {
        let kind = app.record.policy.kind;
        let machines = machines_of(app).map(|(_, instance)| {
            let heard = heard.next().flatten();
            let info = MachineInfo::new(name.as_str(), instance, heard, settings);
            info.brief(instance, kind, settings)
        });
        let machines = machines.collect();
        infos.push(AppInfo::new(name.as_str(), app, machines, settings));
    }
    ApiResponse::json(&Envelope::success(Some(infos)))
}

/// Asks the leader for the last heartbeat of each session. Do not call this inside
/// `run_in_background`: waiting for the leader there would block the queued work.
async fn fetch_last_heartbeats(
    api: &Api,
    sessions: Vec<SessionId>,
) -> Result<Vec<Option<LastHeartbeat>>, ApiError> {
    api.registry.last_heard(sessions).await.map_err(ApiError::of_read)
}

/// Lists an app's Sentinel clients, which Sentinel calls machines.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/app/{app}/machines.json",
    operation_id = "sentinelMachines",
    tag = "sentinel",
    params(App),
    responses(
        (
            status = 200,
            description = "The machines; `data` is null if the app does not exist.",
            body = Machines,
        ),
        Rejected::<{ UNAUTHENTICATED | FORBIDDEN | INVALID | NO_LEADER | NOT_READY | OVERLOADED | TIMEOUT }>,
    ),
))]
async fn machines(api: Api, App(name): App) -> Result<ApiResponse, ApiError> {
    let version = api.read(&name, LINEARIZABLE_READ).await?;
    if version.catalog.app(&name).is_none() {
        return Ok(success());
    }
    let of_app = name.clone();
    let instances = api.run_in_background(async move { by_address(&version, &of_app) }).await?;
    let sessions = instances.iter().map(|instance| instance.session).collect();
    let heard = fetch_last_heartbeats(&api, sessions).await?;
    let here = api.clone();
    let render = async move {
        let settings = &Context::of(&here).settings;
        let machines = instances.iter().zip(heard);
        let machines: Vec<_> = machines
            .map(|(instance, heard)| MachineInfo::new(name.as_str(), instance, heard, settings))
            .collect();
        ApiResponse::json(&Envelope::success(Some(machines)))
    };
    api.run_in_background(render).await
}

fn by_address(version: &Version, app: &AppName) -> Vec<Arc<Instance>> {
    let instances = version.catalog.app(app).into_iter().flat_map(|app| machines_of(app));
    let mut instances: Vec<_> = instances.map(|(_, instance)| instance.clone()).collect();
    instances.sort_by(|one, other| {
        let one = &one.profile;
        let other = &other.profile;
        (one.ip(), one.port()).cmp(&(other.ip(), other.port()))
    });
    instances
}

/// Deregisters a Sentinel client, which Sentinel calls a machine.
///
/// Accepts any method. Parameters in the query take precedence over those in the form.
#[cfg_attr(feature = "openapi", utoipa::path(
    method(get, post),
    path = "/app/{app}/machine/remove.json",
    operation_id = "sentinelRemove",
    tag = "sentinel",
    params(App, RemovedForm),
    request_body(content = RemovedForm, content_type = "application/x-www-form-urlencoded"),
    responses(
        (
            status = 200,
            description = "`code` 0 on success; otherwise the reason is in `msg`.",
            body = SentinelResponse,
        ),
        (
            status = 400,
            description = "A numeric parameter or the app name is missing or invalid.",
            content((BadRequest = "application/json"), (ProblemDocument = "application/problem+json")),
        ),
        Rejected::<{ UNAUTHENTICATED | FORBIDDEN | NO_LEADER | NOT_READY | OVERLOADED | READ_ONLY | TIMEOUT | TOO_LARGE }>,
    ),
))]
async fn remove(api: Api, App(name): App, uri: Uri, content: Content) -> Response {
    respond(&uri, handle_removal(&api, name, &read_form(&uri, &content)).await)
}

async fn handle_removal(
    api: &Api,
    name: AppName,
    fields: &RemovedForm,
) -> Result<ApiResponse, SentinelError> {
    let ip = fields.ip.as_deref().ok_or(SentinelError::NotANumber)?;
    let port: i64 = number(fields.port.as_deref())?.ok_or(SentinelError::NotANumber)?;
    let version: Arc<Version> = api.read(&name, LINEARIZABLE_READ).await?;
    let failed = || ApiResponse::json(&Envelope::fail(1, "remove failed"));
    let Some(app) = version.catalog.app(&name) else { return Ok(success()) };
    let Some((id, live)) = machine_at(app, ip, port) else { return Ok(failed()) };
    let command = Deregister {
        key: InstanceKey::new(name, id.clone()),
        incarnation: Some(live.incarnation),
        by_operator: true,
        reason: SmolStr::default(),
        condition: Condition::Any,
    };
    let outcome = api.registry.propose(command).await?;
    let revision = outcome.revision;
    let response = match outcome.result {
        // The machine has left or was replaced in the meantime.
        Err(Rejection::UnknownInstance { .. } | Rejection::StaleIncarnation { .. }) => failed(),
        Err(Rejection::UnknownApp(_)) => success(),
        Ok(_) | Err(_) => decided(outcome).map(|_| success())?,
    };
    Ok(response.at(revision))
}

/// Finds a machine by its address, because Sentinel's dashboard sends the address and not the
/// instance id.
fn machine_at<'a>(
    app: &'a AppEntry,
    ip: &str,
    port: i64,
) -> Option<(&'a InstanceId, &'a Arc<Instance>)> {
    machines_of(app).find(|(_, instance)| {
        instance.profile.ip() == ip && i64::from(instance.profile.port()) == port
    })
}

/// Returns Roster's version, in the format of Sentinel's dashboard.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/version",
    operation_id = "sentinelVersion",
    tag = "sentinel",
    responses(
        (status = 200, description = "The version.", body = SentinelVersion),
        Rejected::<{ UNAUTHENTICATED | OVERLOADED }>,
    ),
))]
async fn version(api: Api) -> ApiResponse {
    match api.options.version.split('-').next() {
        Some(version) if !version.is_empty() => {
            ApiResponse::json(&Envelope::success(Some(version)))
        }
        Some(_) | None => ApiResponse::json(&Envelope::fail(1, "version is empty")),
    }
}
