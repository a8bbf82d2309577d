//! Eureka's REST interface, for clients that register, send heartbeats and list other instances.
//!
//! Eureka always writes app names in upper case, so Eureka clients are shown only apps with
//! upper-case names. This also hides apps such as `pay` that were registered by Sentinel clients.
//! Hiding them is intended: a Sentinel client advertises its command port, which does not serve
//! application requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::FromRequestParts;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE};
use http::request::Parts;
use http::{HeaderMap, Uri};
use roster_api::error::{ApiError, Code, Invalid, decided};
use roster_api::http::access::Subject;
use roster_api::http::extract::{App, Content, Id, Key, LINEARIZABLE_READ};
use roster_api::http::query::{LenientQuery, form_pairs};
use roster_api::http::response::ApiResponse;
use roster_api::reads::background;
use roster_api::reads::lists::ListCache;
use roster_api::reads::shared_responses::{Compression, ListRequest};
use roster_api::registry::{
    Consistency, Heartbeat, HeartbeatTarget, HistoryQuery, IfBusy, Renewal,
};
use roster_api::route::{Routes, routes};
use roster_api::state::{Api, ApiState};
use roster_api::subscribers::Protocol;
use roster_probes::{limit, sometimes};
use roster_registry::access::{Level, Readable};
use roster_registry::catalog::{App as AppEntry, Catalog, Instance};
use roster_registry::command::{
    Command, Condition, Deregister, MetadataPatch, Patch, Register, Rejection,
};
use roster_registry::events::{Event, EventFilter, InstanceState, Kind};
use roster_registry::names::{AppName, InstanceId, InstanceKey, Revision};
use roster_registry::version::Version;
use roster_wire::query::ReadParams;
use roster_world::wall_ms;
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};
use smol_str::SmolStr;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::discovery::{Apps, Member, cached_lists, instance_count, joined, push_item};
use crate::eureka::messages::{
    EurekaStatus, Registration, STATUSES, dirty_ms, instance, is_plain_key, payload_dirtied,
    read_xml, status, status_named, vips, write_xml,
};
use crate::eureka::query::{DirtyParams, EndOverrideParams, OverrideParams, RegionsParams};
use crate::eureka::vips::{FIELDS, is_shown};
use crate::sentinel::messages::is_machine;

#[cfg(feature = "openapi")]
use {
    crate::eureka::query::EurekaVip,
    roster_api::openapi::rejections::{
        BODY, READ, Rejected, STALE_INCARNATION, UNKNOWN_APP, UNKNOWN_INSTANCE, UNKNOWN_ROUTE,
        UNKNOWN_SESSION, WRITE,
    },
};

/// How far back the changes in a delta go, in milliseconds. A delta is Eureka's list of recently
/// changed instances, which clients fetch every 30 s to update their copy of the registry.
const DELTA_MS: u64 = 3 * 60 * 1000;

/// Maximum size of a registration body in bytes. The limit is low because a parsed body can take
/// 100 times as much memory as the raw bytes.
const REGISTRATION_BYTES_MAX: usize = 128 * 1024;

/// Maximum number of attempts to update an instance when concurrent updates conflict.
const ATTEMPTS_MAX: usize = 16;

/// How long a cached delta (Eureka's list of recent changes) may still be served after the registry
/// has changed. This must be far shorter than the clients' polling interval of 30 s. Otherwise a
/// client could receive a delta that is older than its own copy of the registry, and applying the
/// delta would undo newer changes.
const DELTA_AGE: Duration = Duration::from_secs(2);

/// How long a cached delta (Eureka's list of recent changes) may be served while the registry does
/// not change. The delta must still be rebuilt from time to time, to drop changes that are older
/// than [`DELTA_MS`].
const QUIET_DELTA_AGE: Duration = Duration::from_secs(30);

/// Maximum time to spend reading the changes for `/eureka/apps/delta` from the event history,
/// including the wait for the newest changes to be written there.
const HISTORY_TIME_MAX: Duration = Duration::from_secs(1);

/// Maximum number of bytes to read from the event history when building a delta (Eureka's list of
/// recent changes). Above this size, it is cheaper for clients to fetch the full registry.
const HISTORY_BYTES_MAX: u64 = 64 << 20;

/// A deliberately invalid value for `apps__hashcode`, the checksum that a Eureka client uses to
/// verify its copy of the registry. The mismatch makes the client fetch the full registry. The
/// value is sent when this node cannot provide a complete list of recent changes.
const NO_HASH: &str = "INCOMPLETE";

/// Describes how Eureka clients learn about changes. They poll every 30 s and start using the new
/// instance list as soon as they receive it.
const PROTOCOL: Protocol = Protocol {
    name: "eureka",
    expected_back_within: Duration::from_secs(45),
    settles_in: Duration::ZERO,
    shows: is_shown,
};

/// The common prefix of all paths of Eureka's API.
const PATHS: &str = "/eureka/";

/// Marker that is present in the API's extensions if the Eureka API is enabled on this node.
#[derive(Clone)]
pub(crate) struct SwitchedOn;

