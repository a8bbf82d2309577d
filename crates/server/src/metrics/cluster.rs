//! Metrics for Raft, the registry and the leader. Until Raft is running, the metric families are
//! written without values. Collecting the metrics never iterates over instances or sessions.

use std::collections::BTreeMap;
use std::fmt::Error;

use openraft::async_runtime::WatchReceiver;
use roster_registry::catalog::{Catalog, Counts, State};
use roster_registry::version::Version;

use super::encoder::{Families, NANOSECONDS, family};
use super::{MetricsSource, flag};
use crate::disk::space::DiskGuard;
use crate::leader::forward::Forwarded;
use crate::replica::Replica;
use crate::replica::raft_node::{RaftNode, Storage};

/// Milliseconds per second.
const MILLISECONDS: f64 = 1e3;

/// Conversion factor for a histogram whose recorded values are already in the metric's unit.
const NO_CONVERSION: f64 = 1.0;

/// Mask for the lowest 52 bits of a state hash. A metric is a floating-point number, which cannot
/// hold all 64 bits exactly.
const HASH_BITS: u64 = (1 << 52) - 1;

pub fn write(source: &MetricsSource, to: &mut Families<'_>) -> Result<(), Error> {
    let running = source.running.as_deref();
    let replica = running.map(|running| &*running.replica);
    let storage = running.map(|running| &running.storage);
    let version = replica.map(|replica| replica.published.load());
    let version = version.as_deref();
    raft(replica, version, to)?;
    followers(replica, to)?;
    disk(storage, replica.map(|replica| &*replica.disk), to)?;
    apply_batches(storage, to)?;
    state_hash(version, to)?;
    state(version.map(|version| &version.catalog), to)?;
    heartbeats(running, to)?;
    expiry(running, version, to)?;
    forwarded(running, to)?;
    to.gauge(
        family(
            "subscribers_stalled",
            "Subscribers on this node that have not acknowledged a change within 15 s. Drains do not wait for them.",
        ),
        Some(source.stalled_subscribers as f64),
    )?;
    to.gauge(
        family(
            "apps_unavailable",
            "Apps that have subscribers on this node, but no instance in service.",
        ),
        running.map(|running| running.status.unavailable_apps.count() as f64),
    )?;
    watches(running, source.history_enabled, to)
}

fn raft(
    replica: Option<&Replica>,
    version: Option<&Version>,
    to: &mut Families<'_>,
) -> Result<(), Error> {
    let number = |of: fn(&Replica) -> f64| replica.map(of);
    to.gauge(
        family("raft_is_leader", "1 if this node is the leader, else 0."),
        number(|r| flag(r.leader_status.is_self())),
    )?;
    to.gauge(
        family("raft_has_leader", "1 if this node knows of a leader that has a quorum, else 0."),
        number(|r| flag(r.leader_status.leader().is_some())),
    )?;
    to.gauge(family("raft_term", "Current Raft term of this node."), number(|r| r.term() as f64))?;
    to.counter(
        family(
            "raft_leader_changes",
            "Leader changes that this node has seen, including the first leader.",
        ),
        number(|r| r.leader_status.changes() as f64),
    )?;
    to.gauge(
        family("raft_last_log_index", "Index of the last entry in this node's Raft log."),
        number(|r| r.raft.metrics().borrow_watched().last_log_index.unwrap_or(0) as f64),
    )?;
    to.gauge(
        family("raft_commit_index", "Highest log index that this node knows to be committed."),
        number(|r| r.commit() as f64),
    )?;
    to.gauge(
        family(
            "raft_applied_index",
            "Index of the last log entry that this node has applied, which is its revision.",
        ),
        // Omitted until this node has a state. Log indexes start at the cluster's creation time in
        // microseconds, so an applied index of 0 would show as an enormous lag.
        version.map(|version| version.revision().0 as f64).filter(|applied| *applied > 0.0),
    )?;
    let members = replica.map(|replica| {
        let metrics = replica.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        [
            ("voter", membership.voter_ids().count()),
            ("standby", membership.non_write_voter_ids().count()),
        ]
    });
    to.gauges(
        family("raft_members", "Cluster members known to this node, by role."),
        members.into_iter().flatten().map(|(role, count)| (vec![("role", role)], count as f64)),
    )
}

