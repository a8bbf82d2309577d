//! Settings, from a TOML file, the environment (`ROSTER_*`) and flags. Variables override the file,
//! and flags override both. [`Settings::resolve`] checks all settings before a port is bound or a
//! file is written.

mod file;
mod nearest;
mod settings;
pub mod variables;

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use roster_api::registry::SelfPreservationSettings;
use roster_compat::SentinelSettings;
use roster_probes::limit;
use roster_registry::duration::Span;
use roster_registry::events::WatchCacheLimits;
use roster_registry::names::NodeId;
use roster_storage::history::HistoryLimits;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use self::settings::wrong;
pub use self::settings::{ConfigError, Settings, flag, variable};
use crate::logging;
use crate::runtime::ThreadCounts;

/// Maximum number of changes queued for one watcher. A watcher that falls further behind catches up
/// from the watch cache or the on-disk event history.
const WATCH_QUEUE_CHANGES_MAX: usize = 1_024;

/// Maximum total size of the changes queued for one watcher.
const WATCH_QUEUE_BYTES_MAX: u64 = 4 << 20;

/// Limits each watcher's queue to the size of the watch cache divided by this number. A node with a
/// small watch cache therefore also has small queues.
const WATCH_QUEUES_PER_CACHE: u64 = 16;

/// Name of the admin socket in the data directory.
const ADMIN_SOCKET: &str = "admin.sock";

/// The validated settings of a node, with all defaults filled in.
#[derive(Clone, Debug)]
pub struct Config {
    pub node_id: NodeId,
    pub data_dir: PathBuf,
    pub listen: SocketAddr,
    pub listen_plain: Option<SocketAddr>,
    pub admin_socket: PathBuf,
    pub peer_listen: SocketAddr,
    pub security: Security,
    /// See [`roster_api::ApiOptions::host_names`].
    pub host_names: Option<Vec<String>>,
    pub advertise_api: String,
    pub advertise_peer: String,
    /// The initial nodes of a new cluster. If this node is joining a running cluster, the list
    /// contains only this node.
    pub cluster: ClusterList,
    /// The name of the cluster's datacenter, in lower case.
    pub datacenter: String,
    /// Peer addresses from `--join`, which this node uses to find a running cluster. A node that is
    /// listed in `--cluster` uses them only with `--replace-disk`. Without that flag, such a node
    /// leaves this field empty.
    pub join: Vec<String>,
    pub replace_disk: bool,
    /// The backup file from which a new cluster is restored.
    pub restore: Option<PathBuf>,
    pub restore_tokens: bool,
    /// The grace period after a restore; `None` to derive it from the backup.
    pub restore_grace: Option<Duration>,
    pub election_timeout: Duration,
    /// How long a Raft voter may be unresponsive before a standby takes its place.
    pub replace_voter_after: Duration,
    pub self_preservation: SelfPreservationSettings,
    pub lease_reads: bool,
    /// Cluster-wide heartbeat rate, per second, above which an alarm is raised.
    pub max_heartbeats_per_second: u64,
    pub snapshot_every: u64,
    pub snapshot_every_bytes: u64,
    pub threads: ThreadCounts,
    /// Maximum client connections.
    pub connections_max: usize,
    pub watch: WatchLimits,
    /// Limits of the event history on disk; `None` if the node keeps no history.
    pub history: Option<HistoryLimits>,
    pub disk_reserve_bytes: u64,
    pub request_timeout: Duration,
    pub in_flight_bytes_max: u64,
    pub state_bytes_max: u64,
    /// Settings for the third-party protocols that Roster implements, such as Sentinel and Eureka.
    pub protocols: roster_compat::Settings,
    /// All settings, named as in the TOML file, for `roster diagnose`.
    pub settings: Map<String, Value>,
}

