//! The marks that `fuzz --require-marks` allows a run to miss.
//!
//! A mark is a `sometimes!` or `may_stall!` call site. CI runs only 16 seeds, which is too few to
//! reach every mark reliably. A mark belongs here if fewer than about 30 % of all seeds reach it.
//! `cargo xtask fuzz 0..1000 --marks` prints the counts.

/// A group of `sometimes!` or `may_stall!` call sites that the fuzzer rarely reaches, all for the
/// same reason.
pub struct RareMarks {
    /// Explains why only a few fuzzer seeds reach the call sites in this group.
    pub reason: &'static str,
    /// The labels of the `sometimes!` and `may_stall!` calls in this group, exactly as they appear
    /// in the source.
    pub labels: &'static [&'static str],
}

/// The coverage probes (`sometimes!` and `may_stall!` calls) that a fuzzer run does not have to
/// reach, even with `--require-marks`.
pub const RARE_MARKS: &[RareMarks] = &[
    // Marks that are almost never reached: by at most about 2 % of the seeds, and most by none.
    RareMarks {
        reason: "the API splits such a batch before it is proposed",
        labels: &["a batch tried to remove an instance that it had registered"],
    },
    RareMarks {
        reason: "a node must lose and regain the leadership while one task is stalled",
        labels: &[
            "an eviction was applied in another term",
            "a decision of the leader outlived its term",
        ],
    },
    RareMarks {
        reason: "the leader must be deposed between proposing an eviction and committing it",
        labels: &["the outcome of an eviction was unknown"],
    },
    RareMarks {
        reason: "a new leader creates all leases in one step, unless that limit is reduced and \
                 the task stalls",
        labels: &["a session ended while a new leader filled its leases"],
    },
    RareMarks {
        reason: "the leader never proposes this; the state machine only guards against it",
        labels: &["a rebalance came in the grace period"],
    },
    RareMarks {
        reason: "the removal must overtake the first snapshot; a scenario in members.rs covers it",
        labels: &["a node was removed before it had the state"],
    },
    RareMarks {
        reason: "few seeds damage a disk, and the leader must be lost at the same time",
        labels: &["a node with a damaged disk found no leader"],
    },
    RareMarks {
        reason: "a run never has two clusters whose nodes contact each other",
        labels: &["a node of another cluster called"],
    },
    RareMarks {
        reason: "two leaders must send a snapshot to the same node in quick succession",
        labels: &["a snapshot came during another one"],
    },
    RareMarks {
        reason: "the fuzzer resets all clock offsets before it restores a cluster",
        labels: &["a backup was ahead of all clocks"],
    },
    RareMarks {
        reason: "all nodes in --cluster must have empty disks while a node that joined them runs",
        labels: &["a node that was called as a member created no cluster"],
    },
    // Marks that are reached regularly, but by fewer than 30 % of the seeds.
    RareMarks {
        reason: "few seeds restore a backup, and most of these also need a particular job",
        labels: &[
            "an agent found its restored session",
            "a restored instance registered again",
            "a lock was rejected in the grace period",
            "a waiter had to wait for the end of the grace period",
            "a backup had a request for a lock",
            "a backup had a held key",
            "a key was not acquired in the grace period",
            "a grace period ended",
            "a lease in a backup lengthened the grace period",
        ],
    },
    RareMarks {
        reason: "a particular limit or cache must be small, and a job must exceed it",
        labels: &[
            "a session was full",
            "the queue of a lock was full",
            "the cache of idempotency keys was full",
            "the queue for the leader was full",
            "evictions waited until all expired sessions were known",
            "evictions were split into several entries",
            "a crowd of watchers was woken later",
            "a node had too many watchers",
            "a read of the history ended within a block",
            "old blocks left the history",
            "the tombstones of keys were dropped",
        ],
    },
    RareMarks {
        reason: "a reader of changes must fall far behind",
        labels: &[
            "a waiter for a lock missed changes, and read the state",
            "a reader waited for the history on disk",
            "a watcher was closed as lagging",
        ],
    },
    RareMarks {
        reason: "a token must be revoked or lose its grants while it is in use",
        labels: &[
            "a watch ended with its token's grant",
            "a token was revoked while its write was in flight",
            "a session ended with its token",
        ],
    },
    RareMarks {
        reason: "particular requests for the same object must overlap",
        labels: &[
            "a write of Eureka was overtaken, and decided again",
            "an instance inherited the drain of its host",
            "a wait for a lock ended just after the lock was granted",
            "a waiter left a queue by retrying without waiting",
            "shared waiters got a lock together",
        ],
    },
    RareMarks {
        reason: "a request must arrive just as the leader creates or expires the session's lease",
        labels: &[
            "a registration cancelled an eviction",
            "a heartbeat came before its session had a lease",
            "a session was renewed between its choice and its eviction",
        ],
    },
    RareMarks {
        reason: "a fault must coincide with a proposal, an election or a leadership transfer",
        labels: &[
            "an eviction was not appended, and its session could be renewed again",
            "a transfer of the leadership failed",
            "a write was in the log of a leader that lost its term",
            "a node learned the term of a candidate with a shorter log",
        ],
    },
    RareMarks {
        reason: "particular disks must be full, and a fault fills only one random disk",
        labels: &[
            "TTLs paused for full disks",
            "the disks of a majority became full during a write",
            "the leader rejected a write because disks were full",
        ],
    },
    RareMarks {
        reason: "few seeds damage, roll back or replace a disk",
        labels: &[
            "a leader verified an unverified log",
            "the logs of all voters verified an unverified log",
            "a node set its damaged disk aside",
            "a node learned that it had lost acknowledged entries",
            "a node that had lost entries withheld its vote",
            "a node rejected a call for its earlier disk",
        ],
    },
    RareMarks {
        reason: "a membership change must coincide with a fault or a particular request",
        labels: &[
            "a removed node called a member",
            "a node without the state rejected a stale read",
            "a new node waited until its membership was committed",
            "a standby replaced a lost voter",
            "a change of the members met an incomplete one",
            "an operator's request waited for a change of the members",
        ],
    },
    RareMarks {
        reason: "this code runs seldom, and a stall must be active at that moment",
        labels: &[
            "a new leader stalled before it opened its leases",
            "a new leader stalled with a part of its leases",
            "a node stalled after Raft had stopped",
            "loading a received snapshot stalled",
        ],
    },
];

/// Returns why the fuzzer rarely reaches the `sometimes!` or `may_stall!` call with this label.
/// Returns `None` if the label is not listed in [`RARE_MARKS`].
pub fn reason(label: &str) -> Option<&'static str> {
    RARE_MARKS.iter().find(|group| group.labels.contains(&label)).map(|group| group.reason)
}

/// Returns the labels of the `sometimes!` and `may_stall!` call sites that are rarely reached.
/// `fuzz --require-marks` does not fail if they are never reached.
pub fn labels() -> impl Iterator<Item = &'static str> {
    RARE_MARKS.iter().flat_map(|group| group.labels).copied()
}
