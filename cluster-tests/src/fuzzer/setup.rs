//! The cluster of a run.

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

/// The most that a monotonic clock may gain or lose, in parts per million (ARCHITECTURE.md).
pub const DRIFT_PPM_MAX: i64 = 1_000;

/// No lease of a holder is longer, but that of the steady client, which uses no store.
pub const RESTORE_GRACE: Duration = Duration::from_secs(3);

/// The tokens of the operator, and of the clients that speak plain HTTP. The small one has quotas
/// and is revoked at times, and the fickle one loses its grants.
pub const OPERATOR: &str = "operator";
pub const PLAIN: &str = "plain";
pub const SMALL: &str = "small";
pub const FICKLE: &str = "fickle";

pub const DATACENTER: &str = "east";

/// The name of an app, a shard set and a lock to which only one job writes.
pub const QUIET: &str = "quiet";

/// The name of the steady client's app, shard set and lock.
pub const STEADY: &str = "steady";

/// The app of the servers that callers choose from their caches.
pub const CALLED: &str = "called";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// A few clients that do many jobs, and many faults.
    Usual,
    /// A hundred clients with one job each, and few faults.
    Crowd,
    /// Like `Usual`, but a minority of the nodes is broken from the start to the end.
    BrokenMinority,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Security {
    Open,
    /// The nodes use TLS among themselves, and all callers but the operator have a token.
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
    /// Of a hundred limits in the nodes, this many are 1, 2 or 3.
    pub shrunk_percent: u64,
    pub begins_calm: bool,
    pub has_callers: bool,
    pub has_agents: bool,
    settings: Vec<(&'static str, &'static str)>,
}

impl Setup {
    /// Also lets the clocks of all hosts but the fuzzer's drift.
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

    /// The token that the operator sends.
    pub fn operator_token(&self) -> Option<String> {
        (self.security == Security::RequiredTokens).then(|| token_text(OPERATOR))
    }

    /// The file from which the Rust client reads its token, which is rotated.
    pub fn token_file(&self) -> Option<PathBuf> {
        self.has_tokens().then(|| simulator::dir().join("token"))
    }
}

/// Returns the policy of an app whose instances are drained. With the 4 s of Consul's clients, which come
/// and go here, few drains would be complete.
pub fn settling() -> Value {
    json!({"settle": "20ms"})
}

pub fn token_text(name: &str) -> String {
    format!("rst_{name}_{}", "A".repeat(43))
}

/// Returns the request that creates the token with this name.
pub fn token_body(name: &str) -> Value {
    let grant = if name == OPERATOR { "admin *" } else { "operate *" };
    let mut quotas = json!({});
    for quota in Quota::ALL.into_iter().filter(|_| name == SMALL) {
        let is_usual = matches!(quota, Quota::Objects | Quota::ShardSets | Quota::Watches);
        if is_usual != one_in(5) {
            quotas[quota.as_str()] = fastrand::u8(1..=3).into();
        }
    }
    json!({"grants": [grant], "quotas": quotas, "sha256": format!("{:x}", Sha256::digest(token_text(name)))})
}