/// Limits for the number of watchers and their queues.
#[derive(Clone, Copy, Debug)]
pub struct WatchLimits {
    pub watchers_max: usize,
    /// Maximum number of changes in one watcher's queue, and their maximum total size in bytes. A
    /// single change may exceed the size limit. When the queue overflows, it is emptied and the
    /// watcher catches up from the watch cache.
    pub queue_changes_max: usize,
    pub queue_bytes_max: u64,
    pub cache: WatchCacheLimits,
}

/// TLS and token requirements of a node's ports. Each node has its own setting, so a cluster can be
/// secured one node at a time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Security {
    /// No TLS, and every call is allowed.
    Open,
    /// The ports accept connections with and without TLS, and calls with and without a token.
    Transition { certs: PathBuf },
    /// The ports require TLS, and every call needs a token.
    Secured { certs: PathBuf },
}

/// The cluster's initial members, as a map from node id to peer address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterList(pub BTreeMap<NodeId, String>);

impl ClusterList {
    /// Returns the node that creates the cluster: the one with the lowest id.
    pub fn lowest(&self) -> Option<NodeId> {
        self.0.keys().next().copied()
    }
}

impl fmt::Display for ClusterList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries: Vec<_> = self.0.iter().map(|(id, peer)| format!("{id}={peer}")).collect();
        f.write_str(&entries.join(","))
    }
}

impl FromStr for ClusterList {
    type Err = String;

    fn from_str(input: &str) -> Result<Self, String> {
        let mut nodes = BTreeMap::new();
        for entry in input.split(',').map(str::trim).filter(|e| !e.is_empty()) {
            let (id, address) =
                entry.split_once('=').ok_or_else(|| format!("{entry:?} is not ID=HOST:PORT"))?;
            let id =
                id.trim().parse().map_err(|_| format!("{id:?} is not a node id (a number)"))?;
            let address = host_and_port(address.trim())?;
            if nodes.insert(id, address).is_some() {
                return Err(format!("node {id} is listed twice"));
            }
        }
        let mut addresses: Vec<_> = nodes.values().collect();
        addresses.sort();
        if let Some(pair) = addresses.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(format!("{} is listed twice; each node needs its own address", pair[0]));
        }
        match nodes.len() {
            0 => Err("the list is empty; expected 1=HOST:7500,2=HOST:7500,3=HOST:7500".into()),
            _ => Ok(Self(nodes)),
        }
    }
}

fn host_and_port(input: &str) -> Result<String, String> {
    let problem = || format!("{input:?} is not HOST:PORT");
    let (host, port) = input.rsplit_once(':').ok_or_else(problem)?;
    let port: u16 = port.parse().map_err(|_| problem())?;
    if host.is_empty() || port == 0 || host.contains(['/', ' ', ',']) {
        return Err(problem());
    }
    if host.contains(':') && !(host.starts_with('[') && host.ends_with(']')) {
        return Err(format!(
            "{input:?} is not HOST:PORT; an IPv6 address needs brackets: [{host}]:{port}"
        ));
    }
    let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
    if ip.is_ok_and(|ip| ip.to_canonical().is_unspecified()) {
        return Err(format!(
            "{host} is the wildcard address; specify an address at which others can reach the node"
        ));
    }
    Ok(input.into())
}

impl Settings {
    /// Starts logging with the configured filter and format.
    pub fn start_logging(&mut self) -> Result<(), ConfigError> {
        logging::start(&self.log()?, self.log_format()?).map_err(|e| wrong("--log", e))
    }

    /// Fills in every default and checks all settings.
    pub fn completed(mut self) -> Result<Self, ConfigError> {
        self.resolve()?;
        Ok(self)
    }