/// Writes the lag of each follower, which only the leader knows.
fn followers(replica: Option<&Replica>, to: &mut Families<'_>) -> Result<(), Error> {
    let mut lags = BTreeMap::new();
    if let Some(replica) = replica.filter(|replica| replica.raft.leading_term().is_some()) {
        let metrics = replica.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.last_log_index.unwrap_or(0);
        let began_after = replica.published.load().catalog.clock().began_after.0;
        for (node, matched) in metrics.replication.iter().flatten() {
            if *node != replica.id() {
                let matched = matched.as_ref().map_or(began_after, |id| id.index);
                lags.insert(node.to_string(), last.saturating_sub(matched) as f64);
            }
        }
    }
    to.gauges(
        family(
            "raft_follower_lag_entries",
            "On the leader: number of log entries by which each follower lags behind.",
        ),
        lags.iter().map(|(node, lag)| (vec![("node", node.as_str())], *lag)),
    )
}

fn disk(
    storage: Option<&Storage>,
    guard: Option<&DiskGuard>,
    to: &mut Families<'_>,
) -> Result<(), Error> {
    to.gauge(
        family("raft_log", "Size of the Raft log on disk.").bytes(),
        storage.map(|r| r.log.bytes() as f64),
    )?;
    to.histogram(
        family(
            "raft_log_write_duration",
            "Time to append entries or a vote to the Raft log, including the fsync.",
        )
        .seconds(),
        NANOSECONDS,
        storage.map(|r| r.log.times().read()),
    )?;
    to.gauge(
        family(
            "disk_writable",
            "1 if this node accepts writes, 0 if free disk space is below the reserve.",
        ),
        guard.map(|guard| flag(guard.writable().is_ok())),
    )?;
    to.gauge(
        family("disk_free", "Free space on the disk of the data directory.").bytes(),
        guard.and_then(|guard| guard.free_bytes().ok()).map(|bytes| bytes as f64),
    )?;
    to.gauge(
        family(
            "disk_reserve",
            "Free disk space below which this node accepts no writes (--disk-reserve-mib).",
        )
        .bytes(),
        guard.map(|guard| guard.reserve_bytes() as f64),
    )?;
    snapshots(storage, to)
}

fn snapshots(storage: Option<&Storage>, to: &mut Families<'_>) -> Result<(), Error> {
    let newest = storage.and_then(|storage| storage.snapshots.newest());
    let measures = storage.map(|storage| storage.snapshots.measures());
    to.histogram(
        family("snapshot_write_duration", "Time to write a snapshot on this node.").seconds(),
        NANOSECONDS,
        measures.map(|measures| measures.times.read()),
    )?;
    to.counter(
        family("snapshot_written", "Total size of the snapshots written.").bytes(),
        measures.map(|measures| measures.written_bytes() as f64),
    )?;
    to.counter(
        family(
            "snapshots_installed",
            "Snapshots received from a leader that replaced this node's state.",
        ),
        measures.map(|measures| measures.installed() as f64),
    )?;
    to.gauge(
        family(
            "snapshot_index",
            "Index of the last log entry in the newest snapshot, or 0 if there is no snapshot.",
        ),
        storage.map(|_| newest.as_ref().map_or(0, |newest| newest.index()) as f64),
    )?;
    to.gauge(
        family("snapshot_size", "Size of the newest snapshot.").bytes(),
        newest.map(|newest| newest.bytes as f64),
    )
}

fn apply_batches(storage: Option<&Storage>, to: &mut Families<'_>) -> Result<(), Error> {
    to.histogram(
        family(
            "raft_apply_duration",
            "Time to apply one batch of log entries and notify watchers.",
        )
        .seconds(),
        NANOSECONDS,
        storage.map(|r| r.apply_measures.times.read()),
    )?;
    to.histogram(
        family(
            "raft_apply_batch_entries",
            "Log entries per applied batch. The sum is the total number of applied entries.",
        ),
        NO_CONVERSION,
        storage.map(|r| r.apply_measures.entries.read()),
    )
}

/// Writes two metrics: the hash of the replicated state, and the log index at which the hash was
/// computed. Nodes that report the same index must report the same hash.
fn state_hash(version: Option<&Version>, to: &mut Families<'_>) -> Result<(), Error> {
    let mark = version.and_then(|version| version.catalog.hash_marks().last());
    to.gauge(
        family("state_hash", "Lowest 52 bits of the state hash at the last applied index that is divisible by 1,024."),
        mark.map(|(_, hash)| (hash & HASH_BITS) as f64),
    )?;
    to.gauge(
        family("state_hash_index", "Last applied index that is divisible by 1,024. Nodes with the same value must have the same state hash."),
        mark.map(|(index, _)| index as f64),
    )
}

