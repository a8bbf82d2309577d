//! Responses in the format of Sentinel's dashboard.

use std::fmt::Display;

use roster_api::registry::LastHeartbeat;
use roster_registry::catalog::{App, Instance};
use roster_registry::instance_profile::PackedProfile;
use roster_wire::scalar::Moment;
use roster_world::wall_ms;
use serde::Serialize;
use smol_str::{SmolStr, format_smolstr};

use crate::sentinel::settings::SentinelSettings;

/// The metadata key that stores the `app_type` parameter of a Sentinel client's heartbeats.
pub(crate) const APP_TYPE: &str = "app_type";

/// Returns whether this instance is a Sentinel client, which Sentinel calls a machine. Such an
/// instance is recognized by the metadata key [`APP_TYPE`], which its heartbeats always set.
pub(crate) fn is_machine(instance: &Instance) -> bool {
    instance.profile.metadata().get(APP_TYPE).is_some()
}

/// The metadata keys that store the process id and start time of a Sentinel client. If a heartbeat
/// reports a different process id or start time, the process has restarted.
pub(crate) const PROCESS_KEYS: [&str; 2] = ["pid", "start_time"];

/// Returns a string that identifies the process of a registered Sentinel client. The [`process`]
/// function builds the same kind of string for an incoming heartbeat. If the strings differ, the
/// heartbeat comes from a different process.
pub(crate) fn machine_process(profile: &PackedProfile) -> SmolStr {
    let metadata = profile.metadata();
    let app_type = metadata.get(APP_TYPE).unwrap_or("0");
    let of_process = PROCESS_KEYS.map(|key| metadata.get(key));
    process(profile.hostname(), profile.version(), app_type, of_process)
}

/// Returns a string that identifies the process that sent a heartbeat. `of_process` holds the
/// process id and start time.
pub(crate) fn process(
    hostname: &str,
    version: &str,
    app_type: impl Display,
    of_process: [Option<&str>; 2],
) -> SmolStr {
    let [pid, start_time] = of_process.map(|value| value.unwrap_or_default());
    let [pid_label, start_label] =
        [(pid, ", pid "), (start_time, ", started at ")].map(|(value, label)| match value {
            "" => "",
            _ => label,
        });
    format_smolstr!(
        "{hostname} (Sentinel {version}, app type {app_type}{pid_label}{pid}{start_label}{start_time})"
    )
}

/// The wrapper object that Sentinel's dashboard uses for all JSON responses. Fields without a value
/// are written as null, not omitted.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub(crate) struct Envelope<T> {
    success: bool,
    code: i32,
    msg: String,
    #[cfg_attr(feature = "openapi", schema(required))]
    data: Option<T>,
}

impl<T> Envelope<T> {
    pub fn success(data: Option<T>) -> Self {
        Self { success: true, code: 0, msg: "success".into(), data }
    }
}

impl Envelope<()> {
    pub fn fail(code: i32, msg: impl Into<String>) -> Self {
        Self { success: false, code, msg: msg.into(), data: None }
    }
}

/// The body of the 400 response that Sentinel's dashboard sends if a numeric parameter is not a
/// number.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub(crate) struct BadRequest<'a> {
    timestamp: Moment,
    status: u16,
    error: &'static str,
    path: &'a str,
}

impl<'a> BadRequest<'a> {
    pub fn at(path: &'a str, status: u16) -> Self {
        Self { timestamp: Moment(wall_ms()), status, error: "Bad Request", path }
    }
}

/// An app as listed in the response of Sentinel's `briefinfos.json` endpoint.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct AppInfo<'a> {
    app: &'a str,
    app_type: i32,
    machines: Vec<MachineInfo<'a>>,
    shown: bool,
    dead: bool,
}

impl<'a> AppInfo<'a> {
    pub fn new(
        name: &'a str,
        app: &'a App,
        machines: Vec<MachineInfo<'a>>,
        settings: &SentinelSettings,
    ) -> Self {
        let newest = machines.iter().map(|machine| machine.ago_ms).min();
        Self {
            app: name,
            app_type: app.record.policy.kind,
            machines,
            shown: settings.app_shown(newest),
            dead: settings.app_dead(newest),
        }
    }
}

/// A machine (Sentinel's term for an instance), as listed by `machines.json` and `briefinfos.json`.
/// Only `briefinfos.json` has the fields `appType` and `dead`.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct MachineInfo<'a> {
    app: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    app_type: Option<i32>,
    #[cfg_attr(feature = "openapi", schema(required))]
    hostname: Option<&'a str>,
    ip: &'a str,
    port: u32,
    last_heartbeat: u64,
    heartbeat_version: i64,
    version: &'a str,
    healthy: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    dead: Option<bool>,
    #[serde(skip)]
    ago_ms: u64,
}

impl<'a> MachineInfo<'a> {
    /// Creates the entry for an instance. `heard` describes the instance's last heartbeat as
    /// recorded by the leader. It is `None` if the instance was removed before the leader was
    /// asked.
    pub fn new(
        app: &'a str,
        instance: &'a Instance,
        heard: Option<LastHeartbeat>,
        settings: &SentinelSettings,
    ) -> Self {
        let profile = &instance.profile;
        let last_heartbeat = heard.map_or(0, |heard| heard.wall_ms);
        let ago_ms = heard.map_or(u64::MAX, |heard| heard.ago_ms);
        Self {
            app,
            app_type: None,
            hostname: Some(profile.hostname()).filter(|name| !name.is_empty()),
            ip: profile.ip(),
            port: profile.port(),
            last_heartbeat,
            heartbeat_version: heard
                .and_then(|heard| heard.mark)
                .unwrap_or_else(|| i64::try_from(last_heartbeat).unwrap_or(i64::MAX)),
            version: profile.version(),
            healthy: settings.healthy(ago_ms),
            dead: None,
            ago_ms,
        }
    }

    /// Sets `app_type` and `dead`, which only the response to `briefinfos.json` includes.
    pub fn brief(mut self, instance: &Instance, kind: i32, settings: &SentinelSettings) -> Self {
        let reported =
            instance.profile.metadata().get(APP_TYPE).and_then(|value| value.parse().ok());
        self.app_type = Some(reported.unwrap_or(kind));
        self.dead = Some(settings.machine_dead(self.ago_ms));
        self
    }
}