pub(crate) fn routes() -> Routes {
    let routes = routes! {
        GET "/eureka/apps" => list;
        GET "/eureka/apps/delta" => delta;
        GET "/eureka/vips/{vip}" => vip;
        GET "/eureka/svips/{vip}" => secure_vip;
        GET "/eureka/apps/{app}" => app;
        POST "/eureka/apps/{app}" => register [has_reserve];
        GET "/eureka/apps/{app}/{id}" => read;
        PUT "/eureka/apps/{app}/{id}" => heartbeat [is_priority];
        DELETE "/eureka/apps/{app}/{id}" => deregister [is_priority];
        PUT "/eureka/apps/{app}/{id}/status" => override_status [has_reserve];
        DELETE "/eureka/apps/{app}/{id}/status" => clear_override [has_reserve];
        PUT "/eureka/apps/{app}/{id}/metadata" => put_metadata;
        GET "/eureka/instances/{id}" => find;
    };
    routes.reading_tokens(token)
}

/// Strips the `v2/` and the trailing slash that some Eureka clients add to their paths. Returns
/// `None` if the path is not a Eureka path, or if there is nothing to strip.
pub(crate) fn routed_path(path: &str) -> Option<String> {
    let original = path.strip_prefix(PATHS)?;
    let plain = original.strip_prefix("v2/").unwrap_or(original);
    let plain = plain.strip_suffix('/').unwrap_or(plain);
    (plain != original).then(|| format!("{PATHS}{plain}"))
}

/// Extracts the token from the password of HTTP basic authentication. Eureka clients cannot send
/// bearer tokens; they only support a name and password in their URL.
fn token(headers: &HeaderMap) -> Option<String> {
    let (scheme, credentials) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let credentials = scheme.eq_ignore_ascii_case("basic").then_some(credentials.trim())?;
    let decoded = String::from_utf8(STANDARD.decode(credentials).ok()?).ok()?;
    decoded.split_once(':').map(|(_, password)| password.to_owned())
}

/// An extractor like [`Api`] that rejects the request if this node's Eureka interface is off.
pub(crate) struct Eureka(Api);

impl FromRequestParts<Arc<ApiState>> for Eureka {
    type Rejection = ApiError;

    async fn from_request_parts(
        parts: &mut Parts,
        state: &Arc<ApiState>,
    ) -> Result<Self, ApiError> {
        let api = Api::from_request_parts(parts, state).await?;
        if api.options.extensions.get::<SwitchedOn>().is_none() {
            let why = "this node does not serve Eureka clients; start it with --eureka";
            return Err(ApiError::new(Code::UnknownRoute, why));
        }
        Ok(Self(api))
    }
}

/// The format of a response. XML is the default, since some clients do not ask for a format.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Format {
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

    /// Builds a response with `value` wrapped in an XML element or JSON field called `name`.
    fn element(self, name: &str, value: Value) -> ApiResponse {
        match self {
            Self::Json => ApiResponse::json(&json!({name: value})),
            Self::Xml => {
                let mut xml = String::new();
                write_xml(&mut xml, name, &value);
                ApiResponse::xml(xml.into())
            }
        }
    }

    /// Wraps already encoded apps in Eureka's `applications` element.
    fn applications(self, revision: Revision, hash: &str, apps: Vec<Bytes>) -> ApiResponse {
        match self {
            Self::Json => {
                let open = format!(
                    r#"{{"applications":{{"versions__delta":"{revision}","apps__hashcode":"{hash}","application":["#
                );
                ApiResponse::json_body(joined(open, apps, ",", "]}}"))
            }
            Self::Xml => {
                let open = format!(
                    "<applications><versions__delta>{revision}</versions__delta>\
                     <apps__hashcode>{hash}</apps__hashcode>"
                );
                ApiResponse::xml(joined(open, apps, "\n", "</applications>"))
            }
        }
    }

    /// Encodes an app as one item in Eureka's list of apps. Returns an empty buffer for an app
    /// without instances, so that the app is omitted from the list.
    fn application(self, name: &AppName, instances: impl IntoIterator<Item = Value>) -> Bytes {
        // A `Value` uses far more memory than its encoded form, so hold only one at a time.
        let mut instances = instances.into_iter().peekable();
        if instances.peek().is_none() {
            return Bytes::new();
        }
        match self {
            Self::Json => {
                let encoded = instances.filter_map(|instance| to_raw_value(&instance).ok());
                let mut json = Vec::new();
                push_item(&mut json, &Application { instance: encoded.collect(), name });
                json.into()
            }
            Self::Xml => {
                let mut xml = String::from("<application>");
                instances.for_each(|instance| write_xml(&mut xml, "instance", &instance));
                write_xml(&mut xml, "name", &name.as_str().into());
                (xml + "</application>").into()
            }
        }
    }

    /// Builds a response for a single app that was encoded by [`Self::application`].
    fn one_application(self, app: Bytes) -> ApiResponse {
        match self {
            Self::Json => ApiResponse::json_body(joined(r#"{"application":"#, vec![app], ",", "}")),
            Self::Xml => ApiResponse::xml(app.into()),
        }
    }
}

/// An app in Eureka's JSON format.
#[derive(Serialize)]
struct Application<'a> {
    instance: Vec<Box<RawValue>>,
    name: &'a AppName,
}

