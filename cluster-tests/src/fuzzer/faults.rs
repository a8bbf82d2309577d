//! The faults that the fuzzer injects into the network, the nodes and the clients.

use std::collections::BTreeSet;
use std::time::Duration;

use reqwest::Method;
use serde_json::json;
use simulator::network::{HeldRequest, Impaired, Impairment, hold_request, impair, reset};
use simulator::{Host, clocks, log, now};
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::{Fuzzer, any, any_ms, any_short_time, clients, one_in};
use crate::client::{Client, instance};

/// The active network faults and fault tasks of a round. Dropping this value ends them. Disk and
/// clock faults are reset separately.
#[derive(Default)]
pub struct Faults {
    impaired: Vec<Impaired>,
    tasks: Vec<AbortOnDropHandle<()>>,
}

#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// Impairs the routes between a node and all other nodes. Its clients still reach it.
    Isolate(Impairment),
    /// Impairs the routes between a node and one other node.
    Link(Impairment),
    /// Splits all nodes and clients into two random halves, and impairs the routes between the
    /// halves.
    Split(Impairment),
    /// Rejects a node's outgoing connections to other nodes. Incoming connections still work.
    Firewall,
    Reset,
    /// Holds back client requests to a node, and delivers them after the clients have given up.
    HoldRequests,
    /// Transfers leadership back and forth between two nodes.
    Relay,
    Kill,
    Stop,
    Pause,
    PowerFailure,
    PowerFailureOfAll,
    /// Kills the leader, then cuts the power of another node right after that node has voted.
    PowerFailureDuringElection,
    SlowDisk(Duration),
    FullDisk,
    FailingDisk,
    RejectingLog,
    RejectingHistory,
    /// Stalls some tasks of one node, or of all nodes, at their next `may_stall!` point.
    Stall {
        span: Duration,
        is_everywhere: bool,
    },
    ClockJump {
        ms: i64,
    },
    KillClient,
    PauseClient,
}

/// The maximum duration of a task stall, in milliseconds.
pub const STALL_MS_MAX: u64 = 2_500;

/// The maximum baseline latency, in milliseconds, that the fuzzer adds to disk syncs and to packets
/// between nodes during a round of fault injection. Individual faults can add more.
const LAG_MS_MAX: u64 = 15;

pub type DrawFault = fn() -> Fault;

pub const KINDS: &[DrawFault] = &[
    || Fault::Isolate(Impairment::Cut),
    || Fault::Isolate(any_impairment()),
    || Fault::Isolate(any_impairment()),
    || Fault::Link(any_impairment()),
    || Fault::Link(any_impairment()),
    || Fault::Split(any_impairment()),
    || Fault::Split(any_impairment()),
    || Fault::Isolate(any_gray_impairment()),
    || Fault::Link(any_gray_impairment()),
    || Fault::Firewall,
    || Fault::Reset,
    || Fault::HoldRequests,
    || Fault::HoldRequests,
    || Fault::Relay,
    || Fault::Relay,
    || Fault::Kill,
    || Fault::Stop,
    || Fault::Pause,
    || Fault::Pause,
    || Fault::PowerFailure,
    || Fault::PowerFailureOfAll,
    || Fault::PowerFailureDuringElection,
    || Fault::SlowDisk(any_ms(5..=any([50, 1_000]))),
    || Fault::FullDisk,
    || Fault::FailingDisk,
    || any([Fault::RejectingLog, Fault::RejectingHistory]),
    any_stall,
    any_stall,
    any_stall,
    || Fault::ClockJump { ms: any([-1, 1]) * any([3_000, 3_600_000, 86_400_000]) },
    || Fault::KillClient,
    || Fault::PauseClient,
];

fn any_impairment() -> Impairment {
    any([
        Impairment::Cut,
        Impairment::Cut,
        Impairment::Rejection,
        Impairment::Rejection,
        Impairment::Loss(any([0.01, 0.1, 0.4])),
        Impairment::Delay(any_ms(5..=400)),
        Impairment::Jitter(any_ms(5..=1_000)),
    ])
}

/// Returns an impairment that lets some traffic through. Use it only between nodes: the size of a
/// response to a client can differ between two runs of a seed.
fn any_gray_impairment() -> Impairment {
    any([
        Impairment::Filter,
        Impairment::Mtu(any([600, 1_450])),
        Impairment::Bandwidth(any([5, 50])),
    ])
}

fn any_stall() -> Fault {
    Fault::Stall { span: any_ms(5..=any([100, STALL_MS_MAX])), is_everywhere: fastrand::bool() }
}

impl Fuzzer {
    fn faults(&mut self) -> &mut Faults {
        self.faults.as_mut().expect("a round has begun")
    }

