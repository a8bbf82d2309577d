//! Detects instance ids that several processes use at the same time, for example on machines behind
//! a NAT that all report the same address. Only heartbeats that identify their sender are checked.
//!
//! This module does not read the time itself. Callers pass it in, in milliseconds of the leader's
//! monotonic clock (see [`super::clock`]). The one exception is the timestamp that records when
//! several processes began to use an id, which is a wall-clock time.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use roster_api::registry::Sender;
use roster_probes::limit;
use roster_registry::names::InstanceKey;

/// Maximum number of processes that are tracked and reported for one instance id.
const PROCESSES_MAX: usize = 16;

/// Maximum number of tracked instance ids. When the limit is reached, the id with the oldest last
/// heartbeat is dropped.
const IDS_MAX: usize = 1_000;

/// Maximum number of ids that [`SharedIds::describe`] lists when it reports instance ids used by
/// several processes. Any further ids are only counted.
const DESCRIBED_MAX: usize = 20;

/// Instance ids that several processes might be using, because a heartbeat for them came from a
/// process other than the registered one.
#[derive(Debug, Default)]
pub struct SharedIds(Mutex<BTreeMap<InstanceKey, Users>>);

/// Tracks the processes that send heartbeats with the same instance id. A process is removed if it
/// sends no heartbeat for a full TTL.
#[derive(Debug)]
struct Users {
    processes: Vec<Process>,
    ttl_ms: u64,
    /// The time since which several processes have been using the instance id concurrently, in
    /// milliseconds since the Unix epoch. It is `None` if the processes have only used the id one
    /// after another, as happens with restarts.
    shared_since: Option<u64>,
}

#[derive(Debug)]
struct Process {
    sender: Sender,
    /// The times of the process's first and last heartbeat, in monotonic milliseconds.
    first: u64,
    last: u64,
}

impl SharedIds {
    /// Records a heartbeat from `sender`, and returns whether several processes use the instance
    /// id.
    ///
    /// Processes share an id if their heartbeats interleave (A, B, A). A process that merely
    /// succeeds another, as after a restart, does not count.
    ///
    /// `wall_ms` returns the wall-clock time.
    pub fn heard(
        &self,
        key: &InstanceKey,
        sender: &Sender,
        ttl_ms: u64,
        now: u64,
        wall_ms: impl FnOnce() -> u64,
    ) -> bool {
        let mut ids = self.0.lock();
        let Some(users) = ids.get_mut(key) else {
            if let Some(process) = sender.registered.clone() {
                evict_oldest_if_full(&mut ids);
                // The registered process may still be running. Track it too, so that its next
                // heartbeat reveals that the id is shared.
                let earlier = Sender { process, address: "".into(), registered: None };
                let earlier = Process { sender: earlier, first: 0, last: now };
                let processes = vec![earlier, Process::new(sender, now)];
                ids.insert(key.clone(), Users { processes, ttl_ms, shared_since: None });
            }
            return false;
        };
        users.heard(sender, ttl_ms, now, wall_ms);
        if sender.registered.is_none() && users.processes.len() == 1 {
            ids.remove(key);
            return false;
        }
        users.shared_since.is_some()
    }

    /// Returns the number of instance ids that several processes use.
    pub fn count(&self, now: u64) -> usize {
        let mut ids = self.0.lock();
        forget_silent(&mut ids, now);
        ids.values().filter(|users| users.shared_since.is_some()).count()
    }

    /// Returns a human-readable description of each instance id that is shared by several
    /// processes, together with the wall-clock time at which the sharing began. After the first 20
    /// ids, a final entry gives the number of remaining ids.
    pub fn describe(&self, now: u64) -> Vec<(u64, String)> {
        let mut ids = self.0.lock();
        forget_silent(&mut ids, now);
        let shared = |(key, users): (&InstanceKey, &Users)| {
            users.shared_since.map(|since_ms| (since_ms, users.describe(key)))
        };
        let mut described: Vec<_> = ids.iter().filter_map(shared).take(DESCRIBED_MAX).collect();
        let others = ids.values().filter_map(|users| users.shared_since).skip(DESCRIBED_MAX);
        if let Some(since_ms) = others.clone().min() {
            described.push((
                since_ms,
                format!("{} more ids are shared by several processes", others.count()),
            ));
        }
        described
    }

    /// Forgets all ids. Called when this node stops being the leader.
    pub fn clear(&self) {
        self.0.lock().clear();
    }
}

fn forget_silent(ids: &mut BTreeMap<InstanceKey, Users>, now: u64) {
    ids.retain(|_, users| {
        users.processes.iter().any(|process| process.is_heard(users.ttl_ms, now))
    });
}

fn evict_oldest_if_full(ids: &mut BTreeMap<InstanceKey, Users>) {
    let last = |users: &Users| users.processes.iter().map(|process| process.last).max();
    if ids.len() >= limit!(IDS_MAX)
        && let Some((key, _)) = ids.iter().min_by_key(|(_, users)| last(users))
    {
        ids.remove(&key.clone());
    }
}

impl Process {
    fn new(sender: &Sender, now: u64) -> Self {
        Self { sender: sender.clone(), first: now, last: now }
    }