/// The caches for Eureka's responses, in JSON and in XML.
struct EurekaLists {
    json: EncodedLists,
    xml: EncodedLists,
    /// For each app, the number of its instances by status.
    counts: ListCache,
    /// For each app, a comma-separated list of its instances' VIP addresses, including the secure
    /// VIP addresses.
    vips: ListCache,
}

/// The cached responses in one format: each app's encoded instances, and the last response to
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
        let lists = |encode: fn(&Catalog, &AppName, &AppEntry) -> Bytes| EncodedLists {
            apps: ListCache::new(encode),
            delta: Mutex::default(),
        };
        Self {
            json: lists(|catalog, name, app| encode(Format::Json, catalog, name, app)),
            xml: lists(|catalog, name, app| encode(Format::Xml, catalog, name, app)),
            counts: ListCache::new(count),
            vips: ListCache::new(all_vips),
        }
    }
}

/// A cached response to `/eureka/apps/delta`: the instances that changed in the last [`DELTA_MS`].
#[derive(Clone)]
struct Delta {
    read_at: Instant,
    revision: Revision,
    /// The time at which this node first built a delta for this revision. It is not updated when
    /// the delta is rebuilt for the same revision.
    quiet_since: Instant,
    hash: String,
    /// One encoded entry per app. Each entry lists only the instances that have changed.
    apps: Vec<Bytes>,
}

impl Delta {
    fn is_recent(&self, revision: Revision) -> bool {
        let age = if self.revision == revision { QUIET_DELTA_AGE } else { DELTA_AGE };
        self.read_at.elapsed() < age
    }

    /// Returns how long the registry is known to have stayed at `revision`. The time is measured
    /// from when this node first built a delta (Eureka's list of recent changes) for that revision.
    /// Returns zero if `self` was built for a different revision.
    fn quiet(&self, revision: Revision) -> Duration {
        if self.revision == revision { self.quiet_since.elapsed() } else { Duration::ZERO }
    }
}

/// Returns an instance as Eureka clients see it, or `None` if it is hidden from them. An instance
/// is hidden if its app name is not in upper case, if a Sentinel client registered it, or if it has
/// no address.
fn member<'a>(
    catalog: &Catalog,
    app: &'a AppName,
    id: &'a InstanceId,
    live: &'a Instance,
) -> Option<Member<'a>> {
    Member::of(catalog, app, id, live).filter(|_| is_shown(app) && !is_machine(live))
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
    format.application(name, instances)
}

fn count(catalog: &Catalog, name: &AppName, app: &AppEntry) -> Bytes {
    count_statuses(members(catalog, name, app))
}

fn count_statuses<'a>(members: impl Iterator<Item = Member<'a>>) -> Bytes {
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    members.for_each(|member| *counts.entry(status(&member)).or_default() += 1);
    serde_json::to_vec(&counts).unwrap_or_default().into()
}

fn all_vips(catalog: &Catalog, name: &AppName, app: &AppEntry) -> Bytes {
    let both = |member| FIELDS.map(|field| vips(&member, field));
    let all: BTreeSet<_> = members(catalog, name, app).flat_map(both).flatten().collect();
    Vec::from_iter(all).join(",").into()
}

/// Computes Eureka's `apps__hashcode`, the checksum that clients use to verify their copy of the
/// registry. The checksum is a string with the number of instances in each status, such as
/// `DOWN_1_UP_5_`.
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

/// Rejects a request for remote regions. Otherwise the client would mistake this cluster's
/// instances for the instances of all regions.
fn reject_regions(params: RegionsParams) -> Result<(), Invalid> {
    if !params.regions.is_empty() {
        let why =
            "is not supported; remove fetch-remote-regions-registry from the client's settings";
        return Err(Invalid::new("regions", why));
    }
    Ok(())
}

/// Records the calling client as a subscriber of `apps`, and notes that it has received their
/// instances as of `revision`.
fn record_poll(api: &Api, apps: &Apps, revision: Revision) {
    let (apps, readable) = match apps {
        Apps::One(app) => (Some([app.clone()].into()), Readable::default()),
        Apps::Readable(readable) => (None, readable.clone()),
    };
    let kinds = Kind::Instance.into();
    let interest = EventFilter { apps, kinds, readable, ..EventFilter::default() };
    if let Some(subscription) = api.subscribe(PROTOCOL, &interest, None, None) {
        subscription.finish_at(revision);
    }
}

