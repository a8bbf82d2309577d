//! Measures the use of the limits that normal growth can reach, for metrics and the alarm
//! `limit-near`. docs/reference/limits.md lists them, and a test compares it with a live node.

use std::sync::Arc;
use std::time::Duration;

use roster_api::Accounts;
use roster_api::subscribers::{ABSENT_BYTES_MAX, Subscribers};
use roster_registry::catalog::Catalog;
use roster_registry::limits::{
    DOCUMENTS_BYTES_MAX, HOST_RECORDS_PER_TOKEN_MAX, IDEMPOTENCY_BYTES_MAX, LOCK_REQUESTS_MAX,
    RING_SLOTS_MAX,
};
use roster_registry::names::{LockKind, TokenName};
use roster_registry::quota::{Quota, StateLimits};
use roster_util::limit_use::{LimitUse, fullest};
use tokio::time::sleep;
use tokio_util::task::TaskTracker;

use super::raft_node::RaftNode;
use crate::config::flag;

const MEASURE_EVERY: Duration = Duration::from_secs(10);

/// The parts of a node whose use is limited.
pub struct LimitSources {
    pub node: Arc<RaftNode>,
    pub accounts: Arc<Accounts>,
    pub subscribers: Subscribers,
    pub connections: TaskTracker,
}

impl LimitSources {
    /// Keeps the measurements current, until the node stops. Each visits all tokens and apps, so run
    /// this on a background thread.
    pub async fn track(self) {
        let RaftNode { replica, status, .. } = &*self.node;
        loop {
            let version = replica.published.load();
            status.state_limits.record(of_state(&version.catalog));
            status.node_limits.record(self.of_node(&version.catalog));
            drop(version);
            sleep(MEASURE_EVERY).await;
        }
    }

    fn of_node(&self, catalog: &Catalog) -> Vec<LimitUse> {
        let node = self.node.replica.id();
        let limits = self.accounts.limits();
        let with_setting = |name, what: &str, used, max, setting| LimitUse {
            name,
            subject: format!("{what} on node {node}"),
            used,
            max,
            remedy: format!("Raise {} on all nodes", flag(setting)),
        };
        let watches = self.accounts.used_by_all(Quota::Watches);
        let in_flight = self.accounts.used_by_all(Quota::BytesInFlight);
        let state = catalog.usage().bytes;
        let mut uses = vec![
            LimitUse {
                name: "connections",
                subject: format!("connections on node {node}"),
                used: self.connections.len() as u64,
                max: limits.connections,
                remedy:
                    "Raise --max-connections on all nodes, and the limit on open files with it. \
                         If the fleet has not grown, find out who opens them"
                        .into(),
            },
            with_setting("watches", "watches", watches, limits.watches, "max_watchers"),
            with_setting(
                "bytes_in_flight",
                "bytes in flight",
                in_flight,
                limits.bytes_in_flight,
                "max_in_flight_mib",
            ),
            with_setting(
                "state_bytes",
                "bytes of state",
                state,
                limits.state_bytes,
                "max_state_mib",
            ),
            self.absent_subscribers(),
        ];
        uses.extend(self.disk());
        let budgets = self.accounts.of_valid_tokens(catalog.access());
        for (name, quota) in [
            ("token_connections", Quota::Connections),
            ("token_watches", Quota::Watches),
            ("token_bytes_in_flight", Quota::BytesInFlight),
        ] {
            let tokens = budgets.iter().filter_map(|(token, budget)| {
                Some((token, budget.use_of(quota), budget.quota(quota)?))
            });
            uses.extend(
                of_fullest_tokens(name, quota, tokens)
                    .map(|it| LimitUse { subject: format!("{} on node {node}", it.subject), ..it }),
            );
        }
        uses
    }

    fn absent_subscribers(&self) -> LimitUse {
        let (token, bytes) = self.subscribers.most_absent_bytes();
        LimitUse {
            name: "token_absent_subscriber_bytes",
            subject: format!(
                "bytes for the disconnected subscribers of {} on node {}",
                describe(token.as_ref()),
                self.node.replica.id()
            ),
            used: bytes as u64,
            max: ABSENT_BYTES_MAX as u64,
            remedy:
                "Beyond it, drains wait longer. Find out why so many subscribers reconnect, or \
                 divide them among several tokens"
                    .into(),
        }
    }

    /// Compares the size of the node's files with the size that they can reach, which shrinks if
    /// other files fill the disk.
    fn disk(&self) -> Option<LimitUse> {
        let RaftNode { replica, storage, watches, .. } = &*self.node;
        let room = replica.disk.free_bytes().ok()?.saturating_sub(replica.disk.reserve_bytes());
        let snapshot = storage.snapshots.newest().map_or(0, |it| it.bytes);
        let history = watches.history_now().and_then(|it| it.bytes_on_disk().ok()).unwrap_or(0);
        let used = storage.log.bytes() + snapshot + history;
        Some(LimitUse {
            name: "disk_bytes",
            subject: format!("bytes that node {} can store on its disk", replica.id()),
            used,
            max: used.saturating_add(room),
            remedy: "Enlarge the disk, delete other files on it, or lower --history-mib".into(),
        })
    }
}

