//! Checks the commands that another node forwards, before the leader appends them. A committed entry
//! that cannot be stored, read or applied would stop every node, at each start.

use roster_probes::limit;
use roster_registry::command::{BatchItem, Command, EncodedCommand, Register, UnreadableCommand};
use roster_registry::limits::{COMMAND_BYTES_MAX, SHARD_COPIES_MAX, TTL_MS_MAX, WEIGHT_MAX};
use tokio::task::yield_now;

use super::Leader;
use crate::raft::rpc::Proposed;

/// Size of the commands that are checked before other tasks of the thread get a turn.
const BYTES_AT_ONCE: usize = 64 * 1024;

/// The reason why the leader rejects a forwarded command.
#[derive(Debug, thiserror::Error)]
pub enum Unacceptable {
    #[error("it has {0} bytes; the limit is {COMMAND_BYTES_MAX}")]
    TooLarge(usize),
    #[error(transparent)]
    Unreadable(#[from] UnreadableCommand),
    #[error("it needs level {needed}, and the cluster has {cluster_version}")]
    Level { needed: u32, cluster_version: u32 },
    #[error("it has a TTL, a weight or a count that the API does not accept")]
    Numbers,
}

impl Leader {
    /// Like [`Self::propose`], for commands that this node has not encoded itself. An error means
    /// that none of them was appended.
    pub async fn propose_forwarded(
        &self,
        commands: Vec<EncodedCommand>,
    ) -> Result<Vec<Proposed>, Unacceptable> {
        let cluster_version =
            self.published.peek(|version| version.catalog.clock().cluster_version);
        let mut bytes = 0;
        for command in &commands {
            if bytes > limit!(BYTES_AT_ONCE) {
                bytes = 0;
                yield_now().await;
            }
            check(command, cluster_version)?;
            bytes += command.len();
        }
        Ok(self.propose(commands).await)
    }
}

/// Checks that all nodes of a cluster with this `cluster_version` can store, read and apply a command.
fn check(encoded: &EncodedCommand, cluster_version: u32) -> Result<(), Unacceptable> {
    if encoded.len() > COMMAND_BYTES_MAX {
        return Err(Unacceptable::TooLarge(encoded.len()));
    }
    let command = encoded.decode()?;
    if command.cluster_version() > cluster_version {
        return Err(Unacceptable::Level { needed: command.cluster_version(), cluster_version });
    }
    if !has_valid_numbers(&command) {
        return Err(Unacceptable::Numbers);
    }
    Ok(())
}

/// Returns whether the numbers with which the state machine computes are within the limits. The API
/// ensures this for the commands of its own node.
fn has_valid_numbers(command: &Command) -> bool {
    let is_ttl = |ms: Option<u64>| ms.is_none_or(|ms| ms <= TTL_MS_MAX);
    let is_weight = |weight: u16| (1..=WEIGHT_MAX).contains(&weight);
    let is_instance = |c: &Register| is_weight(c.profile.weight());
    match command {
        Command::OpenSession(c) => is_ttl(c.ttl_ms),
        Command::PutApp(c) => {
            [c.policy.ttl_ms, c.policy.ttl_min_ms, c.policy.ttl_max_ms].into_iter().all(is_ttl)
        }
        Command::Register(c) => is_instance(c),
        Command::Patch(c) => c.weight.is_none_or(is_weight),
        Command::Batch(c) => c.items.iter().all(|item| match item {
            BatchItem::Register(c) => is_instance(c),
            BatchItem::Deregister(_) | BatchItem::Displace(_) => true,
        }),
        Command::PutShardSet(c) => (1..=SHARD_COPIES_MAX).contains(&c.config.copies),
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_of_a_higher_level_than_the_cluster_has_is_rejected() {
        let encoded = EncodedCommand::new(&Command::Tick).expect("it is small");
        let cluster_version = Command::Tick.cluster_version();
        check(&encoded, cluster_version).expect("the cluster has its level");
        let why = check(&encoded, cluster_version - 1).expect_err("it is rejected");
        assert!(matches!(why, Unacceptable::Level { needed: 1, .. }), "{why}");
    }
}
