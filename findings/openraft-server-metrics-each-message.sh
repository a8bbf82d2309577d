#!/usr/bin/env bash
# openraft: a follower's server metrics change with each message from its leader.
#
# Expected: `Raft::server_metrics` wakes its subscribers when the vote, the role, the leader or the members
# change. The FAQ recommends it for observing the server's state without being woken by data changes.
# Happens: since 0.10.1 these metrics include the time of the last contact with the leader. So each heartbeat
# and each entry wakes all subscribers, although nothing else has changed.
#
# Seen with openraft 0.10.2 on 2027-01-01:
#   20 heartbeats of the same leader: 20 changes, 0 of them in another field than last_leader_contact
set -euo pipefail

directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"

cargo init --quiet --vcs none --name finding
cargo add --quiet openraft@=0.10.2 --no-default-features --features tokio-rt,type-alias
cargo add --quiet tokio@1 --features macros,rt,time
cargo add --quiet futures-core@0.3
cat > src/main.rs <<'RUST'
#![allow(unused_variables)]
use std::io::Result;
use std::{fmt::Debug, ops::RangeBounds, time::Duration};

use openraft::async_runtime::WatchReceiver;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::*;
use openraft::storage::*;
use openraft::{BasicNode, Config, Raft, Vote, alias::*};

openraft::declare_raft_types!(pub C: D = u64, R = u64);

/// The log, the state and the network of a follower that gets no entries and calls nobody.
#[derive(Clone)]
struct Empty;

impl RaftLogReader<C> for Empty {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + Send>(&mut self, range: R) -> Result<Vec<EntryOf<C>>> { Ok(vec![]) }
    async fn read_vote(&mut self) -> Result<Option<VoteOf<C>>> { Ok(None) }
}

impl RaftLogStorage<C> for Empty {
    type LogReader = Self;
    async fn get_log_state(&mut self) -> Result<LogState<C>> { Ok(LogState { last_purged_log_id: None, last_log_id: None }) }
    async fn get_log_reader(&mut self) -> Self { Self }
    async fn save_vote(&mut self, vote: &VoteOf<C>) -> Result<()> { Ok(()) }
    async fn append<I: IntoIterator<Item = EntryOf<C>> + Send>(&mut self, entries: I, done: IOFlushed<C>) -> Result<()> { unreachable!() }
    async fn truncate_after(&mut self, last: Option<LogIdOf<C>>) -> Result<()> { unreachable!() }
    async fn purge(&mut self, upto: LogIdOf<C>) -> Result<()> { unreachable!() }
}

impl RaftSnapshotBuilder<C> for Empty {
    type SnapshotData = ();
    async fn build_snapshot(&mut self) -> Result<SnapshotOf<C, ()>> { unreachable!() }
}

impl RaftStateMachine<C> for Empty {
    type SnapshotData = ();
    type SnapshotBuilder = Self;
    async fn applied_state(&mut self) -> Result<(Option<LogIdOf<C>>, StoredMembershipOf<C>)> { Ok(Default::default()) }
    async fn apply<S: futures_core::Stream<Item = Result<EntryResponder<C>>> + Unpin + Send>(&mut self, entries: S) -> Result<()> { unreachable!() }
    async fn get_snapshot_builder(&mut self) -> Self { Self }
    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<C>, data: ()) -> Result<()> { unreachable!() }
    async fn get_current_snapshot(&mut self) -> Result<Option<SnapshotOf<C, ()>>> { Ok(None) }
}

impl RaftNetworkFactory<C> for Empty {
    type Network = Self;
    async fn new_client(&mut self, target: u64, node: &BasicNode) -> Self { Self }
}

impl RaftNetworkV2<C> for Empty {
    type SnapshotData = ();
    async fn append_entries(&mut self, call: AppendEntriesRequest<C>, option: RPCOption) -> std::result::Result<AppendResult<C>, RPCError<C>> { unreachable!() }
    async fn vote(&mut self, call: VoteRequest<C>, option: RPCOption) -> std::result::Result<VoteResponse<C>, RPCError<C>> { unreachable!() }
    async fn full_snapshot(&mut self, vote: VoteOf<C>, snapshot: SnapshotOf<C, ()>, cancel: impl Future<Output = ReplicationClosed> + Send + 'static, option: RPCOption) -> std::result::Result<SnapshotResponse<C>, StreamingError<C>> { unreachable!() }
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let raft = Raft::<C, _>::new(2, Config::default().into(), Empty, Empty, Empty).await.unwrap();
    let heartbeat = async || {
        let call = AppendEntriesRequest { vote: Vote::new_committed(1, 1), prev_log_id: None, entries: vec![], leader_commit: None };
        raft.append_entries(call).await.unwrap().unwrap();
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    heartbeat().await;
    let (mut metrics, mut changes, mut others) = (raft.server_metrics(), 0, 0);
    for _ in 0..20 {
        let mut before = metrics.borrow_and_update().clone();
        heartbeat().await;
        changes += tokio::time::timeout(Duration::ZERO, metrics.changed()).await.is_ok() as u32;
        let after = metrics.borrow_watched().clone();
        before.last_leader_contact = after.last_leader_contact;
        others += (before != after) as u32;
    }
    println!("20 heartbeats of the same leader: {changes} changes, {others} of them in another field than last_leader_contact");
    if (changes, others) != (20, 0) {
        eprintln!("The behaviour has changed.");
        std::process::exit(1);
    }
}
RUST
cargo run --quiet
