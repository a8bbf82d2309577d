//! The list of all settings. A setting needs an entry in `settings!` below, a field of
//! [`Config`](super::Config) that `Settings::resolve` fills, and a line in deploy/roster.toml.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;

use roster_registry::duration::Span;
use roster_registry::names::NodeId;
use roster_wire::consul::datacenter_name;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::logging::LogFormat;
use crate::runtime::process::file_limit;

/// Prefix of all Roster environment variables.
pub(super) const PREFIX: &str = "ROSTER_";

/// Cap for numeric settings. A higher value effectively means "no limit" and is lowered to this
/// cap, so that calculations with it cannot overflow.
const COUNT_MAX: u64 = 1_000_000_000;

/// Number of file descriptors that client connections may not use. They are reserved for the Raft
/// log, snapshots, the event history and peer connections, and for rejecting excess client
/// connections.
const FILES_RESERVED: u64 = 512;

/// An invalid or missing setting. The message names the setting and says how to fix it.
#[derive(Debug, thiserror::Error)]
#[error("{setting}: {problem}")]
pub struct ConfigError {
    pub setting: String,
    pub problem: String,
}

pub(super) fn wrong(setting: &str, problem: impl fmt::Display) -> ConfigError {
    ConfigError { setting: setting.into(), problem: problem.to_string() }
}

/// Returns the command-line flag for the setting with the given TOML key.
pub fn flag(key: &str) -> String {
    format!("--{}", key.replace('_', "-"))
}

/// Returns the environment variable for the setting with the given TOML key.
pub fn variable(key: &str) -> String {
    format!("{PREFIX}{}", key.to_uppercase())
}