    /// Slows the nodes down slightly until the round's faults end, so that more operations are in
    /// flight at any moment.
    pub(super) fn slow_down(&mut self, round: usize) {
        if self.probe.has(&format!("hiccups{round}")) && !one_in(4) {
            self.probe.begin_hiccups(Duration::from_millis(any([30, 300])));
        }
        if self.probe.has(&format!("lag{round}")) && !one_in(3) {
            let lag = Duration::from_millis(any([5, LAG_MS_MAX]));
            let nodes = BTreeSet::from_iter(self.members.keys().copied());
            nodes
                .iter()
                .for_each(|id| self.cluster.disk(*id).slow_down(lag.mul_f64(fastrand::f64())));
            let is_between = move |from, to| nodes.contains(&from) && nodes.contains(&to);
            self.faults().impaired.push(impair(Impairment::Jitter(lag), is_between));
        }
    }

    /// Injects a random fault into a random node. Three kinds of node are more likely to be chosen:
    /// the leader, the target of the current operator action (`operated`), and nodes that have just
    /// reached a rare state. The fault is often timed to come just before or after a burst of
    /// requests.
    pub(super) async fn begin_fault(&mut self, operated: Option<u64>) {
        let mut fault = fastrand::choice(&self.kinds_of_faults).expect("a kind")();
        let operated = operated.filter(|_| fastrand::bool());
        let mut node = operated.unwrap_or_else(|| self.favourite_member());
        if operated.is_some() || one_in(3) {
            if let Some(rare) = self.wait_for_rare_state(operated).await {
                node = rare;
                fault = any([fault, fault, any([Fault::Kill, Fault::PowerFailure])]);
            }
        } else if !one_in(3) {
            self.clients.surge();
            sleep(any_ms(0..=any([10, 3 * LAG_MS_MAX]))).await;
        }
        self.inflict(fault, node).await;
        if one_in(3) {
            self.clients.surge();
        }
    }

    /// Permanently breaks as many nodes as the cluster can tolerate.
    pub(super) async fn break_minority(&mut self) {
        for _ in 0..self.setup.voters / 2 {
            self.survey().await;
            let cut = Fault::Isolate(Impairment::Cut);
            let slow = Fault::SlowDisk(any_ms(500..=5_000));
            let fault = any([
                cut,
                cut,
                slow,
                Fault::Firewall,
                Fault::Firewall,
                Fault::Kill,
                Fault::Pause,
                Fault::PowerFailure,
                Fault::FullDisk,
            ]);
            let node = self.favourite_member();
            self.faults = Some(Faults::default());
            self.inflict(fault, node).await;
            log(format!("node {node} stays broken"));
            self.members.remove(&node);
            self.broken.extend(self.faults.take().map(|faults| (node, faults)));
        }
    }

    async fn inflict(&mut self, fault: Fault, node: u64) {
        log(format!("fault at node {node}: {fault:?}"));
        let nodes: BTreeSet<Host> = self.members.keys().copied().collect();
        let others = &nodes - &[node].into();
        let other = *fastrand::choice(&others).expect("a second node");
        let all = &nodes | &clients::HOSTS.into();
        match fault {
            Fault::Isolate(impairment) => self.impair(impairment, [node].into(), others),
            Fault::Link(impairment) => self.impair(impairment, [node].into(), [other].into()),
            Fault::Split(impairment) => {
                let (these, those) = all.iter().partition(|_| fastrand::bool());
                self.impair(impairment, these, those);
            }
            Fault::Firewall => {
                others.iter().for_each(|other| reset(node, *other));
                let is_rejected = move |from, to| from == node && others.contains(&to);
                self.faults().impaired.push(impair(Impairment::Rejection, is_rejected));
            }
            Fault::Reset => {
                all.iter().filter(|_| fastrand::bool()).for_each(|host| reset(node, *host));
            }
            Fault::HoldRequests => self.spawn_fault_task(hold_requests(node)),
            Fault::Relay => self.spawn_fault_task(relay(self.client(), [node, other])),
            Fault::SlowDisk(by) => self.cluster.disk(node).slow_down(by),
            Fault::FullDisk => self.cluster.disk(node).set_full(true),
            Fault::FailingDisk => self.cluster.disk(node).set_failing(true),
            Fault::RejectingLog => self.cluster.disk(node).reject_log(true),
            Fault::RejectingHistory => self.cluster.disk(node).reject_history(true),
            Fault::Stall { span, is_everywhere } => {
                self.probe.stall((!is_everywhere).then_some(node), span);
            }
            Fault::ClockJump { ms } => clocks::set_offset(node, ms),
            Fault::KillClient => self.clients.kill_any(),
            Fault::PauseClient => self.clients.pause_any(),
            Fault::PowerFailureOfAll => nodes.into_iter().for_each(|id| self.cut_power(id)),
            Fault::PowerFailure => self.cut_power(node),
            _ if !self.cluster.runs(node) => {}
            Fault::Kill => self.cluster.kill(node),
            Fault::Stop => self.cluster.terminate(node),
            Fault::Pause => {
                self.cluster.pause(node);
                self.abandon_write(node).await;
            }
            Fault::PowerFailureDuringElection => self.cut_power_during_election().await,
        }
    }

    /// Runs a task until the faults end.
    fn spawn_fault_task(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.faults().tasks.push(AbortOnDropHandle::new(tokio::spawn(task)));
    }