fn state(catalog: Option<&Catalog>, to: &mut Families<'_>) -> Result<(), Error> {
    let number = |of: fn(&Catalog) -> f64| catalog.map(of);
    let counts = catalog.map(Catalog::total_counts);
    to.gauges(
        family("instances", "Registered instances of all apps, by the state that clients see."),
        counts.into_iter().flat_map(by_state).map(|(s, count)| (vec![("state", s)], count as f64)),
    )?;
    let apps = catalog.into_iter().flat_map(Catalog::apps_with_metrics);
    let apps = apps.flat_map(|(name, _)| {
        let counts = catalog.map(|catalog| catalog.counts(name)).unwrap_or_default();
        by_state(counts)
            .map(|(s, count)| (vec![("app", name.as_str()), ("state", s)], count as f64))
    });
    to.gauges(
        family("app_instances", "Registered instances by app and state. Only exported for apps that have opted in (roster app put NAME --metrics)."),
        apps,
    )?;
    to.gauge(family("apps", "Registered apps."), number(|c| c.app_count() as f64))?;
    to.gauge(
        family("sessions", "Open sessions, including the private sessions of instances that were registered without one."),
        number(|c| c.session_count() as f64),
    )?;
    to.gauge(
        family(
            "suspect_sessions",
            "Sessions marked as suspect: they have expired, but their eviction is delayed, usually by self-preservation.",
        ),
        number(|c| c.suspect_count() as f64),
    )?;
    to.gauge(
        family(
            "overrides",
            "Instance ids that an operator has set to draining or maintenance, whether or not they are currently registered.",
        ),
        number(|c| c.override_count() as f64),
    )?;
    super::shards::write(catalog, to)
}