/// Responds with the instances of `apps`, and records the client as a subscriber of these apps.
/// Identical requests share one response.
async fn shared_list<F: Future<Output = Result<ApiResponse, ApiError>> + Send + 'static>(
    api: Api,
    apps: Apps,
    shared_request: ListRequest,
    version: Arc<Version>,
    response: impl FnOnce(Api, Arc<Version>) -> F + Send + 'static,
) -> Result<ApiResponse, ApiError> {
    let revision = version.revision();
    let response = api.shared_response(shared_request, version, response).await?;
    record_poll(&api, &apps, revision);
    Ok(response)
}

fn unknown_instance(key: &InstanceKey) -> ApiError {
    Rejection::UnknownInstance { app: key.app.clone(), id: key.id.clone() }.into()
}

/// Lists the instances of all apps, in Eureka's format.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/eureka/apps",
    operation_id = "eurekaApps",
    tag = "eureka",
    params(RegionsParams),
    responses(
        (status = 200, description = "The apps.", content((Value = "application/json"), (String = "application/xml"))),
        Rejected::<{ READ | UNKNOWN_ROUTE }>,
    ),
))]
async fn list(
    Eureka(api): Eureka,
    format: Format,
    compression: Compression,
    LenientQuery(params): LenientQuery<RegionsParams>,
) -> Result<ApiResponse, ApiError> {
    reject_regions(params)?;
    let apps = Apps::readable(&api)?;
    let version = api.read_even_without_leader(apps.subject()).await?;
    let shared_request = ListRequest::long(format!("eureka {format:?} {apps:?}"), compression);
    let subscribed_apps = apps.clone();
    let response = move |api: Api, version: Arc<Version>| async move {
        let cache = api.cache::<EurekaLists>();
        let counts = cached_lists(&cache.counts, &version.catalog, &apps).await;
        let apps = cached_lists(&cache.encoded(format).apps, &version.catalog, &apps).await;
        Ok(format.applications(version.revision(), &hash(&counts), apps))
    };
    shared_list(api, subscribed_apps, shared_request, version, response).await
}

/// Lists the instances whose `vipAddress` contains `vip`, in Eureka's format.
///
/// If the caller may read all apps, all apps are searched. Otherwise, only the app whose name
/// equals `vip` is searched.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/eureka/vips/{vip}",
    operation_id = "eurekaVip",
    tag = "eureka",
    params(EurekaVip, RegionsParams),
    responses(
        (status = 200, description = "The apps.", content((Value = "application/json"), (String = "application/xml"))),
        Rejected::<{ READ | UNKNOWN_ROUTE }>,
    ),
))]
async fn vip(
    Eureka(api): Eureka,
    App(name): App,
    format: Format,
    compression: Compression,
    LenientQuery(params): LenientQuery<RegionsParams>,
) -> Result<ApiResponse, ApiError> {
    reject_regions(params)?;
    with_vip(api, format, compression, "vipAddress", name).await
}

/// Lists the instances whose `secureVipAddress` contains the given name, in Eureka's format.
///
/// If the caller does not have read access to all apps, only the app with the given name is
/// searched.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/eureka/svips/{vip}",
    operation_id = "eurekaSecureVip",
    tag = "eureka",
    params(EurekaVip, RegionsParams),
    responses(
        (status = 200, description = "The apps.", content((Value = "application/json"), (String = "application/xml"))),
        Rejected::<{ READ | UNKNOWN_ROUTE }>,
    ),
))]
async fn secure_vip(
    Eureka(api): Eureka,
    App(name): App,
    format: Format,
    compression: Compression,
    LenientQuery(params): LenientQuery<RegionsParams>,
) -> Result<ApiResponse, ApiError> {
    reject_regions(params)?;
    with_vip(api, format, compression, "secureVipAddress", name).await
}

/// Lists the instances that have the VIP address `vip`. `field` selects whether `vipAddress` or
/// `secureVipAddress` is searched. If no instance matches, returns an empty list rather than an
/// error, because on an error clients would keep using their previous response.
async fn with_vip(
    api: Api,
    format: Format,
    compression: Compression,
    field: &'static str,
    vip: AppName,
) -> Result<ApiResponse, ApiError> {
    let reads_all = api.registry.authorize(Subject::Everything).is_ok();
    let apps = if reads_all { Apps::readable(&api)? } else { Apps::One(upper(vip.clone())?) };
    let version = api.read_even_without_leader(apps.subject()).await?;
    let cache_key = format!("eureka {format:?} {field} {vip:?} {apps:?}");
    let subscribed_apps = apps.clone();
    let response = move |api: Api, version: Arc<Version>| async move {
        let catalog = &version.catalog;
        let of_apps = cached_lists(&api.cache::<EurekaLists>().vips, catalog, &apps).await;
        let has_vip = |names: &[u8]| {
            names.split(|byte| *byte == b',').any(|name| name == vip.as_str().as_bytes())
        };
        let mut counts = Vec::new();
        let mut lists = Vec::new();
        for ((name, app), _) in apps.of(catalog).zip(of_apps).filter(|(_, all)| has_vip(all)) {
            let found: Vec<_> = members(catalog, name, app)
                .filter(|member| vips(member, field).is_some_and(|names| has_vip(names.as_bytes())))
                .collect();
            let instances = found.iter().map(|member| described(catalog, member));
            lists.push(format.application(name, instances));
            counts.push(count_statuses(found.into_iter()));
        }
        Ok(format.applications(version.revision(), &hash(&counts), lists))
    };
    shared_list(api, subscribed_apps, ListRequest::long(cache_key, compression), version, response)
        .await
}