    fn is_heard(&self, ttl_ms: u64, now: u64) -> bool {
        now.saturating_sub(self.last) < ttl_ms
    }
}

impl Users {
    fn heard(&mut self, sender: &Sender, ttl_ms: u64, now: u64, wall_ms: impl FnOnce() -> u64) {
        self.ttl_ms = ttl_ms;
        self.processes.retain(|process| process.is_heard(ttl_ms, now));
        let is_sender = |process: &&mut Process| process.sender.process == sender.process;
        let first = match self.processes.iter_mut().find(is_sender) {
            Some(process) => {
                process.last = now;
                process.sender.address = sender.address.clone();
                process.first
            }
            None => {
                if self.processes.len() < PROCESSES_MAX {
                    self.processes.push(Process::new(sender, now));
                }
                now
            }
        };
        let others = self.processes.iter().filter(|other| other.sender.process != sender.process);
        let mut others = others.peekable();
        if others.peek().is_none() {
            self.shared_since = None;
        } else if others.any(|other| other.last > first) {
            self.shared_since.get_or_insert_with(wall_ms);
        }
    }

    fn describe(&self, key: &InstanceKey) -> String {
        let named = |Process { sender, .. }: &Process| match sender.address.as_str() {
            "" => sender.process.to_string(),
            address => format!("{} from {address}", sender.process),
        };
        let processes: Vec<_> = self.processes.iter().map(named).collect();
        format!(
            "{} processes send heartbeats as instance {:?} of app {:?}: {}. Only one of them is \
             registered. Give each process its own address",
            processes.len(),
            key.id.as_str(),
            key.app.as_str(),
            processes.join(", "),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL_MS: u64 = 60_000;

    fn key() -> InstanceKey {
        let id = "172.17.0.2:8719".parse().expect("an id");
        InstanceKey::new("pay".parse().expect("a name"), id)
    }

    /// Sends a heartbeat, and returns whether the id counts as shared.
    fn heartbeat(ids: &SharedIds, host: &str, recorded: &str, now: u64) -> bool {
        let registered = (recorded != host).then(|| recorded.into());
        let sender =
            Sender { process: host.into(), address: format!("10.0.0.{host}").into(), registered };
        ids.heard(&key(), &sender, TTL_MS, now, || 5_000_000 + now)
    }

    #[test]
    fn hosts_that_alternate_share_an_id_until_all_but_one_are_silent() {
        let ids = SharedIds::default();
        assert!(!heartbeat(&ids, "1", "1", 0));
        assert!(!heartbeat(&ids, "2", "1", 1_000), "it may be a successor");
        assert!(heartbeat(&ids, "1", "2", 10_000), "the first one lives");
        assert!(heartbeat(&ids, "3", "2", 11_000), "it must not take the record");
        assert!(heartbeat(&ids, "2", "2", 12_000));
        let described = ids.describe(20_000);
        let [(since_ms, message)] = described.as_slice() else { panic!("{described:?}") };
        assert_eq!(*since_ms, 5_010_000);
        assert!(message.starts_with("3 processes"), "{message}");
        for host in ["1 from 10.0.0.1", "2 from 10.0.0.2", "3 from 10.0.0.3", "172.17.0.2:8719"] {
            assert!(message.contains(host), "{host}: {message}");
        }
        // Only process 3 still sends heartbeats. The id stops counting as shared, which allows
        // process 3 to replace the registered process.
        assert!(!heartbeat(&ids, "3", "2", 90_000));
        assert_eq!(ids.count(90_000), 0);
        assert!(!heartbeat(&ids, "3", "3", 100_000));
        assert!(ids.0.lock().is_empty());
    }

    #[test]
    fn hosts_that_replace_each_other_do_not_share_an_id() {
        let ids = SharedIds::default();
        let mut recorded = "0".to_owned();
        for (now, host) in (1..).map(|step| step * 10_000).zip(["1", "2", "2", "3", "4", "4"]) {
            assert!(!heartbeat(&ids, host, &recorded, now), "{host} at {now}");
            recorded = host.into();
        }
        assert_eq!(ids.count(60_000), 0);
    }

    #[test]
    fn a_flood_of_ids_pushes_out_only_those_that_are_silent() {
        let ids = SharedIds::default();
        let stranger =
            Sender { process: "other".into(), address: "".into(), registered: Some("1".into()) };
        for now in 0..2 * IDS_MAX as u64 {
            let is_shared = heartbeat(&ids, ["1", "2"][now as usize % 2], "1", now);
            assert_eq!(is_shared, now >= 2, "at {now}");
            let key = InstanceKey { id: now.to_string().parse().expect("an id"), ..key() };
            ids.heard(&key, &stranger, TTL_MS, now, || 0);
        }
        assert_eq!(ids.0.lock().len(), IDS_MAX);
    }

    #[test]
    fn ids_without_heartbeats_are_forgotten() {
        let ids = SharedIds::default();
        for (now, host) in (0..).zip(["1", "2", "1", "2"]) {
            heartbeat(&ids, host, "1", now);
        }
        assert_eq!((ids.count(TTL_MS), ids.count(TTL_MS + 3)), (1, 0));
        assert!(ids.describe(TTL_MS + 3).is_empty() && ids.0.lock().is_empty());
    }
}