fn by_state(counts: Counts) -> [(&'static str, u64); State::ALL.len()] {
    State::ALL.map(|state| (state.as_str(), counts[state]))
}

fn heartbeats(running: Option<&RaftNode>, to: &mut Families<'_>) -> Result<(), Error> {
    let calls = running.map(|running| running.heartbeats.calls());
    to.counter(
        family(
            "heartbeat_requests",
            "Heartbeat requests that this node has received from clients.",
        ),
        calls.map(|calls| calls.all as f64),
    )?;
    to.counter(
        family(
            "heartbeat_requests_late",
            "Heartbeat requests to this node that took more than half a second or were rejected.",
        ),
        calls.map(|calls| calls.late as f64),
    )?;
    to.counter(
        family(
            "heartbeat_requests_rejected",
            "Heartbeat requests to this node that were rejected.",
        ),
        calls.map(|calls| calls.rejected as f64),
    )?;
    to.counter(
        family(
            "heartbeats",
            "On the leader: heartbeats processed by this node, including those forwarded by other nodes.",
        ),
        running.map(|r| r.leases.heartbeats_total() as f64),
    )?;
    to.gauge(
        family(
            "shared_ids",
            "On the leader: instance ids for which several processes send heartbeats.",
        ),
        running.map(|r| r.leases.shared_ids.count(r.leases.clock.now()) as f64),
    )?;
    to.gauge(
        family(
            "too_many_heartbeats",
            "On the leader: 1 while the heartbeat rate exceeds --max-heartbeats-per-second, else 0.",
        ),
        running.map(|r| f64::from(r.status.heartbeat_alarm.alarm().is_some())),
    )
}

fn expiry(
    running: Option<&RaftNode>,
    version: Option<&Version>,
    to: &mut Families<'_>,
) -> Result<(), Error> {
    to.histogram(
        family("eviction_delay", "On the leader: time from a session's deadline until its eviction was applied. Self-preservation delays evictions by minutes.").seconds(),
        MILLISECONDS,
        running.map(|r| r.leases.eviction_delays.read()),
    )?;
    to.gauge(
        family(
            "evictions_suspended",
            "On the leader: expired sessions that are waiting to be evicted, for example because of self-preservation.",
        ),
        running.map(|r| r.leases.suspended_evictions() as f64),
    )?;
    let mut preserved_scopes = BTreeMap::from([("all", 0.0), ("app", 0.0), ("node", 0.0)]);
    for (scope, _) in version.into_iter().flat_map(|version| version.catalog.preserved_scopes()) {
        *preserved_scopes.entry(scope.kind_name()).or_default() += 1.0;
    }
    to.gauges(
        family(
            "self_preservation_active",
            "Number of scopes in which self-preservation is active, by kind of scope: app, node, or all (the whole registry).",
        ),
        preserved_scopes
            .into_iter()
            .filter(|_| version.is_some())
            .map(|(s, n)| (vec![("scope", s)], n)),
    )?;
    to.counter(
        family(
            "lease_clock_paused",
            "On the leader: time added to all session deadlines because this process was paused or \
             delayed.",
        )
        .seconds(),
        running.map(|r| r.leases.clock.paused_ms() as f64 / MILLISECONDS),
    )
}

fn forwarded(running: Option<&RaftNode>, to: &mut Families<'_>) -> Result<(), Error> {
    let counts = running.map(|r| {
        let Forwarded { writes, reads, heartbeats } = r.forward.forwarded();
        [("writes", writes), ("reads", reads), ("heartbeats", heartbeats)]
            .map(|(label, calls)| (label, calls.counts()))
    });
    to.counters(
        family(
            "forwarded_requests",
            "Requests that this node has forwarded to the leader. Each one carries a batch of client requests.",
        ),
        counts.iter().flatten().map(|(label, (made, _))| (vec![("purpose", *label)], *made as f64)),
    )?;
    to.counters(
        family(
            "forwarded_requests_failed",
            "Requests that this node forwarded to the leader and that received no response.",
        ),
        counts
            .iter()
            .flatten()
            .map(|(label, (_, failed))| (vec![("purpose", *label)], *failed as f64)),
    )
}

fn watches(
    running: Option<&RaftNode>,
    history_enabled: bool,
    to: &mut Families<'_>,
) -> Result<(), Error> {
    let load = running.map(|running| running.watches.load());
    to.gauge(
        family("watchers", "Open watches and long polls on this node."),
        load.map(|load| load.watchers as f64),
    )?;
    to.gauge(
        family(
            "watchers_max",
            "Maximum number of open watches and long polls on this node (--max-watchers).",
        ),
        load.map(|load| load.watchers_max as f64),
    )?;
    to.counter(
        family("watch_changes", "Changes sent to watchers, counted once per watcher."),
        load.map(|load| load.changes as f64),
    )?;
    to.counter(
        family("watch_queue_overflows", "Number of times that a slow watcher's queue overflowed, forcing it to catch up from the watch cache."),
        load.map(|load| load.overflows as f64),
    )?;
    let closed = load.into_iter().flat_map(|load| {
        [("lagging", load.lagging), ("compacted", load.compacted)]
            .map(|(reason, count)| (vec![("reason", reason)], count as f64))
    });
    to.counters(
        family(
            "watchers_closed",
            "Watchers closed by this node, by reason: lagging (read nothing for ten seconds) or \
             compacted (the next changes were no longer retained).",
        ),
        closed,
    )?;
    to.gauge(
        family("watch_cache_changes", "Changes in the watch cache."),
        load.map(|load| load.cache_changes as f64),
    )?;
    to.gauge(
        family("watch_cache", "Estimated memory usage of the watch cache.").bytes(),
        load.map(|load| load.cache_bytes as f64),
    )?;
    let history = running.map(|running| running.watches.history_now());
    to.gauge(
        family("history_open", "1 if this node has a working event history, else 0."),
        history.as_ref().map(|history| flag(history.is_some())),
    )?;
    to.gauge(
        family(
            "history_enabled",
            "1 if this node is configured to store an event history (--history-mib is not 0), else 0.",
        ),
        running.map(|_| flag(history_enabled)),
    )?;
    let history = history.flatten();
    to.gauge(
        family("history_revision", "Latest revision stored in the on-disk event history."),
        history.as_ref().and_then(|history| history.newest()).map(|newest| newest.0 as f64),
    )?;
    to.gauge(
        family("history", "Total size of the changes in the event history.").bytes(),
        history.as_ref().map(|history| history.retained_bytes() as f64),
    )?;
    to.gauge(
        family("history_disk", "Size of the event history's files on disk.").bytes(),
        history.and_then(|history| history.bytes_on_disk().ok()).map(|bytes| bytes as f64),
    )
}