/// Lists the instances that changed in the last three minutes, in Eureka's format.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/eureka/apps/delta",
    operation_id = "eurekaDelta",
    tag = "eureka",
    params(RegionsParams),
    responses(
        (status = 200, description = "The changes.", content((Value = "application/json"), (String = "application/xml"))),
        Rejected::<{ READ | UNKNOWN_ROUTE }>,
    ),
))]
async fn delta(
    Eureka(api): Eureka,
    format: Format,
    LenientQuery(params): LenientQuery<RegionsParams>,
) -> Result<ApiResponse, ApiError> {
    reject_regions(params)?;
    if !api.registry.readable()?.is_all() {
        // The delta includes changes to all apps, but this client may read only some of them. Send
        // an invalid checksum instead, which makes the client fetch the full list of the apps that
        // it may read.
        let revision = api.registry.newest().revision();
        return Ok(format.applications(revision, NO_HASH, Vec::new()).at(revision));
    }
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
    // After an incomplete delta, the client fetches the full list.
    let delivered = if hash == NO_HASH { Revision(0) } else { revision };
    record_poll(&api, &Apps::Readable(Readable::default()), delivered);
    let response = format.applications(revision, &hash, apps);
    Ok(response.at(revision).read(Consistency::Stale))
}

async fn read_delta(api: &Api, format: Format, last: Option<&Delta>) -> Result<Delta, ApiError> {
    let version = api.read_even_without_leader(Subject::Everything).await?;
    let revision = version.revision();
    let read_at = Instant::now();
    let quiet = last.map_or(Duration::ZERO, |last| last.quiet(revision));
    let quiet_since = read_at - quiet;
    let Some(changed) = changed(api, &version, quiet).await? else {
        let hash = NO_HASH.to_owned();
        return Ok(Delta { read_at, revision, quiet_since, hash, apps: Vec::new() });
    };
    let here = api.clone();
    let encode = async move {
        let cache = here.cache::<EurekaLists>();
        let all = Apps::Readable(Readable::default());
        let counts = cached_lists(&cache.counts, &version.catalog, &all).await;
        (hash(&counts), encode_changes(format, &version.catalog, &changed))
    };
    let (hash, apps) = background::run(&*api.registry, encode, IfBusy::Reject).await?;
    Ok(Delta { read_at, revision, quiet_since, hash, apps })
}

/// Maps each changed instance to its last state if it was deleted, or to `None` if it still exists.
type Changed = BTreeMap<InstanceKey, Option<InstanceState>>;

/// Returns the instances that changed in the last [`DELTA_MS`] milliseconds. The period ends at the
/// current time, which is estimated by adding `quiet` (the time since the last change) to the
/// timestamp of the last log entry in `version`.
///
/// Returns `None` if some of the changes are missing from this node's event history. A partial
/// result would be unsafe. Clients verify their copy of the registry only by counting instances, so
/// they would not notice if one instance had replaced another.
async fn changed(
    api: &Api,
    version: &Version,
    quiet: Duration,
) -> Result<Option<Changed>, ApiError> {
    let clock = version.catalog.clock();
    let now_ms = clock.wall_ms.saturating_add(quiet.as_millis() as u64);
    let since = api
        .registry
        .start_revision_for_time(Kind::Instance.into(), now_ms.saturating_sub(DELTA_MS))
        .await;
    let after = since.max(clock.began_after);
    let covered = api.registry.covered_ranges(Kind::Instance.into()).await;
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
    let begun = Instant::now();
    let mut changed = Changed::new();
    let mut bytes = 0;
    while query.after < query.upto {
        if begun.elapsed() > HISTORY_TIME_MAX || bytes > limit!(HISTORY_BYTES_MAX) {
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
        bytes += step.changes.iter().map(|change| change.bytes()).sum::<u64>();
        query.after = step.reached;
    }
    Ok(Some(changed))
}

fn encode_changes(format: Format, catalog: &Catalog, changed: &Changed) -> Vec<Bytes> {
    let describe = |(key, gone): &(&InstanceKey, &Option<InstanceState>)| match gone {
        Some(last) => member(catalog, &key.app, &key.id, &last.instance)
            .map(|member| instance(&member, 0, "DELETED")),
        None => catalog
            .instance(key)
            .and_then(|live| member(catalog, &key.app, &key.id, live))
            .map(|member| described(catalog, &member)),
    };
    let changed = Vec::from_iter(changed);
    let of_apps = changed.chunk_by(|(one, _), (next, _)| one.app == next.app);
    of_apps.map(|app| format.application(&app[0].0.app, app.iter().filter_map(describe))).collect()
}

/// Lists an app's instances, in Eureka's format.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/eureka/apps/{app}",
    operation_id = "eurekaApp",
    tag = "eureka",
    params(App),
    responses(
        (status = 200, description = "The app.", content((Value = "application/json"), (String = "application/xml"))),
        Rejected::<{ READ | UNKNOWN_ROUTE | UNKNOWN_APP }>,
    ),
))]
async fn app(
    Eureka(api): Eureka,
    App(name): App,
    format: Format,
    compression: Compression,
) -> Result<ApiResponse, ApiError> {
    let name = upper(name)?;
    let version = api.read_even_without_leader(Subject::from(&name)).await?;
    let cache_key = format!("eureka {format:?} app {name:?}");
    let shared_request =
        ListRequest::about(instance_count(&version.catalog, &name), cache_key, compression);
    let subscribed_apps = Apps::One(name.clone());
    let render = move |api: Api, version: Arc<Version>| async move {
        let cache = api.cache::<EurekaLists>();
        let one = Apps::One(name.clone());
        let found = cached_lists(&cache.encoded(format).apps, &version.catalog, &one).await;
        // In Eureka, an app exists only as long as it has instances.
        let app = found.into_iter().find(|app| !app.is_empty());
        Ok(format.one_application(app.ok_or(Rejection::UnknownApp(name))?))
    };
    shared_list(api, subscribed_apps, shared_request, version, render).await
}

