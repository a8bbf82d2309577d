//! The randomly chosen cluster configuration of a run.

use std::path::PathBuf;
use std::time::Duration;

use humantime::format_duration;
use roster_registry::quota::Quota;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use simulator::clocks::set_drift;

use super::{any, one_in};
use crate::cluster::Plan;
use crate::simulation::certificates;

/// The maximum drift of a monotonic clock in either direction, in parts per million
/// (ARCHITECTURE.md).
pub const DRIFT_PPM_MAX: i64 = 1_000;

/// How long the cluster waits before granting locks or shards after it is restored from a backup.
///
/// This delay lets the leases of the previous lock and shard holders expire. Only the client in the
/// `steady` module has a longer lease. That client cannot cause a conflict, because it never writes
/// to the test store that checks fencing tokens.
pub const RESTORE_GRACE: Duration = Duration::from_secs(3);

/// The name of the operator's token.
pub const OPERATOR: &str = "operator";
/// The name of the default token for clients that use plain HTTP.
pub const PLAIN: &str = "plain";
/// The name of the agents' token, which occasionally expires.
pub const AGENTS: &str = "agents";
/// The name of a token that has small quotas and is occasionally revoked.
pub const SMALL: &str = "small";
/// The name of a token that occasionally loses its grants.
pub const FICKLE: &str = "fickle";

pub const DATACENTER: &str = "east";

/// A name that is shared by three objects: an app, a shard set and a lock. Only one client workload
/// writes to these objects.
pub const QUIET: &str = "quiet";

/// The name shared by an app, a shard set and a lock. All three are used by the client that is
/// exempt from faults (see the `steady` module).
pub const STEADY: &str = "steady";

/// The name of the app whose instances act as servers in the fuzzer's simulated calls. Each
/// simulated caller picks a server from its cached list of this app's instances.
pub const CALLED: &str = "called";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// A run with many faults and a few clients. Each client runs many jobs.
    Usual,
    /// A hundred clients with one job each, and few faults.
    Crowd,
    /// Like `Usual`, but a minority of the nodes is broken for the whole run.
    BrokenMinority,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Security {
    Open,
    /// The nodes accept requests without a token, and use TLS for peer connections. The simulated
    /// operator sends no token, but all other clients do.
    OptionalTokens,
    RequiredTokens,
}

#[derive(Debug)]
pub struct Setup {
    pub shape: Shape,
    /// The number of nodes that create the cluster. The others join it.
    pub first_nodes: u64,
    pub voters: u64,
    pub standbys: u64,
    pub security: Security,
    pub election_timeout: Duration,
    /// The percentage of the server's built-in limits (`limit!` values) that the fuzzer lowers in
    /// this run. Each lowered limit is set to 1, 2 or 3.
    pub shrunk_percent: u64,
    pub begins_calm: bool,
    pub has_callers: bool,
    pub has_agents: bool,
    pub has_workers: bool,
    settings: Vec<(&'static str, &'static str)>,
}

impl Setup {
    /// Chooses a random setup. Also sets a random clock drift on every host except the fuzzer's.
    pub fn draw() -> Self {
        use Security::{Open, OptionalTokens, RequiredTokens};
        for host in 1..=u8::MAX {
            set_drift(host.into(), any([-DRIFT_PPM_MAX, 0, DRIFT_PPM_MAX]));
        }
        let voters = any([3, 3, 5]);
        Self {
            shape: match fastrand::u8(..10) {
                0 => Shape::Crowd,
                1 | 2 => Shape::BrokenMinority,
                _ => Shape::Usual,
            },
            first_nodes: any([1, voters]),
            voters,
            standbys: any([0, 0, 1]),
            security: any([Open, Open, OptionalTokens, RequiredTokens]),
            election_timeout: Duration::from_millis(any([150, 250, 250, 500])),
            shrunk_percent: any([0, 10, 50]),
            begins_calm: fastrand::bool(),
            has_callers: fastrand::bool(),
            settings: vec![
                ("--lease-reads", any(["true", "true", "false"])),
                ("--request-timeout", any(["2s", "5s"])),
                ("--replace-voter-after", any(["2s", "10m"])),
                ("--snapshot-every", any(["30", "200", "100000", "100000"])),
                ("--watch-cache-size", any(["64", "65536"])),
                ("--watch-cache-mib", any(["1", "64"])),
                ("--history-mib", any(["0", "512", "512"])),
                ("--history-retention", any(["5s", "7d", "7d"])),
                ("--self-preservation-min-sessions", any(["1", "10"])),
                ("--self-preservation-window", any(["3s", "1m"])),
                ("--sentinel-ttl", "2s"),
                ("--eureka", "true"),
                ("--datacenter", DATACENTER),
            ],
            has_agents: fastrand::bool(),
            has_workers: fastrand::bool(),
        }
    }

    pub fn has_tokens(&self) -> bool {
        self.security != Security::Open
    }

    pub fn plan(&self, nodes: u64) -> Plan {
        let mut plan = Plan::new("").nodes(nodes);
        plan = plan.set("--election-timeout", format_duration(self.election_timeout));
        if self.has_tokens() {
            plan = plan.set("--certs", certificates());
        }
        if self.security == Security::OptionalTokens {
            plan = plan.set("--allow-unauthenticated", true);
        }
        self.settings.iter().fold(plan, |plan, (flag, value)| plan.set(flag, value))
    }

    /// Returns the token that the operator sends, if tokens are required.
    pub fn operator_token(&self) -> Option<String> {
        (self.security == Security::RequiredTokens).then(|| token_secret(OPERATOR))
    }

    /// Returns the file from which the Rust client reads its token. The token is rotated during the
    /// run.
    pub fn token_file(&self) -> Option<PathBuf> {
        self.has_tokens().then(|| simulator::dir().join("token"))
    }
}

/// Returns an app policy that lets drains (taking an instance out of service) complete quickly. By
/// default, a drain waits 4 s for Consul clients to stop using the instance. These clients connect
/// and disconnect throughout a run, so few drains would complete with the default.
pub fn settling() -> Value {
    json!({"settle": "20ms"})
}

pub fn token_secret(name: &str) -> String {
    format!("rst_{name}_{}", "A".repeat(43))
}

/// Returns the request body that creates the token with this name.
pub fn token_body(name: &str) -> Value {
    let grants: &[&str] =
        if name == OPERATOR { &["admin *"] } else { &["operate *", "write-keys *"] };
    let mut quotas = json!({});
    for quota in Quota::ALL.into_iter().filter(|_| name == SMALL) {
        let is_usual = matches!(quota, Quota::Objects | Quota::ShardSets | Quota::Watches);
        if is_usual != one_in(5) {
            quotas[quota.as_str()] = fastrand::u8(1..=3).into();
        }
    }
    let sha256 = hex::encode(Sha256::digest(token_secret(name)));
    // A node whose clock is an hour ahead takes the agents' token for expired.
    let expires = (name == AGENTS).then_some("30m");
    json!({"grants": grants, "quotas": quotas, "sha256": sha256, "expires": expires})
}