/// Declares the settings. An entry such as
///
/// ```text
/// /// Time after which a request fails with 503 or 504
/// request_timeout: Span as "DURATION" = "5s", duration_in("100ms", None);
/// ```
///
/// defines the TOML key, the flag `--request-timeout <DURATION>` with its help, and the
/// variable `ROSTER_REQUEST_TIMEOUT`. The method `request_timeout` fills in the default, checks the
/// limits and returns the value. A default that is not constant is written as
/// `"text for the help" => value`. [`Settings::resolve`] handles settings without a default.
/// A line such as `["Limits"]` is the heading in `--help` for the entries that follow it.
macro_rules! settings {
    ($([$heading:literal] $(
        $(#[doc = $help:literal])+
        $(#[arg $arg:tt])?
        $key:ident: $type:ident as $value_name:literal
        $(= $default:literal $(=> $computed:expr)? $(, $limits:expr)?)?;
    )+)+) => {
        /// The settings from one source (file, environment or flags). A field is `None` if that
        /// source does not set it.
        #[derive(Clone, Debug, Default, PartialEq, clap::Args, Serialize, Deserialize)]
        #[serde(deny_unknown_fields, default)]
        pub struct Settings {$($(
            #[arg(
                long,
                env = &*variable(stringify!($key)).leak(),
                value_name = $value_name,
                help_heading = $heading,
                help = concat!($($help,)+ $(" [default: ", $default, "]")?).trim_start()
            )]
            $(#[arg $arg])?
            pub $key: Option<$type>,
        )+)+}

        impl Settings {
            /// Merges two sources of settings. Values in `self` take precedence over values in
            /// `below`.
            #[must_use]
            pub fn over(self, below: Self) -> Self {
                Self { $($($key: self.$key.or(below.$key),)+)+ }
            }

            $($($(
                pub(super) fn $key(&mut self) -> Result<$type, ConfigError> {
                    let given = self.$key.take().map(Ok);
                    let value = given.unwrap_or_else(|| default!($type, $default $(, $computed)?));
                    let checked = value$(.and_then($limits))?;
                    let value = checked.map_err(|e| wrong(&flag(stringify!($key)), e))?;
                    Ok(self.$key.insert(value).clone())
                }
            )?)+)+
        }
    };
}

fn parse_default<T: std::str::FromStr<Err: ToString>>(text: &str) -> Result<T, String> {
    text.parse::<T>().map_err(|e| e.to_string())
}

macro_rules! default {
    ($type:ident, $default:literal) => {
        parse_default::<$type>(concat!($default))
    };
    ($type:ident, $default:literal, $computed:expr) => {
        Ok::<$type, String>($computed)
    };
}

settings! {
    ["This node"]
    /// This node's id: a number that is unique within the cluster
    node_id: NodeId as "ID";
    /// Directory for this node's data: Raft log, snapshots, history and identity
    data_dir: PathBuf as "DIR";
    /// Address on which this node serves clients (HTTP API and dashboard)
    listen: SocketAddr as "ADDR" = "127.0.0.1:7400";
    /// Address on which this node serves the other nodes of the cluster
    peer_listen: SocketAddr as "ADDR" = "127.0.0.1:7500";
    /// Address that clients use to reach this node [default: the --listen address; if that is
    /// 0.0.0.0, the host of --advertise-peer with the port of --listen]
    advertise_api: String as "HOST:PORT";
    /// Address that the other nodes use to reach this node [default: its entry in the --cluster
    /// list; with --join, the --peer-listen address]
    advertise_peer: String as "HOST:PORT";
    /// Log level or filter, such as info or roster=debug
    log: String as "FILTER" = "info";
    /// Log format: text or json
    log_format: LogFormat as "FORMAT" = "text" => LogFormat::Text;

    ["Cluster"]
    /// All nodes in the cluster with their peer addresses, as ID=HOST:PORT,… (use the same list on
    /// every node). A node with an empty data directory uses this list to find the other nodes
    cluster: String as "LIST";
    /// Name of the cluster's datacenter, as shown to Consul clients and used in DNS names. Must be
    /// the same on every node. Agents fetch it from the nodes
    datacenter: String as "NAME" = "dc1",
        |name: String| datacenter_name(&name).map_err(|e| e.to_string());
    /// Join a running cluster through these peer addresses (HOST:PORT,…). This node becomes a
    /// standby (non-voting member). Nodes in the --cluster list ignore this setting, unless
    /// --replace-disk is set
    join: String as "ADDRESSES";
    /// Rejoin the cluster under the same id after losing a disk or moving to a new address. The
    /// data directory must be empty; the node receives the data from the other nodes. From then on,
    /// the cluster rejects the node's old data directory. Set this for one start only
    #[arg(num_args = 0..=1, default_missing_value = "true", value_parser = parse_bool)]
    replace_disk: bool as "BOOL";
    /// Create a new cluster from this backup file. Start all nodes with empty data directories;
    /// only the node with the lowest id needs this setting. It is ignored on later starts
    restore: PathBuf as "FILE";
    /// With --restore, keep accepting the access tokens from the backup. This includes tokens that
    /// were revoked after the backup was made
    #[arg(num_args = 0..=1, default_missing_value = "true", value_parser = parse_bool)]
    restore_tokens: bool as "BOOL" = true;
    /// With --restore, how long the new cluster waits before granting locks, elections or shards,
    /// so that their holders in the old cluster have time to stop. Defaults to the longest TTL of
    /// any holder in the backup, but at least 30s
    restore_grace: Span as "DURATION";
    /// Time to elect a new leader after the leader's process exits. If the leader only stops
    /// responding (machine down, network failure, overload), failover takes four times as long.
    /// Writes wait during this time. Set it to at least three network round trips. If nodes have
    /// different values, the leader uses the smallest
    election_timeout: Span as "DURATION" = "250ms", duration_in("50ms", Some("1m"));
    /// Time after which an unreachable voting node is replaced by a standby (non-voting member), if
    /// there is one
    replace_voter_after: Span as "DURATION" = "10m", duration_in("1s", None);
    /// If true, the leader relies on its Raft leader lease to acknowledge client heartbeats. If
    /// false, it first confirms its leadership with a majority, which is slower but correct even if
    /// clocks run at different speeds. Other requests are not affected
    #[arg(num_args = 0..=1, default_missing_value = "true", value_parser = parse_bool)]
    lease_reads: bool as "BOOL" = true;

    ["Security"]
    /// Directory with this node's certificates: ca.crt, tls.crt and tls.key, as generated by
    /// `roster cert create`. When set, both ports require TLS, and clients need a token (see
    /// `roster token create`). Add api.crt and api.key to use a separate certificate for the client
    /// port. Changed files are reloaded without a restart
    certs: PathBuf as "DIR";
    /// Additional address on which to serve clients without TLS. Clients still need a token
    listen_plain: SocketAddr as "ADDR";
    /// Path of the admin Unix socket, which gives full API access without a token. Only root and
    /// the user who runs the node can connect to it [default: admin.sock in --data-dir]
    admin_socket: PathBuf as "PATH";
    /// Accept requests without a token: anyone who can reach the ports can read and change
    /// everything. With --certs, this also makes TLS optional. To secure a running cluster, first
    /// restart each node with --certs and this setting. Then remove this setting and restart each
    /// node again
    #[arg(num_args = 0..=1, default_missing_value = "true", value_parser = parse_bool)]
    allow_unauthenticated: bool as "BOOL";
    /// Host names that clients use to reach this node, in addition to localhost and IP addresses.
    /// Requests without a token are rejected if they use any other name, which protects against DNS
    /// rebinding attacks from web pages [default: none if --listen is a loopback address, otherwise
    /// any name]
    host_names: String as "NAME,…";

    ["Heartbeats and expiry"]
    /// Cluster-wide heartbeat rate, per second, above which the too-many-heartbeats alarm is
    /// raised. Heartbeats above this rate are not rejected
    max_heartbeats_per_second: u64 as "COUNT" = 100_000, at_least(1);
    /// Percentage of all instances that may expire (miss their heartbeats) within the
    /// self-preservation window. If more expire, the cluster assumes a network failure and enters
    /// self-preservation, in which it evicts them slowly
    self_preservation_threshold: u64 as "PERCENT" = 25, between(1, 100);
    /// Percentage of one app's instances that may expire within the self-preservation window before
    /// that app enters self-preservation
    self_preservation_app_threshold: u64 as "PERCENT" = 50, between(1, 100);
    /// Period over which expired instances are counted for the self-preservation thresholds
    self_preservation_window: Span as "DURATION" = "1m", duration_in("1s", Some("24h"));
    /// Number of sessions per app that can always expire without triggering self-preservation,
    /// which slows down mass evictions. The percentage threshold applies only above this number.
    /// For the cluster as a whole, the allowance is three times this number
    self_preservation_min_sessions: u64 as "SESSIONS" = 10, at_least(0);
    /// When many instances expire at once and trigger self-preservation, their removal is spread
    /// over this period
    self_preservation_evict_within: Span as "DURATION" = "15m", duration_in("1s", Some("24h"));

    ["Disk"]
    /// Write a new snapshot of the state after this many Raft log entries
    snapshot_every: u64 as "ENTRIES" = 100_000, at_least(10);
    /// Write a new snapshot when the Raft log has grown by this many MiB or by the size of the last
    /// snapshot, whichever is larger. This applies in addition to --snapshot-every
    snapshot_every_mib: u64 as "MIB" = 128, at_least(1);
    /// Minimum free disk space in MiB. Below it, this node rejects writes. The cluster keeps
    /// working as long as a majority of the nodes has enough space
    disk_reserve_mib: u64 as "MIB" = 256, at_least(0);
    /// Maximum size of the change history in MiB. Its files use about twice as much disk space. 0
    /// disables the history
    history_mib: u64 as "MIB" = 512, at_least(0);
    /// Age after which changes are deleted from the history
    history_retention: Span as "DURATION" = "7d";

    ["Limits"]
    /// Time after which a request fails with 503 or 504
    request_timeout: Span as "DURATION" = "5s", duration_in("100ms", None);
    /// Maximum total size in MiB of the requests and responses in flight on this node
    max_in_flight_mib: u64 as "MIB" = 256, at_least(1);
    /// Maximum size of the state in MiB. At this size, the node rejects writes that add data. An
    /// instance uses about 700 bytes. Use the same value on all nodes
    max_state_mib: u64 as "MIB" = 2048, at_least(1);
    /// Maximum open client connections on this node
    max_connections: u64 as "COUNT" = "50000, or what the open file limit allows" =>
        connections_max().min(50_000), connections;
    /// Maximum open watches and long polls on this node
    max_watchers: u64 as "COUNT" = 20_000, at_least(1);
    /// Size of the watch cache: the number of recent changes held in memory so that interrupted
    /// watches can resume
    watch_cache_size: u64 as "CHANGES" = "65536, at least 64" => 65_536, at_least(64);
    /// Maximum size of the watch cache in MiB. Once the cache exceeds an eighth of this size, it
    /// drops old changes that are already stored in the history on disk
    watch_cache_mib: u64 as "MIB" = 64, at_least(1);

    ["Alibaba Sentinel"]
    /// Time without a heartbeat after which a machine (an instance registered by a Sentinel client)
    /// is removed
    sentinel_ttl: Span as "DURATION" = "1m", duration_in("1s", Some("24h"));
    /// Time without a heartbeat after which Sentinel's dashboard shows a machine as unhealthy. Has
    /// no effect if --sentinel-ttl is shorter [default: 1m; minimum: 30s]
    sentinel_unhealthy: Span as "DURATION";
    /// Time without a heartbeat after which Sentinel's dashboard shows a machine as dead. Has no
    /// effect if --sentinel-ttl is shorter [default: never; minimum: 5m]
    sentinel_dead: Span as "DURATION";
    /// How long an app must have no healthy machines before Sentinel's dashboard hides it [default:
    /// never; minimum: 1m]
    sentinel_hide_app: Span as "DURATION";
    /// How long an app must have no healthy machines before Sentinel's dashboard shows it as dead.
    /// Despite the name, which comes from Sentinel, the app is not removed [default: never;
    /// minimum: 2m]
    sentinel_remove_app: Span as "DURATION";

    ["Netflix Eureka"]
    /// Serve the Eureka API at /eureka/, so that Eureka clients can register and discover each
    /// other
    #[arg(num_args = 0..=1, default_missing_value = "true", value_parser = parse_bool)]
    eureka: bool as "BOOL" = false;
}

impl Settings {
    /// Returns all settings that have a value, indexed by their TOML keys.
    pub fn given(&self) -> BTreeMap<String, Value> {
        let all = serde_json::to_value(self).unwrap_or_default();
        let fields = all.as_object().cloned().unwrap_or_default();
        fields.into_iter().filter(|(_, value)| !value.is_null()).collect()
    }

    /// Returns the keys of all settings in alphabetical order.
    pub fn keys() -> Vec<String> {
        let all = serde_json::to_value(Self::default()).unwrap_or_default();
        all.as_object().map(|fields| fields.keys().cloned().collect()).unwrap_or_default()
    }
}

/// Parses a boolean from a flag or variable. TOML files accept only `true` and `false`.
fn parse_bool(input: &str) -> Result<bool, String> {
    match input.to_lowercase().as_str() {
        "true" | "1" | "yes" => Ok(true),
        "false" | "0" | "no" => Ok(false),
        _ => Err("expected true or false, 1 or 0, yes or no".into()),
    }
}

fn at_least(least: u64) -> impl Fn(u64) -> Result<u64, String> {
    move |value| {
        if value < least {
            Err(format!("{value} is too low; the minimum is {least}"))
        } else {
            Ok(value.min(COUNT_MAX))
        }
    }
}

fn between(least: u64, most: u64) -> impl Fn(u64) -> Result<u64, String> {
    move |value| {
        if value > most {
            Err(format!("{value} is too high; the maximum is {most}"))
        } else {
            at_least(least)(value)
        }
    }
}

/// Returns a validator that checks that a duration is between `least` and `most`. Both bounds are
/// duration strings, such as `"100ms"`.
fn duration_in(least: &str, most: Option<&str>) -> impl Fn(Span) -> Result<Span, String> {
    move |span| {
        let parse = |limit: &str| limit.parse::<Span>().map_err(|e| e.to_string());
        let is_too_long = match most {
            Some(most) => span.0 > parse(most)?.0,
            None => false,
        };
        match most {
            _ if span.0 >= parse(least)?.0 && !is_too_long => Ok(span),
            Some(most) => Err(format!("must be between {least} and {most}")),
            None => Err(format!("must be at least {least}")),
        }
    }
}

/// Returns the maximum number of client connections that leaves enough file descriptors for the
/// log, the history and the peers.
fn connections_max() -> u64 {
    file_limit().map_or(u64::MAX, |files| files.saturating_sub(FILES_RESERVED).max(1))
}

fn connections(value: u64) -> Result<u64, String> {
    let possible = connections_max();
    if value > possible {
        return Err(format!(
            "{value} is too high: this process may open {} files and reserves {FILES_RESERVED} for \
             itself; use at most {possible}, or raise the open file limit (ulimit -n)",
            file_limit().unwrap_or_default()
        ));
    }
    at_least(1)(value)
}