/// Returns an instance, in Eureka's format.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/eureka/apps/{app}/{id}",
    operation_id = "eurekaInstance",
    tag = "eureka",
    params(Key),
    responses(
        (status = 200, description = "The instance.", content((Value = "application/json"), (String = "application/xml"))),
        Rejected::<{ READ | UNKNOWN_ROUTE | UNKNOWN_APP | UNKNOWN_INSTANCE }>,
    ),
))]
async fn read(Eureka(api): Eureka, Key(key): Key, format: Format) -> Result<ApiResponse, ApiError> {
    let key = upper_key(key)?;
    let version = api.read_even_without_leader(Subject::from(&key)).await?;
    let live = version.catalog.instance(&key);
    let live = live.and_then(|live| member(&version.catalog, &key.app, &key.id, live));
    let live = live.ok_or_else(|| unknown_instance(&key))?;
    Ok(format.element("instance", described(&version.catalog, &live)))
}

/// Searches all apps for an instance with the given id, and returns it in Eureka's format.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/eureka/instances/{id}",
    operation_id = "eurekaInstanceById",
    tag = "eureka",
    params(Id),
    responses(
        (status = 200, description = "The instance.", content((Value = "application/json"), (String = "application/xml"))),
        Rejected::<{ READ | UNKNOWN_ROUTE | UNKNOWN_INSTANCE }>,
    ),
))]
async fn find(Eureka(api): Eureka, Id(id): Id, format: Format) -> Result<ApiResponse, ApiError> {
    let apps = Apps::readable(&api)?;
    let version = api.read_even_without_leader(apps.subject()).await?;
    let catalog = &version.catalog;
    let found = apps
        .of(catalog)
        .find_map(|(name, app)| member(catalog, name, &id, app.instances.get(&id)?));
    let found = found.ok_or_else(|| {
        ApiError::new(Code::UnknownInstance, format!("no app has a live instance \"{id}\""))
    })?;
    Ok(format.element("instance", described(catalog, &found)))
}

/// Updates an instance with optimistic concurrency control. The `decide` callback receives the
/// current state and a precondition. It returns the command to propose, which must include that
/// precondition, or `None` if there is nothing to change. If the instance is modified concurrently,
/// the callback is called again with the new state.
async fn change(
    api: &Api,
    key: &InstanceKey,
    decide: impl Fn(&Catalog, Condition) -> Result<Option<Command>, ApiError>,
) -> Result<Revision, ApiError> {
    api.registry.check_grants(|grants| grants.require(Level::Join, key.app.as_str()))?;
    for _ in 0..ATTEMPTS_MAX {
        let version = api.registry.read(key, LINEARIZABLE_READ).await?;
        let live = version.catalog.instance(key);
        let condition = live.map_or(Condition::Absent, |live| Condition::Unchanged(live.revision));
        let command = decide(&version.catalog, condition).map_err(|e| e.at(version.revision()))?;
        let Some(command) = command else { return Ok(version.revision()) };
        let outcome = api.registry.propose(command).await?;
        match outcome.result {
            Err(Rejection::PreconditionFailed { .. } | Rejection::InstanceExists { .. }) => {
                sometimes!("a write of Eureka was overtaken, and decided again");
            }
            _ => return Ok(decided(outcome)?.0),
        }
    }
    Err(ApiError::overloaded("other requests keep changing this instance; try again"))
}