    /// Waits briefly for a node to hit a probe in rarely executed code, and returns the node's id.
    /// The caller can then inject a fault before the node continues. If `only` is set, all other
    /// nodes are ignored.
    async fn wait_for_rare_state(&self, only: Option<u64>) -> Option<u64> {
        let is_wanted =
            |node: &u64| self.members.contains_key(node) && only.is_none_or(|it| it == *node);
        let mut skipped = fastrand::usize(..3);
        let end = now() + Duration::from_millis(500);
        self.probe.take_rare();
        while now() < end {
            sleep(Duration::from_millis(1)).await;
            match self.probe.take_rare().into_iter().find(is_wanted) {
                Some(node) if skipped == 0 => return Some(node),
                Some(_) => skipped -= 1,
                None => {}
            }
        }
        None
    }

    /// Injects a network fault between two groups of hosts. With a probability of 1 in 4, the fault
    /// affects only one direction.
    fn impair(
        &mut self,
        impairment: Impairment,
        mut these: BTreeSet<Host>,
        mut those: BTreeSet<Host>,
    ) {
        let is_one_way = one_in(4);
        if fastrand::bool() {
            std::mem::swap(&mut these, &mut those);
        }
        log(format!("{these:?} {} {those:?}", if is_one_way { "->" } else { "<->" }));
        if impairment == Impairment::Rejection {
            these.iter().for_each(|a| those.iter().for_each(|b| reset(*a, *b)));
        }
        let leads = move |from, to| these.contains(&from) && those.contains(&to);
        let is_affected = move |from, to| leads(from, to) || (!is_one_way && leads(to, from));
        self.faults().impaired.push(impair(impairment, is_affected));
    }

    pub(super) fn cut_power(&mut self, id: u64) {
        if self.cluster.runs(id) {
            self.cluster.cut_power(id);
        }
    }

    async fn cut_power_during_election(&mut self) {
        if self.cluster.runs(self.leader) {
            self.cluster.kill(self.leader);
        }
        let voter = self.any_member();
        let disk = self.cluster.disk(voter);
        let votes = disk.votes();
        let end = now() + Duration::from_secs(1);
        while disk.votes() == votes && now() < end {
            sleep(Duration::from_millis(1)).await;
        }
        sleep(any_ms(0..=10)).await;
        log(format!("node {voter} loses power"));
        self.cut_power(voter);
    }

    /// Sends a write to a paused node and then disconnects. The node must drop the write (invariant
    /// S19).
    async fn abandon_write(&self, node: u64) {
        let mark = format!("abandoned at {:?}", now());
        let body = json!({"ip": "192.0.2.1", "ttl": "1s", "metadata": {"write": mark}});
        let client = self.client().with_timeout(Duration::from_millis(5));
        self.checker.sends(&mark);
        client
            .at(node)
            .put(&instance("brief", "abandoned"), &body)
            .await
            .expect_err("it is paused");
        self.checker.must_not_be_applied(&mark, "S19: its client had gone");
        // Wait for the connection close to reach the node.
        sleep(Duration::from_millis(2)).await;
    }

    pub(super) async fn end_faults(&mut self) {
        log("all faults end");
        self.probe.end_stalls();
        for id in self.cluster.ids().into_iter().filter(|id| !self.broken.contains_key(id)) {
            let disk = self.cluster.disk(id);
            disk.slow_down(Duration::ZERO);
            disk.set_full(false);
            disk.set_failing(false);
            disk.reject_log(false);
            disk.reject_history(false);
            clocks::set_offset(id, 0);
            if self.cluster.runs(id) {
                self.cluster.resume_node(id);
            }
        }
        self.faults = None;
        self.checker.resumed();
        self.clients.start_missing();
        self.until("S7: a node has to stop after a failed sync", async |it: &Self| {
            let has_failed = |id: &&u64| it.cluster.disk(**id).has_failed();
            it.members.keys().find(has_failed).map_or(Ok(()), |id| Err(format!("node {id} is up")))
        })
        .await;
    }
}

/// Repeatedly delays requests to a node for so long that many clients give up and disconnect. The
/// delayed requests are then delivered. The node sees each disconnect just after it has received
/// the request.
async fn hold_requests(node: Host) {
    let patterns = ["/acquire", "/acquire", "/release", "/heartbeat", "PUT", "DELETE"];
    loop {
        let held =
            clients::HOSTS.map(|host| patterns.map(|pattern| hold_request(host, node, pattern)));
        sleep(any_ms(500..=2_000)).await;
        held.iter().flatten().for_each(HeldRequest::deliver);
        sleep(any_short_time()).await;
    }
}

/// Transfers leadership back and forth between two nodes. As a result, tasks left over from a
/// node's previous term are still running when it becomes the leader again.
async fn relay(client: Client, nodes: [Host; 2]) {
    for node in nodes.into_iter().cycle() {
        let at = client.at(node);
        drop(at.send(at.request(Method::POST, &format!("/v1/cluster/nodes/{node}/lead"))).await);
        sleep(any_ms(1..=any([50, 1_500]))).await;
    }
}
