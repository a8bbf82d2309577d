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

/// Prefix of all environment variables of Roster.
pub(super) const PREFIX: &str = "ROSTER_";

/// Cap for numeric settings. A higher value effectively means "no limit" and is lowered to this
/// cap, so that calculations with it cannot overflow.
const COUNT_MAX: u64 = 1_000_000_000;

/// File descriptors kept free of client connections: for the Raft log, snapshots, the history,
/// peers, and the connections that are rejected because there are too many.
const FILES_RESERVED: u64 = 512;

/// Wrong or missing setting. The message names the setting and says what to do.
#[derive(Debug, thiserror::Error)]
#[error("{setting}: {problem}")]
pub struct ConfigError {
    pub setting: String,
    pub problem: String,
}

pub(super) fn wrong(setting: &str, problem: impl fmt::Display) -> ConfigError {
    ConfigError { setting: setting.into(), problem: problem.to_string() }
}

/// Returns the flag of a setting, given its key in a file.
pub fn flag(key: &str) -> String {
    format!("--{}", key.replace('_', "-"))
}

/// Returns the environment variable of a setting, given its key in a file.
pub fn variable(key: &str) -> String {
    format!("{PREFIX}{}", key.to_uppercase())
}

/// Declares the settings. An entry such as
///
/// ```text
/// /// Time after which a request is answered 503 or 504
/// request_timeout: Span as "DURATION" = "5s", duration_in("100ms", None);
/// ```
///
/// gives the key in a TOML file, the flag `--request-timeout <DURATION>` with its help, and the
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
        /// Settings as given by one source; `None` if that source does not set them.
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
            /// Merges two sources: settings missing here are taken from `below`.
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

macro_rules! default {
    ($type:ident, $text:literal) => {
        concat!($text).parse::<$type>().map_err(|e| e.to_string())
    };
    ($type:ident, $text:literal, $computed:expr) => {
        Ok::<$type, String>($computed)
    };
}