/// Registers or updates an instance on behalf of a Eureka client.
///
/// The body is JSON, or XML if `Content-Type` says so. If the body's `lastDirtyTimestamp` is older
/// than that of the registered instance, the request only renews the instance's lease.
#[cfg_attr(feature = "openapi", utoipa::path(
    post,
    path = "/eureka/apps/{app}",
    operation_id = "eurekaRegister",
    tag = "eureka",
    params(App),
    request_body = Value,
    responses(
        (status = 204, description = "The instance is registered."),
        Rejected::<{ WRITE | BODY | UNKNOWN_ROUTE }>,
    ),
))]
async fn register(
    Eureka(api): Eureka,
    App(name): App,
    headers: HeaderMap,
    content: Content,
) -> Result<ApiResponse, ApiError> {
    let media_type = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let is_xml = media_type.is_some_and(|media_type| media_type.contains("/xml"));
    content.limit_to(REGISTRATION_BYTES_MAX, "send less metadata")?;
    let body = if is_xml { read_xml(&content.bytes)? } else { content.json()? };
    let registration = Registration::read(upper(name)?, &body)?;
    drop(body);
    let register = |catalog: &Catalog, condition| {
        let (profile, ttl_ms) = match catalog.instance(&registration.key).map(Arc::as_ref) {
            Some(live) if registration.is_older_than(live) => (
                live.profile.clone(),
                catalog.session(live.session).map(|session| session.ttl_ms()),
            ),
            live => (registration.profile(live, wall_ms())?.into(), Some(registration.ttl_ms)),
        };
        Ok(Some(Command::Register(Register {
            key: registration.key.clone(),
            profile,
            session: None,
            ttl_ms,
            takeover: false,
            create_app: Some(0),
            condition,
        })))
    };
    let revision = change(&api, &registration.key, register).await?;
    // Eureka clients treat any status but 204 as a failure and register again.
    Ok(ApiResponse::no_content().at(revision))
}

/// Renews the lease of an instance on behalf of a Eureka client. The client registers again if it
/// receives a 404.
#[cfg_attr(feature = "openapi", utoipa::path(
    put,
    path = "/eureka/apps/{app}/{id}",
    operation_id = "eurekaHeartbeat",
    tag = "eureka",
    params(Key, DirtyParams),
    responses(
        (status = 200, description = "The instance was renewed."),
        Rejected::<{ WRITE | UNKNOWN_ROUTE | UNKNOWN_APP | UNKNOWN_INSTANCE | UNKNOWN_SESSION | STALE_INCARNATION }>,
    ),
))]
async fn heartbeat(
    Eureka(api): Eureka,
    Key(key): Key,
    LenientQuery(dirty): LenientQuery<DirtyParams>,
) -> Result<ApiResponse, ApiError> {
    let key = upper_key(key)?;
    let sent_ms = dirty.last_dirty_timestamp;
    let target = HeartbeatTarget::Instance { key: key.clone(), incarnation: None };
    let Renewal { revision, result } = api.registry.heartbeat(Heartbeat::of(target)).await?;
    result.map_err(|why| ApiError::from(why).at(revision))?;
    let is_outdated = |version: Arc<Version>| {
        version.catalog.instance(&key).is_some_and(|live| {
            EurekaStatus::of(live).status == "UNKNOWN"
                || sent_ms.is_some_and(|sent| dirty_ms(live).is_some_and(|stored| stored < sent))
        })
    };
    // This node may lag behind the leader, so catch up before telling the client to register again.
    let caught_up = ReadParams { consistency: Consistency::Stale, min_revision: Some(revision) };
    if is_outdated(api.registry.newest()) && is_outdated(api.registry.read(&key, caught_up).await?)
    {
        let InstanceKey { app, id } = &key;
        let why = format!("instance \"{id}\" of app \"{app}\" is outdated; register it again");
        return Err(ApiError::new(Code::UnknownInstance, why).at(revision));
    }
    Ok(ApiResponse::empty().at(revision))
}

/// Deregisters an instance on behalf of a Eureka client.
#[cfg_attr(feature = "openapi", utoipa::path(
    delete,
    path = "/eureka/apps/{app}/{id}",
    operation_id = "eurekaDeregister",
    tag = "eureka",
    params(Key),
    responses(
        (status = 200, description = "The instance was deregistered."),
        Rejected::<{ WRITE | UNKNOWN_ROUTE | UNKNOWN_APP | UNKNOWN_INSTANCE }>,
    ),
))]
async fn deregister(Eureka(api): Eureka, Key(key): Key) -> Result<ApiResponse, ApiError> {
    let command = Deregister {
        key: upper_key(key)?,
        incarnation: None,
        by_operator: false,
        reason: SmolStr::default(),
        condition: Condition::Any,
    };
    let (revision, _) = api.propose(command).await?;
    Ok(ApiResponse::empty().at(revision))
}

