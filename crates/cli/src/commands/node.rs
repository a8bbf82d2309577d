//! `roster node`: lists and removes nodes, chooses the leader and the voters, and prepares nodes
//! for maintenance.

use roster_client::Call;
use roster_wire::cluster::{ClusterView, MemberView, NodeChanged, Role, VotersBody, VotersChanged};
use roster_wire::query::{DrainParams, ShrinkParams};
use roster_wire::scalar::Integer;

use crate::commands::target::Target;
use crate::show::output::{CommandError, Output, confirm, print, print_json, print_name};
use crate::show::table::{Table, TableStyle, or_dash};

#[derive(Debug, clap::Args)]
pub struct Node {
    #[command(subcommand)]
    what: NodeCommand,
}

#[derive(Debug, clap::Subcommand)]
enum NodeCommand {
    /// List the nodes, and whether each one can be stopped without losing the quorum
    List(Target),
    /// Set how many nodes vote; the others are standbys (non-voting members)
    ///
    /// Electing a leader and committing a write both require a majority of the voters. Standbys
    /// also replicate all data and serve requests. The leader promotes standbys or demotes voters
    /// to reach COUNT. It also replaces a voter that has been unreachable for 10 minutes
    /// (`roster serve --replace-voter-after`).
    #[command(after_help = "Example: roster node voters 5")]
    Voters(Voters),
    /// Remove a running or dead node from the cluster permanently
    ///
    /// If the node is a voter, an available standby (a non-voting node) takes its place. The
    /// removed node shuts down. To add it again, run `roster serve` with an empty data directory
    /// and `--join`. If the node is listed in its own `--cluster` option, use `--replace-disk`
    /// instead of `--join`.
    #[command(after_help = "Example: roster node remove 3 --yes")]
    Remove(Remove),
    /// Make a node the leader of the cluster
    Lead(NodeRef),
    /// Prepare a node for maintenance: it gives up leadership, and load balancers stop sending it
    /// traffic
    ///
    /// While the node is drained, its readiness check (/readyz, `roster health`) fails. The node
    /// still votes, stores all data and serves requests. It stays drained until it restarts or you
    /// run `roster node resume`.
    Drain(Drain),
    /// Return a node to service after `drain`
    Resume(NodeRef),
}

#[derive(Debug, clap::Args)]
struct NodeRef {
    /// Id of the node
    node: u64,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Voters {
    /// Number of voting nodes: 1, 3, 5 or 7
    count: u32,
    /// Allow fewer than three voters, even though losing a single node can then make the cluster
    /// unavailable
    #[arg(long)]
    shrink: bool,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Remove {
    /// Id of the node
    node: u64,
    /// Remove the node even if fewer than three voters remain. Losing one more node can then make
    /// the cluster unavailable
    #[arg(long)]
    shrink: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Drain {
    /// Id of the node
    node: u64,
    /// Drain the node even if stopping it would leave the cluster without a majority of its voters
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    target: Target,
}

impl Node {
    pub async fn run(self) -> Result<(), CommandError> {
        match self.what {
            NodeCommand::List(target) => list(&target).await,
            NodeCommand::Voters(voters) => voters.run().await,
            NodeCommand::Remove(remove) => remove.run().await,
            NodeCommand::Lead(NodeRef { node, target }) => {
                let call = Call::post(format!("/v1/cluster/nodes/{node}/lead"));
                change(&target, call, node, "is the leader").await
            }
            NodeCommand::Drain(Drain { node, force, target }) => {
                let call = Call::post(format!("/v1/cluster/nodes/{node}/drain"));
                change(&target, call.params(&DrainParams { force })?, node, "is drained").await
            }
            NodeCommand::Resume(NodeRef { node, target }) => {
                let call = Call::post(format!("/v1/cluster/nodes/{node}/resume"));
                change(&target, call, node, "is no longer drained").await
            }
        }
    }
}

/// Sends an idempotent request that changes a node. `new_state` describes the result in the success
/// message.
async fn change(
    target: &Target,
    call: Call,
    node: u64,
    new_state: &str,
) -> Result<(), CommandError> {
    let text = |_: NodeChanged| format!("node {node} {new_state}");
    target.send(call.idempotent(), &node.to_string(), text).await
}

impl Voters {
    async fn run(self) -> Result<(), CommandError> {
        let Self { count, shrink, target } = self;
        let call = Call::put("/v1/cluster/voters".into()).params(&ShrinkParams { shrink })?;
        let text = |_: VotersChanged| match count {
            1 => "one node will vote".to_owned(),
            _ => format!("{count} nodes will vote, as soon as enough nodes have caught up"),
        };
        target.send(call.json(&VotersBody { count: Integer(count) })?.idempotent(), "", text).await
    }
}

impl Remove {
    async fn run(self) -> Result<(), CommandError> {
        let Self { node, shrink, yes, target } = self;
        confirm(yes, &format!("remove node {node} from the cluster permanently"))?;
        let call = Call::delete(format!("/v1/cluster/nodes/{node}"));
        change(&target, call.params(&ShrinkParams { shrink })?, node, "is removed").await
    }
}

async fn list(target: &Target) -> Result<(), CommandError> {
    let response = target.client()?.send(Call::get("/v1/cluster".into())).await?;
    let cluster: ClusterView = response.json()?;
    match target.output {
        Output::Name => cluster.nodes.iter().try_for_each(|node| print_name(&node.id)),
        Output::Json => print_json(&String::from_utf8_lossy(&response.body)),
        Output::Table | Output::Wide => print(&table(&cluster, target.style())),
    }
}

fn table(cluster: &ClusterView, style: TableStyle) -> String {
    let mut table = Table::with(&["NODE", "ROLE", "API", ">LAG", "VERSION", "MAY STOP"], style);
    for node in &cluster.nodes {
        let lag = or_dash(node.lag);
        let version = or_dash(node.version.as_ref());
        let may_stop = if node.may_stop { "yes" } else { "no" };
        table.row(&[&node.id, &role(node), &node.api, &lag, &version, &may_stop]);
    }
    table.text()
}

/// Formats a node's role in the cluster, including whether it is drained.
pub(crate) fn role(node: &MemberView) -> String {
    let role = node.role.map_or("unreachable", Role::as_str);
    if node.drained { format!("{role}, drained") } else { role.to_owned() }
}