/// Measures the limits of the replicated state, which are the same on all nodes.
fn of_state(catalog: &Catalog) -> Vec<LimitUse> {
    let limits = catalog.limits();
    let is_outdated = limits != StateLimits::of(u32::MAX);
    let counted = |name, subject: &str, used: usize, max: usize, remedy: &str| LimitUse {
        name,
        subject: subject.into(),
        used: used as u64,
        max: max as u64,
        remedy: if is_outdated { "`roster cluster upgrade` raises the limit" } else { remedy }
            .into(),
    };
    // A token's own responses count twice against the limit, which leaves room for the others.
    let most_response_bytes = catalog.usage_by_token().map(|(_, it)| it.response_bytes).max();
    let mut uses = vec![
        counted(
            "tokens",
            "tokens",
            catalog.access().tokens.len(),
            limits.tokens,
            "Revoke those that are no longer used; `roster token list` shows them all",
        ),
        counted(
            "shard_sets",
            "shard sets",
            catalog.shard_set_count(),
            limits.shard_sets,
            "Delete those that are no longer used; `roster shards list` shows them all",
        ),
        counted(
            "apps_with_metrics",
            "apps with metrics",
            catalog.apps_with_metrics().count(),
            limits.apps_with_metrics,
            "Switch off the metrics of some apps",
        ),
        LimitUse {
            name: "idempotency_bytes",
            subject: "bytes of responses that are kept for idempotency keys".into(),
            used: catalog.usage().response_bytes + most_response_bytes.unwrap_or(0),
            max: IDEMPOTENCY_BYTES_MAX,
            remedy: "Each is kept for up to 10 minutes. Open fewer sessions, or send fewer batches, or fewer \
                     transactions that both read and write keys"
                .into(),
        },
    ];
    uses.extend(of_hosts(catalog));
    uses.extend(of_largest_objects(catalog));
    for (name, quota) in [
        ("token_objects", Quota::Objects),
        ("token_bytes", Quota::Bytes),
        ("token_shard_sets", Quota::ShardSets),
    ] {
        let tokens = catalog.usage_by_token().filter_map(|(token, usage)| {
            Some((token, usage.of(quota)?, catalog.storage_quota(token, quota)?))
        });
        uses.extend(of_fullest_tokens(name, quota, tokens));
    }
    uses
}

fn of_hosts(catalog: &Catalog) -> impl Iterator<Item = LimitUse> {
    // The metric has a value even before the first host.
    let counts = catalog.host_record_counts().chain([(None, 0)]);
    let max = HOST_RECORDS_PER_TOKEN_MAX as u64;
    let owners = counts.map(move |(owner, hosts)| (owner, hosts as u64, max));
    fullest(owners).map(|(owner, used, max)| LimitUse {
        name: "token_hosts",
        subject: format!("remembered hosts of {}", describe(owner)),
        used,
        max,
        remedy: "Beyond it, hosts that are down lose their owner sooner. Give agents names that \
                 survive a restart (--hostname), or divide the hosts among several tokens"
            .into(),
    })
}

/// Measures the limits of single apps and locks, each for those that are closest to it.
fn of_largest_objects(catalog: &Catalog) -> impl Iterator<Item = LimitUse> {
    let apps = || catalog.apps_after(None);
    let documents = apps().map(|(name, app)| (name, app.document_bytes, DOCUMENTS_BYTES_MAX));
    let documents = fullest(documents).map(|(name, used, max)| LimitUse {
        name: "app_document_bytes",
        subject: format!("bytes of documents in app {name:?}"),
        used,
        max,
        remedy: "Delete some, or move them to another app".into(),
    });
    let rings = apps().filter_map(|(name, app)| {
        Some((name, app.ring.as_ref()?.slots() as u64, RING_SLOTS_MAX as u64))
    });
    let rings = fullest(rings).map(|(name, used, max)| LimitUse {
        name: "ring_slots",
        subject: format!("slots in the ring of app {name:?}"),
        used,
        max,
        remedy:
            "Beyond it, further workers get no keys. Lower their weights, then run `roster ring \
             compact`"
                .into(),
    });
    let queues = [LockKind::Lock, LockKind::Election].map(|kind| catalog.locks_after(kind, None));
    let queues = queues.into_iter().flatten();
    let locks = queues.map(|(name, queue)| (name, queue.len() as u64, LOCK_REQUESTS_MAX as u64));
    let locks = fullest(locks).map(|(name, used, max)| LimitUse {
        name: "lock_requests",
        subject: format!("holders and waiters of the lock or election {name:?}"),
        used,
        max,
        remedy: "Let fewer processes wait for it".into(),
    });
    documents.chain(rings).chain(locks)
}

/// Returns the use of the tokens that are closest to their `quota`.
fn of_fullest_tokens<'a>(
    name: &'static str,
    quota: Quota,
    tokens: impl Iterator<Item = (&'a TokenName, u64, u64)>,
) -> impl Iterator<Item = LimitUse> {
    fullest(tokens).map(move |(token, used, max)| LimitUse {
        name,
        subject: format!("{quota} of token {token}"),
        used,
        max,
        remedy: format!("Raise the quota with `roster token update {token} --quota {quota}=…`"),
    })
}

fn describe(token: Option<&TokenName>) -> String {
    token.map_or_else(|| "clients without a token".into(), |token| format!("token {token}"))
}