settings! {
    ["This node"]
    /// This node's id: a number that no other node has
    node_id: NodeId as "ID";
    /// Directory for this node's data: Raft log, snapshots, history and identity
    data_dir: PathBuf as "DIR";
    /// Address on which this node serves clients (HTTP API and dashboard)
    listen: SocketAddr as "ADDR" = "127.0.0.1:7400";
    /// Address on which this node serves the other nodes of the cluster
    peer_listen: SocketAddr as "ADDR" = "127.0.0.1:7500";
    /// Address at which clients reach this node [default: the address of --listen; if that is
    /// 0.0.0.0, the host of --advertise-peer with the port of --listen]
    advertise_api: String as "HOST:PORT";
    /// Address at which the other nodes reach this one [default: its entry on the --cluster list;
    /// with --join, the address of --peer-listen]
    advertise_peer: String as "HOST:PORT";
    /// Log level or filter, such as info or roster=debug
    log: String as "FILTER" = "info";
    /// Format of the log lines: text or json
    log_format: LogFormat as "FORMAT" = "text" => LogFormat::Text;

    ["Cluster"]
    /// All nodes of the cluster with their peer addresses, as ID=HOST:PORT,…; the same list on
    /// every node. A node uses it to find the others while its data directory is empty
    cluster: String as "LIST";
    /// Name of the cluster's datacentre, as clients of Consul and the names in DNS have it; the same
    /// on every node. Agents learn it from the nodes
    datacenter: String as "NAME" = "dc1", |name: String| datacenter_name(&name);
    /// Add this node to a running cluster, whose nodes have these peer addresses (HOST:PORT,…). The
    /// node becomes a standby (non-voting member). Nodes on the --cluster list ignore this setting,
    /// except with --replace-disk
    join: String as "ADDRESSES";
    /// Rejoin the cluster under the same id, after a lost disk or at a new address. The data directory
    /// must be empty; the node gets the data from the others. The cluster rejects the node's old
    /// data directory from then on. Set this for one start only
    #[arg(num_args = 0..=1, default_missing_value = "true", value_parser = parse_bool)]
    replace_disk: bool as "BOOL";
    /// Create a new cluster from this backup file. Start all nodes with empty data directories; only
    /// the one with the lowest id needs this setting. Later starts ignore it
    restore: PathBuf as "FILE";
    /// With --restore, keep the access tokens of the backup valid, including those that were
    /// revoked after it was made
    #[arg(num_args = 0..=1, default_missing_value = "true", value_parser = parse_bool)]
    restore_tokens: bool as "BOOL" = true;
    /// With --restore, the time in which the new cluster grants no lock, election or shard, so that
    /// the holders of the earlier cluster stop first. Without this setting: the longest TTL of a
    /// holder in the backup, and at least 30s
    restore_grace: Span as "DURATION";
    /// Time until a new leader is elected after the leader's process has exited. If the leader just
    /// stops answering (machine down, network failure, overload), it takes four times as long.
    /// Writes wait meanwhile. Use no less than three network round trips. While the nodes have
    /// different values, the leader goes by the smallest
    election_timeout: Span as "DURATION" = "250ms", duration_in("50ms", Some("1m"));
    /// Time after which an unreachable voting node is replaced by a standby (non-voting member), if
    /// there is one
    replace_voter_after: Span as "DURATION" = "10m", duration_in("1s", None);
    /// With true, the leader relies on its Raft leader lease to answer clients' heartbeats. With
    /// false, a majority first confirms that it still leads, which is slower but correct even if
    /// clocks run at different speeds. Other requests are not affected
    #[arg(num_args = 0..=1, default_missing_value = "true", value_parser = parse_bool)]
    lease_reads: bool as "BOOL" = true;

    ["Security"]
    /// Directory with this node's certificates: ca.crt, tls.crt and tls.key, as `roster cert create`
    /// writes them. Both ports then require TLS, and clients need a token (see
    /// `roster token create`). Optional api.crt and api.key give the client port its own
    /// certificate. Changed files are reloaded without a restart
    certs: PathBuf as "DIR";
    /// Additional address that serves clients without TLS. These clients need a token, too
    listen_plain: SocketAddr as "ADDR";
    /// Unix socket with full access to the API without a token, for root and the user who runs the
    /// node [default: admin.sock in --data-dir]
    admin_socket: PathBuf as "PATH";
    /// Serve requests without a token: anybody who reaches the ports can read and change
    /// everything. With --certs, this also makes TLS optional. To secure a running cluster, restart
    /// each node with both settings, then with --certs alone
    #[arg(num_args = 0..=1, default_missing_value = "true", value_parser = parse_bool)]
    allow_unauthenticated: bool as "BOOL";
    /// Names under which clients call this node, besides localhost and IP addresses. Requests
    /// without a token are rejected other names, so that web pages cannot use DNS rebinding
    /// [default: none if --listen is a loopback address, otherwise all]
    host_names: String as "NAME,…";

    ["Heartbeats and expiry"]
    /// Heartbeats per second, over all nodes, above which the cluster raises the alarm
    /// too-many-heartbeats. It rejects none because of this
    max_heartbeats_per_second: u64 as "COUNT" = 100_000, at_least(1);
    /// Percentage of all instances that may expire (miss their heartbeats) in a short time. Beyond
    /// it, the cluster assumes a network failure and removes them slowly, which is called
    /// self-preservation
    self_preservation_threshold: u64 as "PERCENT" = 25, between(1, 100);
    /// Percentage of one app's instances that may expire in a short time, before self-preservation
    /// begins for that app
    self_preservation_app_threshold: u64 as "PERCENT" = 50, between(1, 100);
    /// Period over which expired instances are counted for the self-preservation thresholds
    self_preservation_window: Span as "DURATION" = "1m", duration_in("1s", Some("24h"));
    /// Number of sessions with instances of one app that may always expire without starting
    /// self-preservation. For the whole cluster, the number is three times this
    self_preservation_min_sessions: u64 as "SESSIONS" = 10, at_least(0);
    /// Period over which self-preservation spreads the removal of expired instances
    self_preservation_evict_within: Span as "DURATION" = "15m", duration_in("1s", Some("24h"));

    ["Disk"]
    /// Raft log entries after which a new snapshot of the state is written
    snapshot_every: u64 as "ENTRIES" = 100_000, at_least(10);
    /// Also write a snapshot when the Raft log has grown by this many MiB or by the size of the
    /// last snapshot, whichever is larger
    snapshot_every_mib: u64 as "MIB" = 128, at_least(1);
    /// Free disk space, in MiB, below which this node accepts no writes. The cluster keeps working
    /// while a majority of the nodes has space
    disk_reserve_mib: u64 as "MIB" = 256, at_least(0);
    /// Size of the history of all changes, MiB; its files take about twice that. 0 keeps no history
    history_mib: u64 as "MIB" = 512, at_least(0);
    /// Age after which changes are deleted from the history
    history_retention: Span as "DURATION" = "7d";

    ["Limits"]
    /// Time after which a request is answered 503 or 504
    request_timeout: Span as "DURATION" = "5s", duration_in("100ms", None);
    /// Maximum size of the requests that this node is serving and of the responses that it is
    /// sending, MiB
    max_in_flight_mib: u64 as "MIB" = 256, at_least(1);
    /// Size of the state, MiB, at which this node refuses to store more; an instance takes about
    /// 700 bytes. Give all nodes the same value
    max_state_mib: u64 as "MIB" = 2048, at_least(1);
    /// Maximum open client connections on this node
    max_connections: u64 as "COUNT" = "50000, or what the limit of open files allows" =>
        connections_max().min(50_000), connections;
    /// Maximum open watches and long polls on this node
    max_watchers: u64 as "COUNT" = 20_000, at_least(1);
    /// Size of the watch cache: the number of changes kept in memory so that interrupted watches
    /// can resume
    watch_cache_size: u64 as "CHANGES" = "65536, at least 64" => 65_536, at_least(64);
    /// Maximum size of the watch cache, MiB. Changes that are also in the history on disk take only
    /// an eighth of it
    watch_cache_mib: u64 as "MIB" = 64, at_least(1);

    ["Alibaba Sentinel"]
    /// Time without a heartbeat after which a machine (an instance that Sentinel's agent
    /// registered) is removed
    sentinel_ttl: Span as "DURATION" = "1m", duration_in("1s", Some("24h"));
    /// Time without a heartbeat after which Sentinel's dashboard shows a machine as unhealthy, if
    /// --sentinel-ttl has not removed it before [default: 1m; minimum: 30s]
    sentinel_unhealthy: Span as "DURATION";
    /// Time without a heartbeat after which Sentinel's dashboard shows a machine as dead, if
    /// --sentinel-ttl has not removed it before [default: never; minimum: 5m]
    sentinel_dead: Span as "DURATION";
    /// Time without a healthy machine after which Sentinel's dashboard hides an app [default:
    /// never; minimum: 1m]
    sentinel_hide_app: Span as "DURATION";
    /// Time without a healthy machine after which Sentinel's dashboard shows an app as dead. The
    /// setting has its name from Sentinel; the app stays registered [default: never; minimum: 2m]
    sentinel_remove_app: Span as "DURATION";

    ["Netflix Eureka"]
    /// Serve the Eureka API at /eureka/, so that Eureka clients can register and discover each
    /// other
    #[arg(num_args = 0..=1, default_missing_value = "true", value_parser = parse_bool)]
    eureka: bool as "BOOL" = false;
}

impl Settings {
    /// Returns the settings that are set, by their key in a file.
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
fn parse_bool(text: &str) -> Result<bool, String> {
    match text.to_lowercase().as_str() {
        "true" | "1" | "yes" => Ok(true),
        "false" | "0" | "no" => Ok(false),
        _ => Err("write true or false, 1 or 0, yes or no".into()),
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

/// Checks that a duration is within limits, which are written as in a settings file.
fn duration_in(least: &str, most: Option<&str>) -> impl Fn(Span) -> Result<Span, String> {
    move |span| {
        let is_too_long = match most {
            Some(most) => span.0 > most.parse::<Span>()?.0,
            None => false,
        };
        match most {
            _ if span.0 >= least.parse::<Span>()?.0 && !is_too_long => Ok(span),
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
            "{value} is too high: this process may open {} files and keeps {FILES_RESERVED} for \
             itself; use at most {possible}, or raise the limit of open files (ulimit -n)",
            file_limit().unwrap_or_default()
        ));
    }
    at_least(1)(value)
}