    /// Fills in every default, checks all settings and returns them in the form that nodes use.
    pub fn resolve(&mut self) -> Result<Config, ConfigError> {
        logging::filter(&self.log()?).map_err(|e| wrong("--log", e))?;
        self.log_format()?;
        let node_id = self.node_id.ok_or_else(|| {
            wrong("--node-id", "missing; set it to this node's number on the --cluster list")
        })?;
        let data_dir = self.data_dir.clone().ok_or_else(|| {
            wrong("--data-dir", "missing; specify a directory for this node's data")
        })?;
        let admin_socket =
            self.admin_socket.get_or_insert_with(|| data_dir.join(ADMIN_SOCKET)).clone();
        let listen = self.listen()?;
        let peer_listen = self.peer_listen()?;
        let allowed = *self.allow_unauthenticated.get_or_insert(false);
        let security = match self.certs.clone() {
            None => Security::Open,
            Some(certs) if allowed => Security::Transition { certs },
            Some(certs) => Security::Secured { certs },
        };
        if security == Security::Open {
            check_exposure("--listen", listen.ip(), allowed)?;
            check_exposure("--peer-listen", peer_listen.ip(), allowed)?;
            if self.listen_plain.is_some() {
                let problem =
                    "requires --certs; without it, the --listen port is already plain HTTP";
                return Err(wrong("--listen-plain", problem));
            }
        }
        for (flag, address) in
            [("--advertise-peer", &self.advertise_peer), ("--advertise-api", &self.advertise_api)]
        {
            address.as_deref().map(host_and_port).transpose().map_err(|e| wrong(flag, e))?;
        }
        let (cluster, join) = self.cluster_and_join(node_id, peer_listen)?;
        let entry = cluster.0.get(&node_id).cloned().unwrap_or_default();
        let advertise_peer = self.advertise_peer.get_or_insert(entry).clone();
        let advertise_api =
            self.advertise_api.get_or_insert_with(|| reachable(listen, &advertise_peer)).clone();
        // If the node requires tokens, host names matter only on the port without TLS.
        let without_token = self.listen_plain.filter(|_| !allowed).unwrap_or(listen);
        Ok(Config {
            node_id,
            data_dir,
            listen,
            listen_plain: self.listen_plain,
            admin_socket,
            peer_listen,
            security,
            host_names: host_names(self.host_names.as_deref(), without_token.ip())?,
            advertise_api,
            advertise_peer,
            cluster,
            datacenter: self.datacenter()?,
            join,
            replace_disk: *self.replace_disk.get_or_insert(false),
            restore: self.restore.clone(),
            restore_tokens: self.restore_tokens()?,
            restore_grace: self.restore_grace.map(|grace| grace.0),
            election_timeout: self.election_timeout()?.0,
            replace_voter_after: self.replace_voter_after()?.0,
            self_preservation: SelfPreservationSettings {
                threshold_percent: self.self_preservation_threshold()?,
                app_threshold_percent: self.self_preservation_app_threshold()?,
                window_ms: millis(self.self_preservation_window()?),
                min_sessions: self.self_preservation_min_sessions()?,
                evict_within_ms: millis(self.self_preservation_evict_within()?),
                ..SelfPreservationSettings::default()
            },
            lease_reads: self.lease_reads()?,
            max_heartbeats_per_second: self.max_heartbeats_per_second()?,
            snapshot_every: self.snapshot_every()?,
            snapshot_every_bytes: self.snapshot_every_mib()? << 20,
            threads: ThreadCounts::of_this_machine(),
            connections_max: self.max_connections()? as usize,
            history: match self.history_mib()? << 20 {
                0 => None,
                bytes_max => {
                    Some(HistoryLimits { bytes_max, age_max_ms: millis(self.history_retention()?) })
                }
            },
            watch: self.watch()?,
            disk_reserve_bytes: self.disk_reserve_mib()? << 20,
            request_timeout: self.request_timeout()?.0,
            in_flight_bytes_max: self.max_in_flight_mib()? << 20,
            state_bytes_max: self.max_state_mib()? << 20,
            protocols: roster_compat::Settings {
                sentinel: self.sentinel()?,
                eureka: self.eureka()?,
            },
            // Must be the last field: the calls above store their defaults in `self`, and this map
            // must include those defaults.
            settings: self.given().into_iter().collect(),
        })
    }