/// Overrides the status of an instance on behalf of a Eureka client.
///
/// This does not affect any drain or maintenance that an operator has set in Roster.
#[cfg_attr(feature = "openapi", utoipa::path(
    put,
    path = "/eureka/apps/{app}/{id}/status",
    operation_id = "eurekaOverride",
    tag = "eureka",
    params(Key, OverrideParams, DirtyParams),
    responses(
        (status = 200, description = "The instance has this status."),
        Rejected::<{ WRITE | UNKNOWN_ROUTE | UNKNOWN_APP | UNKNOWN_INSTANCE }>,
    ),
))]
async fn override_status(
    Eureka(api): Eureka,
    Key(key): Key,
    LenientQuery((params, dirty)): LenientQuery<(OverrideParams, DirtyParams)>,
) -> Result<ApiResponse, ApiError> {
    let sent_ms = dirty.last_dirty_timestamp;
    let status = status_value(&params.value)?;
    // As in Eureka, setting the status that the instance already has creates no override.
    let after = EurekaStatus { status, overridden: Some(status) };
    set_standing(&api, key, sent_ms, |before| (before.status != status).then_some(after)).await
}

/// Removes the status override of an instance on behalf of a Eureka client.
///
/// This does not affect any drain or maintenance that an operator has set in Roster.
#[cfg_attr(feature = "openapi", utoipa::path(
    delete,
    path = "/eureka/apps/{app}/{id}/status",
    operation_id = "eurekaClearOverride",
    tag = "eureka",
    params(Key, EndOverrideParams, DirtyParams),
    responses(
        (status = 200, description = "The status is not overridden."),
        Rejected::<{ WRITE | UNKNOWN_ROUTE | UNKNOWN_APP | UNKNOWN_INSTANCE }>,
    ),
))]
async fn clear_override(
    Eureka(api): Eureka,
    Key(key): Key,
    LenientQuery((params, dirty)): LenientQuery<(EndOverrideParams, DirtyParams)>,
) -> Result<ApiResponse, ApiError> {
    let sent_ms = dirty.last_dirty_timestamp;
    let status = status_value(params.value.as_deref().unwrap_or("UNKNOWN"))?;
    let after = EurekaStatus { status, overridden: None };
    set_standing(&api, key, sent_ms, |before| before.overridden.map(|_| after)).await
}

fn status_value(value: &str) -> Result<&'static str, Invalid> {
    let unknown = || Invalid::new("value", format!("must be one of {}", STATUSES.join(", ")));
    status_named(value).ok_or_else(unknown)
}

/// Updates an instance's Eureka status. The `after` callback receives the current status and
/// returns the new status, or `None` to leave it unchanged.
async fn set_standing(
    api: &Api,
    key: InstanceKey,
    sent_ms: Option<u64>,
    after: impl Fn(EurekaStatus) -> Option<EurekaStatus>,
) -> Result<ApiResponse, ApiError> {
    let key = upper_key(key)?;
    let patch = |catalog: &Catalog, condition| {
        let live = catalog.instance(&key).ok_or_else(|| unknown_instance(&key))?;
        let Some(after) = after(EurekaStatus::of(live)) else { return Ok(None) };
        Ok(Some(Command::Patch(Patch {
            key: key.clone(),
            incarnation: None,
            metadata: after.patch(),
            weight: None,
            payload: sent_ms.and_then(|sent| payload_dirtied(live, sent)).map(Into::into),
            tags: None,
            health: Some(after.health()),
            condition,
        })))
    };
    Ok(ApiResponse::empty().at(change(api, &key, patch).await?))
}

/// Sets metadata entries of an instance on behalf of a Eureka client.
///
/// Each query parameter sets one metadata entry.
#[cfg_attr(feature = "openapi", utoipa::path(
    put,
    path = "/eureka/apps/{app}/{id}/metadata",
    operation_id = "eurekaMetadata",
    tag = "eureka",
    params(Key),
    responses(
        (status = 200, description = "The entries are set."),
        Rejected::<{ WRITE | UNKNOWN_ROUTE | UNKNOWN_APP | UNKNOWN_INSTANCE }>,
    ),
))]
async fn put_metadata(
    Eureka(api): Eureka,
    Key(key): Key,
    uri: Uri,
) -> Result<ApiResponse, ApiError> {
    let mut metadata = MetadataPatch::default();
    for (name, value) in form_pairs(uri.query().unwrap_or_default().as_bytes()) {
        if !is_plain_key(&name) {
            let why = format!("cannot contain the key {name:.64}, which is reserved");
            return Err(Invalid::new("metadata", why).into());
        }
        metadata.entries.entry(name.into()).or_insert_with(|| Some(value.into()));
    }
    let patch = Patch {
        key: upper_key(key)?,
        incarnation: None,
        metadata,
        weight: None,
        payload: None,
        tags: None,
        health: None,
        condition: Condition::Any,
    };
    let (revision, _) = api.propose(patch).await?;
    Ok(ApiResponse::empty().at(revision))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Old changes must expire from Eureka's delta (its list of recent changes) even in an idle
    /// cluster. Otherwise, after all services had started together, every delta would remain as
    /// large as the full list.
    #[test]
    fn old_changes_expire_from_a_delta_even_while_nothing_changes() {
        let revision = Revision(7);
        let minutes = Duration::from_secs(4 * 60);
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
