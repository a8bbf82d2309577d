//! Membership changes while nodes are killed, cut off from the others, or lose their disks.

use std::collections::BTreeSet;
use std::time::Duration;

use cluster_tests::client::{CallResult, Client, NodeClient};
use cluster_tests::cluster::Cluster;
use cluster_tests::history::{History, check_leaders, logged_removals};
use cluster_tests::load::{Load, Shape};
use cluster_tests::seed::Seed;
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use reqwest::Method;
use serde::Deserialize;
use serde_json::json;
use tokio::time::sleep;

use super::{ENDS_WITHIN, USAGE};
use crate::three_nodes;

/// Round-trip time between the nodes. It slows a membership change down enough for a failure to hit
/// between two of its steps.
const ROUND_TRIP: Duration = Duration::from_millis(40);

/// Timeout for the cluster to reach the expected members and voters after a failure has ended.
const STABLE_WITHIN: Duration = Duration::from_secs(60);

/// Timeout for one node's response to a request for a membership change.
const RESPONDS_WITHIN: Duration = Duration::from_secs(5);

/// An election timeout that suits [`ROUND_TRIP`].
const ELECTION_TIMEOUT: &str = "1s";

/// Time for which a node is cut off, long enough to elect another leader.
const CUT_OFF_FOR: Duration = Duration::from_millis(2_500);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    /// Two nodes join.
    Join(u64, u64),
    /// The number of voters is set to this value.
    Voters(usize),
    /// A node loses its disk, and joins again with an empty one.
    ReplaceDisk(u64),
    Remove(u64),
}

/// A failure of one node in the middle of a membership change.
#[derive(Clone, Copy, Debug)]
enum Failure {
    /// The node is killed and started again.
    Kill,
    /// The node is cut off from the others for a while.
    CutOff,
}

#[apply(simulated)]
async fn a_cluster_grows_from_one_node_to_five_and_shrinks_to_three_despite_failures() {
    let mut seed = Seed::from_env("a_cluster_grows");
    let plan = three_nodes().nodes(1).apart(ROUND_TRIP);
    let mut cluster = plan.set("--election-timeout", ELECTION_TIMEOUT).start().await;
    for _ in 2..=5 {
        cluster.add_node(1);
    }
    let client = cluster.client();
    let history = History::new();
    let cluster_id = client.at(1).node().await.expect("its status").cluster_id;
    let shape = Shape {
        app: "pay".into(),
        writers: 2,
        readers: 2,
        renewers: 5,
        renewer_ttl: Duration::from_secs(3),
        lockers: 2,
    };
    let load = Load::start(&client, &history, &shape, &mut seed);
    let mut scenario = Scenario { cluster, client, seed, members: [1].into(), voters: 1 };
    scenario.make(Change::Join(2, 3)).await;
    scenario.make(Change::Voters(3)).await;
    scenario.make(Change::Join(4, 5)).await;
    scenario.make(Change::Voters(5)).await;
    let lost = scenario.any_member(&[]);
    scenario.make(Change::ReplaceDisk(lost)).await;
    scenario.make(Change::Voters(3)).await;
    for _ in 0..2 {
        let removed = scenario.any_member(&[]);
        scenario.make(Change::Remove(removed)).await;
    }
    load.stop().await;

    let Scenario { cluster, client, members, .. } = scenario;
    let removals = logged_removals(&cluster);
    assert!(removals.is_empty(), "all had heartbeats or a long TTL: {removals:?}");
    check_leaders(&cluster);
    let logs = cluster.ids().into_iter().flat_map(|id| cluster.logs(id));
    let completed = logs.map(|log| log.matches("completing a membership change").count());
    println!("{} changes were completed by another leader", completed.sum::<usize>());
    for id in members {
        let status = client.at(id).node().await.expect("its status");
        assert_eq!(status.cluster_id, cluster_id, "S14: node {id} has another cluster");
    }
    history.check(&cluster).await;
    println!("all {} acknowledged registrations survived", history.acknowledged());
}

struct Scenario {
    cluster: Cluster,
    client: Client,
    seed: Seed,
    members: BTreeSet<u64>,
    voters: usize,
}

impl Scenario {
    fn any_member(&mut self, except: &[u64]) -> u64 {
        let members: Vec<_> = self.members.iter().filter(|id| !except.contains(id)).collect();
        *members[self.seed.below(members.len())]
    }