    /// Returns the values of [`Config::cluster`] and [`Config::join`].
    fn cluster_and_join(
        &mut self,
        node_id: NodeId,
        peer_listen: SocketAddr,
    ) -> Result<(ClusterList, Vec<String>), ConfigError> {
        let list = self.cluster.as_deref().map(ClusterList::from_str).transpose();
        let list = list.map_err(|e| wrong("--cluster", e))?;
        self.cluster = list.as_ref().map(ClusterList::to_string);
        let addresses = self.join.as_deref().unwrap_or_default().split(',').map(str::trim);
        let join: Result<Vec<_>, _> =
            addresses.filter(|a| !a.is_empty()).map(host_and_port).collect();
        let join = join.map_err(|e| wrong("--join", e))?;
        match list {
            // With --replace-disk, the node also contacts the addresses of --join, because the
            // other nodes on the --cluster list may have left the cluster since it was created.
            Some(list) if list.0.contains_key(&node_id) => match self.replace_disk {
                Some(true) => Ok((list, join)),
                Some(false) | None => Ok((list, Vec::new())),
            },
            Some(_) if join.is_empty() => {
                let problem = format!(
                    "node {node_id} (--node-id) is not on the list; to add it to a running cluster, \
                     list some of the cluster's nodes in --join"
                );
                Err(wrong("--cluster", problem))
            }
            None if join.is_empty() => {
                let problem = "missing; list all nodes as 1=HOST:7500,2=HOST:7500,3=HOST:7500, or \
                               list some nodes of a running cluster in --join";
                Err(wrong("--cluster", problem))
            }
            Some(_) | None => {
                let peer_address = match &self.advertise_peer {
                    Some(address) => address.clone(),
                    None if !peer_listen.ip().is_unspecified() => peer_listen.to_string(),
                    None => {
                        let problem = "missing; specify the HOST:PORT at which the other nodes can \
                                       reach this node";
                        return Err(wrong("--advertise-peer", problem));
                    }
                };
                Ok((ClusterList([(node_id, peer_address)].into()), join))
            }
        }
    }

    fn watch(&mut self) -> Result<WatchLimits, ConfigError> {
        let cache = WatchCacheLimits {
            changes_max: limit!(self.watch_cache_size()?) as usize,
            bytes_max: self.watch_cache_mib()? << 20,
        };
        Ok(WatchLimits {
            watchers_max: self.max_watchers()? as usize,
            queue_changes_max: limit!(WATCH_QUEUE_CHANGES_MAX),
            queue_bytes_max: limit!(WATCH_QUEUE_BYTES_MAX)
                .min(cache.bytes_max / WATCH_QUEUES_PER_CACHE),
            cache,
        })
    }

    /// Resolves the settings for Sentinel's dashboard. Treats the values as Sentinel itself does: 0
    /// means the default, and a value below the minimum is raised to the minimum.
    fn sentinel(&mut self) -> Result<SentinelSettings, ConfigError> {
        let ms_or_zero = |span: Option<Span>| {
            span.map_or(0, |span| i64::try_from(millis(span)).unwrap_or(i64::MAX))
        };
        let settings = SentinelSettings::new(
            ms_or_zero(self.sentinel_unhealthy),
            ms_or_zero(self.sentinel_dead),
            ms_or_zero(self.sentinel_hide_app),
            ms_or_zero(self.sentinel_remove_app),
        )
        .with_ttl(millis(self.sentinel_ttl()?));
        let span = |ms| Span(Duration::from_millis(ms));
        self.sentinel_unhealthy = Some(span(settings.unhealthy_ms()));
        self.sentinel_dead = settings.dead_ms().map(span);
        self.sentinel_hide_app = settings.hide_app_ms().map(span);
        self.sentinel_remove_app = settings.remove_app_ms().map(span);
        Ok(settings)
    }
}

