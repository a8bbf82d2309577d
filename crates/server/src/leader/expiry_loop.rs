//! The leader's expiry loop. It creates the table of session leases when this node becomes the
//! leader, and evicts expired sessions. While there are no writes, it also proposes `Tick`
//! commands, so that the timers of the replicated state still fire.

use std::sync::Arc;
use std::time::Duration;

use roster_api::registry::SelfPreservationSettings;
use roster_probes::{may_stall, observe, sometimes};
use roster_registry::command::Command;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use super::Leader;
use super::evictor::Evictor;
use crate::leases::{LeaseTable, SLOT_MS};
use crate::observed::Observed;

/// Maximum number of milliseconds that the loop sleeps while nothing is due.
const PAUSE_MAX_MS: u64 = 200;

/// When a session's deadline is less than this many milliseconds away, the expiry loop stops taking
/// long sleeps and runs every [`SLOT_MS`].
///
/// The loop detects a stall of this node by noticing that it woke up late. It therefore misses a
/// stall that begins and ends within one long sleep. Such a stall still delays heartbeats, so a
/// live session could expire if its deadline is close.
const AWAKE_BEFORE_MS: u64 = 100;

/// Delay between a newly elected leader's attempts to confirm its leadership with a majority.
const OPENING_RETRY: Duration = Duration::from_millis(10);

/// Runs the expiry loop whenever this node leads, until the node stops.
pub async fn run(leader: Arc<Leader>, settings: SelfPreservationSettings) {
    leader.raft.in_each_term(|term| lead(&leader, term, settings)).await;
}

async fn lead(leader: &Arc<Leader>, term: u64, settings: SelfPreservationSettings) {
    sometimes!("a node won an election");
    if first_read_index_applied(leader, term).await {
        may_stall!("a new leader stalled before it opened its leases");
        maintain_leases(leader, term, settings).await;
        leader.leases.close();
    }
}

/// Opens the lease table, and evicts expired sessions for as long as this node is the leader in
/// `term`. The caller must first wait for [`first_read_index_applied`].
async fn maintain_leases(leader: &Arc<Leader>, term: u64, settings: SelfPreservationSettings) {
    let leases = &leader.leases;
    let mut clock = leases.clock.ticks();
    let lease_ms = leader.lease.as_millis() as u64;
    let still_leads = || leader.raft.leading_term() == Some(term);
    observe!(Observed::OpensLeases { term });
    let Some(table) = leases.open(term, &leader.published, lease_ms, still_leads).await else {
        return;
    };
    let applied = leader.applied();
    tracing::info!(
        term,
        revision = applied,
        sessions = table.len(),
        "this node is now the leader and accepts heartbeats"
    );
    let mut evictor = Evictor::resume(leader, &table, settings, leases.clock.now()).await;
    let mut ticks = interval(Duration::from_millis(SLOT_MS));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut changes = leader.changes();
    while still_leads() {
        ticks.tick().await;
        // Session TTLs run on `clock`, which pauses unless this loop ticks it. So time in which the
        // leadership cannot be confirmed does not count towards TTLs (rule 5 in `leases`), nor does
        // time in which heartbeats wait for a large write.
        let confirm_start = Instant::now();
        let Ok(confirmed) = leader.confirm_for_heartbeats().await else { continue };
        if confirmed.term != term {
            return;
        }
        let confirmed_in = confirm_start.elapsed();
        if leader.wait_applied(confirmed.revision).await.is_err() {
            continue;
        }
        sometimes!(!leader.may_propose(), "TTLs paused for full disks");
        sometimes!(
            leader.timing.is_any_node_stalled(),
            "TTLs paused for a node that did not serve heartbeats"
        );
        // While full disks block writes, pause the session TTLs by not ticking `clock`. Nodes with
        // a full disk report that they are not ready, so clients may find no node for their
        // heartbeats. The same goes for heartbeats that wait at a node with stalled client threads,
        // or that cannot reach this leader.
        if !leader.may_propose() || leader.timing.is_any_node_stalled() || leader.is_impaired() {
            continue;
        }
        may_stall!("the expiry loop stalled after the leadership was confirmed");
        evictor.run_once(&mut clock).await;
        propose_tick(leader, term).await;
        let pause_ms = pause_ms(leader, &table, clock.tick()).filter(|_| evictor.is_idle());
        // Tell `clock` when to expect its next tick, because it treats a late tick as a stall of
        // this node. Before that tick, the loop sleeps and confirms the leadership. Confirming
        // takes one or two round trips, so allow twice as long as it took this time.
        let confirmation_ms = (confirmed_in * 2).min(leader.lease).as_millis() as u64;
        clock.tick_before_pause(pause_ms.unwrap_or(SLOT_MS) + confirmation_ms);
        if let Some(pause_ms) = pause_ms {
            drop(timeout(Duration::from_millis(pause_ms), changes.next()).await);
        }
    }
}

/// Returns how many milliseconds the expiry loop can sleep, or `None` if a session deadline or a
/// state machine timer is due soon. The loop wakes up early if the replicated state changes.
fn pause_ms(leader: &Leader, table: &LeaseTable, now: u64) -> Option<u64> {
    let until_lease = table.next_due().map(|due| due.saturating_sub(now + AWAKE_BEFORE_MS));
    let next_due_ms = leader.published.load().catalog.next_due_ms();
    let cluster_ms = leader.stamp()?.cluster_ms;
    let until_due = next_due_ms.map(|due| due.saturating_sub(cluster_ms));
    let pause_ms = [until_lease, until_due].into_iter().flatten().fold(PAUSE_MAX_MS, u64::min);
    (pause_ms > SLOT_MS).then_some(pause_ms)
}

/// Gets a Raft read index in `term` and waits until it is applied, so that the state contains all
/// writes that earlier leaders committed. Returns false if this node stops being the leader first.
async fn first_read_index_applied(leader: &Leader, term: u64) -> bool {
    while leader.raft.leading_term() == Some(term) {
        if let Ok(linearizer) = leader.first_read_index().await
            && linearizer.read_log_id().committed_leader_id().term == term
            && linearizer.await_ready(&leader.raft).await.is_ok()
        {
            return true;
        }
        sleep(OPENING_RETRY).await;
    }
    false
}

/// Proposes a `Tick` command if a state machine timer is due. These timers use cluster time, which
/// advances only when a log entry is applied. In a cluster without writes, they would never fire
/// without a `Tick`.
async fn propose_tick(leader: &Leader, term: u64) {
    let Some(stamp) = leader.stamp() else { return };
    let next_due_ms = leader.published.load().catalog.next_due_ms();
    if next_due_ms.is_some_and(|due| due <= stamp.cluster_ms) {
        leader.submit_and_wait(term, &Command::Tick).await;
    }
}