    /// Starts a membership change, and makes a random node fail as soon as the first step of the
    /// change is in the log of a random member. Then waits until the change is complete.
    async fn make(&mut self, change: Change) {
        let leader = self.cluster.leader().await;
        let failure = [Failure::Kill, Failure::CutOff][self.seed.below(2)];
        let failing = if self.seed.below(2) == 0 { leader } else { self.any_member(&[]) };
        let observer = match change {
            Change::ReplaceDisk(id) | Change::Remove(id) => self.any_member(&[id]),
            Change::Join(..) | Change::Voters(_) => self.any_member(&[]),
        };
        println!("{change:?}, {failure:?} node {failing} when node {observer} knows of it");
        let earlier = newest_members(&self.cluster, observer);
        match change {
            Change::Join(one, other) => {
                for id in [one, other] {
                    self.cluster.start(id, &[]);
                    self.members.insert(id);
                }
            }
            Change::ReplaceDisk(id) => {
                self.cluster.kill(id);
                self.cluster.replace_disk(id, observer);
            }
            Change::Voters(count) => self.voters = count,
            Change::Remove(id) => drop(self.members.remove(&id)),
        }
        let client = self.client.with_timeout(RESPONDS_WITHIN);
        let failed = async {
            until("the change is in the log", STABLE_WITHIN, async || {
                let newest = newest_members(&self.cluster, observer);
                if newest > earlier { Ok(()) } else { Err(format!("{newest:?}")) }
            })
            .await;
            fail(&mut self.cluster, failing, failure, change).await;
        };
        tokio::join!(request(&client, change), failed);
        if let Change::Remove(id) = change {
            let (status, log) = self.cluster.ends(id, ENDS_WITHIN).await;
            assert_eq!(status.code(), USAGE, "{log}");
        }
        self.wait_until_stable().await;
    }

    /// Waits until all members are ready, and the right number of them votes.
    async fn wait_until_stable(&mut self) {
        #[derive(Deserialize)]
        struct ClusterView {
            nodes: Vec<Member>,
        }
        #[derive(Deserialize)]
        struct Member {
            id: String,
            votes: bool,
        }
        self.cluster.ready().await;
        let observer = self.any_member(&[]);
        until("the right nodes are members and vote", STABLE_WITHIN, async || {
            let response = self.client.at(observer).get("/v1/cluster").await;
            let ClusterView { nodes } = response.map_err(|e| e.to_string())?.parse();
            let voters = nodes.iter().filter(|node| node.votes).count();
            let ids: BTreeSet<u64> = nodes.iter().filter_map(|node| node.id.parse().ok()).collect();
            if ids == self.members && voters == self.voters {
                Ok(())
            } else {
                Err(format!("{voters} of {ids:?} vote"))
            }
        })
        .await;
    }
}

/// Makes a node fail and recover.
async fn fail(cluster: &mut Cluster, id: u64, failure: Failure, change: Change) {
    match failure {
        Failure::Kill => {
            cluster.kill(id);
            // A node with a replaced disk may have been killed before it joined the cluster. In
            // that case it needs `--replace-disk` again.
            let is_new = change == Change::ReplaceDisk(id);
            cluster.start(id, if is_new { &["--replace-disk"] } else { &[] });
        }
        Failure::CutOff => {
            cluster.network().cut(cluster.ids().into_iter().map(|other| (id, other)));
            sleep(CUT_OFF_FOR).await;
            cluster.network().cut([]);
        }
    }
}

/// Requests a change from one node after the other until one accepts it. A join or a disk
/// replacement needs no request, because the new node asks the cluster itself.
async fn request(client: &Client, change: Change) {
    let send = async |at: NodeClient<'_>| -> CallResult {
        match change {
            Change::Voters(count) => at.put("/v1/cluster/voters", &json!({ "count": count })).await,
            Change::Remove(id) => {
                at.send(at.request(Method::DELETE, &format!("/v1/cluster/nodes/{id}"))).await
            }
            Change::Join(..) | Change::ReplaceDisk(_) => at.get("/v1/node").await,
        }
    };
    let mut nodes = client.ids().into_iter().cycle();
    until(&format!("{change:?} is accepted"), STABLE_WITHIN, async || {
        match send(client.at(nodes.next().expect("a node"))).await {
            // An earlier request has removed the node, but its response was lost.
            Err(rejected) if rejected.code() == "unknown-node" => Ok(()),
            response => response.map(drop),
        }
    })
    .await;
}

/// Returns the Raft log index of the newest membership that a node has reported in its log file.
fn newest_members(cluster: &Cluster, id: u64) -> Option<u64> {
    #[derive(Deserialize)]
    struct Line {
        revision: u64,
    }
    let log = cluster.last_log(id);
    let lines = log.lines().filter(|line| line.contains("\"members changed\""));
    lines.filter_map(|line| serde_json::from_str(line).ok()).map(|line: Line| line.revision).max()
}