/// Checks the address of a port that has neither TLS nor tokens. Returns an error if other machines
/// can reach the address, unless the operator allowed that with --allow-unauthenticated.
fn check_exposure(setting: &str, ip: IpAddr, allowed: bool) -> Result<(), ConfigError> {
    if ip.to_canonical().is_loopback() || allowed {
        return Ok(());
    }
    Err(wrong(
        setting,
        format!(
            "other machines can reach {ip}. Secure this node with --certs DIR (`roster cert \
             create` generates the certificates). If the network is trusted, add \
             --allow-unauthenticated instead"
        ),
    ))
}

/// Parses `--host-names`, the names under which clients may address this node. A result of `None`
/// allows any name. An empty list allows only `localhost` and IP addresses.
///
/// The default is an empty list if `listen` is a loopback address. For other addresses, the default
/// is `None`.
fn host_names(list: Option<&str>, listen: IpAddr) -> Result<Option<Vec<String>>, ConfigError> {
    let Some(list) = list else { return Ok(listen.to_canonical().is_loopback().then(Vec::new)) };
    let names = list.split(',').map(str::trim).filter(|name| !name.is_empty());
    let names: Vec<_> = names.map(str::to_owned).collect();
    if let Some(name) = names.iter().find(|name| name.contains([':', '/', ' ', '*'])) {
        let problem =
            format!("{name:?} is not a host name; use full names, without wildcards or a port");
        return Err(wrong("--host-names", problem));
    }
    Ok(Some(names))
}

/// Returns the API address to advertise to clients. If `listen` is a wildcard address such as
/// 0.0.0.0, the host is taken from `advertise_peer` instead.
fn reachable(listen: SocketAddr, advertise_peer: &str) -> String {
    match advertise_peer.rsplit_once(':') {
        Some((host, _)) if listen.ip().is_unspecified() => format!("{host}:{}", listen.port()),
        Some(_) | None => listen.to_string(),
    }
}

