//! Validates commands that another node has forwarded, before the leader appends them. A committed
//! entry that cannot be stored, read or applied would crash every node, and would crash it again
//! after every restart.

use roster_probes::limit;
use roster_registry::command::{
    BatchItem, Command, EncodedCommand, Register, TooLarge, UnreadableCommand,
};
use roster_registry::limits::{
    COMMAND_BYTES_MAX, FOREIGN_TTL_MS_MAX, LOCK_DELAY_MS_MAX, SHARD_COPIES_MAX,
    TRANSACTION_BYTES_MAX, TTL_MS_MAX, WEIGHT_MAX,
};
use tokio::task::yield_now;

use super::Leader;
use crate::raft::rpc::Proposed;

/// Number of command bytes to validate before yielding to other tasks.
const BYTES_PER_YIELD: usize = 64 * 1024;

/// The reason why the leader rejects a forwarded command.
#[derive(Debug, thiserror::Error)]
pub enum InvalidCommand {
    #[error(transparent)]
    TooLarge(TooLarge),
    #[error(transparent)]
    Unreadable(#[from] UnreadableCommand),
    #[error(
        "the command needs cluster version {needed}, but the cluster is at version \
         {cluster_version}"
    )]
    ClusterVersion { needed: u32, cluster_version: u32 },
    #[error("the command has a TTL, a weight or a count that is out of range")]
    Numbers,
}

impl Leader {
    /// Validates commands that another node has forwarded, then proposes them like
    /// [`Self::propose`]. If this returns an error, none of them was appended.
    pub async fn propose_forwarded(
        &self,
        commands: Vec<EncodedCommand>,
    ) -> Result<Vec<Proposed>, InvalidCommand> {
        let cluster_version = self.cluster_version();
        let mut bytes = 0;
        for command in &commands {
            if bytes > limit!(BYTES_PER_YIELD) {
                bytes = 0;
                yield_now().await;
            }
            check(command, cluster_version)?;
            bytes += command.len();
        }
        Ok(self.propose(commands).await)
    }
}

/// Validates a forwarded command. The command must be within the size limit, decode successfully,
/// contain only valid numbers, and be supported by `cluster_version`. This ensures that every node
/// can store, read and apply it.
fn check(encoded: &EncodedCommand, cluster_version: u32) -> Result<(), InvalidCommand> {
    let check_size = |limit| match encoded.len() {
        bytes if bytes > limit => Err(InvalidCommand::TooLarge(TooLarge { bytes, limit })),
        _ => Ok(()),
    };
    check_size(COMMAND_BYTES_MAX.max(TRANSACTION_BYTES_MAX))?;
    let command = encoded.decode()?;
    check_size(command.bytes_max())?;
    if command.cluster_version() > cluster_version {
        return Err(InvalidCommand::ClusterVersion {
            needed: command.cluster_version(),
            cluster_version,
        });
    }
    if !has_valid_numbers(&command) {
        return Err(InvalidCommand::Numbers);
    }
    Ok(())
}

/// Returns whether the command's TTLs, weights and counts are in range, so that the state machine
/// can safely compute with them. For commands that originate on this node, the API has already
/// checked this.
fn has_valid_numbers(command: &Command) -> bool {
    let is_ttl = |ms: Option<u64>| ms.is_none_or(|ms| ms <= TTL_MS_MAX);
    let is_weight = |weight: u16| (1..=WEIGHT_MAX).contains(&weight);
    let is_instance = |c: &Register| is_weight(c.profile.weight());
    match command {
        Command::OpenSession(c) => match &c.options {
            Some(options) => {
                c.ttl_ms.is_none_or(|ms| ms <= FOREIGN_TTL_MS_MAX)
                    && options.lock_delay_ms <= LOCK_DELAY_MS_MAX
            }
            None => is_ttl(c.ttl_ms),
        },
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
    fn a_command_that_needs_a_higher_cluster_version_is_rejected() {
        let encoded = EncodedCommand::new(&Command::Tick).expect("it is small");
        let cluster_version = Command::Tick.cluster_version();
        check(&encoded, cluster_version).expect("the cluster version is high enough");
        let why = check(&encoded, cluster_version - 1).expect_err("it is rejected");
        assert!(matches!(why, InvalidCommand::ClusterVersion { needed: 1, .. }), "{why}");
    }
}