fn millis(span: Span) -> u64 {
    u64::try_from(span.0.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use roster_registry::limits::{TTL_MS_MAX, TTL_MS_MIN};

    use super::*;

    /// Example file that users copy.
    const EXAMPLE: &str = include_str!("../../../../deploy/roster.toml");

    /// Settings whose defaults depend on the machine or on other settings; the example shows sample
    /// values.
    const MACHINE_DEPENDENT: [&str; 7] = [
        "node_id",
        "data_dir",
        "admin_socket",
        "cluster",
        "advertise_api",
        "advertise_peer",
        "max_connections",
    ];

    /// Settings that are off by default, so [`EXAMPLE`] shows sample values instead of defaults.
    const OFF_BY_DEFAULT: [&str; 9] = [
        "certs",
        "host_names",
        "join",
        "listen_plain",
        "restore",
        "restore_grace",
        "sentinel_dead",
        "sentinel_hide_app",
        "sentinel_remove_app",
    ];

    fn given() -> Settings {
        Settings {
            node_id: Some(1),
            data_dir: Some("data".into()),
            cluster: Some("1=one:7500,2=two:7500,3=three:7500".into()),
            ..Settings::default()
        }
    }

    fn file(contents: &str) -> Settings {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("roster.toml");
        std::fs::write(&path, contents).expect("written");
        Settings::from_file(&path).unwrap_or_else(|e| panic!("{e}: {contents}"))
    }

    /// Parses [`EXAMPLE`] with its commented-out settings enabled. Unlike real comments, those
    /// settings have no space after the `#`.
    fn uncommented() -> Settings {
        let is_setting = |line: &str| {
            let key = line.trim_start_matches('#').split(" = ").next().unwrap_or_default();
            !key.is_empty() && !key.contains(' ') && line.contains(" = ")
        };
        let lines: Vec<_> = EXAMPLE.lines().filter(|line| is_setting(line)).collect();
        file(
            &lines
                .iter()
                .map(|line| format!("{}\n", line.trim_start_matches('#')))
                .collect::<String>(),
        )
    }

    #[test]
    fn effective_settings_written_to_a_file_resolve_to_the_same_values() {
        let completed = given().completed().expect("complete");
        let lines = completed.given().into_iter().map(|(key, value)| format!("{key} = {value}\n"));
        let again = file(&lines.collect::<String>());
        assert_eq!(again, completed);
        assert_eq!(again.clone().completed().expect("complete"), again);
        let unset: Vec<_> = Settings::keys()
            .into_iter()
            .filter(|key| !completed.given().contains_key(key))
            .collect();
        assert_eq!(unset, OFF_BY_DEFAULT);
    }

    #[test]
    fn a_node_knows_its_host_names_if_they_are_configured_or_it_listens_on_loopback() {
        let names =
            |given: Option<&str>, ip: &str| host_names(given, ip.parse().expect("an address"));
        for loopback in ["127.0.0.1", "::1", "::ffff:127.0.0.1"] {
            assert_eq!(names(None, loopback).expect("valid"), Some(Vec::new()), "{loopback}");
        }
        assert_eq!(names(None, "0.0.0.0").expect("valid"), None);
        assert_eq!(names(Some("a, b"), "0.0.0.0").expect("valid").expect("known"), ["a", "b"]);
        assert!(names(Some("a:7400"), "0.0.0.0").is_err());
    }

    #[test]
    fn the_example_names_every_setting_with_its_default() {
        let example = uncommented().given();
        let defaults = given().completed().expect("complete");
        let mut keys = Settings::keys();
        keys.sort();
        assert_eq!(example.keys().cloned().collect::<Vec<_>>(), keys);
        for (key, value) in defaults.given() {
            if !MACHINE_DEPENDENT.contains(&key.as_str()) {
                assert_eq!(example[&key], value, "{key}");
            }
        }
        uncommented().resolve().expect("all can be set together, on any machine");
    }

    #[test]
    fn the_example_describes_every_setting_like_the_help() {
        let example = EXAMPLE.replace("\n# ", " ");
        let flags = <Settings as clap::Args>::augment_args(clap::Command::new("roster"));
        for flag in flags.get_arguments() {
            let help = flag.get_help().expect("a description").to_string();
            let (help, _) = help.split_once(" [default: ").unwrap_or((&help, ""));
            // The help names other settings as flags (`--node-id`), but the example file names them
            // as keys (`node_id`). Convert the flags before comparing.
            let words = help.split(' ').map(|word| match word.strip_prefix("--") {
                Some(flag) => flag.replace('-', "_"),
                None => word.to_owned(),
            });
            let help = words.collect::<Vec<_>>().join(" ");
            assert!(example.contains(&help), "deploy/roster.toml is missing: {help}");
        }
    }

    #[test]
    fn the_example_is_valid_without_changes() {
        let config = file(EXAMPLE).resolve().expect("complete");
        assert_eq!(config.cluster.0.len(), 3);
    }

    #[test]
    fn the_wildcard_address_cannot_be_advertised() {
        for address in ["0.0.0.0:7500", "[::]:7500"] {
            for mut settings in [
                Settings { advertise_api: Some(address.into()), ..given() },
                Settings { advertise_peer: Some(address.into()), ..given() },
                Settings { cluster: Some(format!("1={address}")), ..given() },
            ] {
                let error = settings.resolve().expect_err(address).to_string();
                assert!(error.contains("at which others can reach the node"), "{error}");
            }
        }
    }

    #[test]
    fn the_ttl_of_sentinel_machines_has_the_limits_of_all_ttls() {
        let with = |ms| {
            let ttl = Some(Span(Duration::from_millis(ms)));
            Settings { sentinel_ttl: ttl, ..given() }.resolve().is_ok()
        };
        assert!(with(TTL_MS_MIN) && with(TTL_MS_MAX));
        assert!(!with(TTL_MS_MIN - 1) && !with(TTL_MS_MAX + 1));
        let default = given().resolve().expect("complete").protocols.sentinel;
        assert_eq!(default, SentinelSettings::default());
    }
}
