//! Audit events, which record who sent an operator command.
//!
//! An operator command emits an audit event in two cases:
//!
//! - The command emits no regular event, so it would otherwise leave no record.
//! - The command changes a document. Its regular event is not a reliable record, because any client
//!   can push regular events out of the history by registering many instances.

use smol_str::{SmolStr, ToSmolStr, format_smolstr};

use super::Catalog;
use crate::command::Command;
use crate::events::Event;
use crate::eviction::Scope;

impl Catalog {
    /// Returns the audit event to emit if `command` succeeds, or `None` if its regular events are
    /// enough.
    pub(super) fn audit_event(&self, command: &Command) -> Option<Event> {
        let apps = |scope: &Scope| scope.app().map_or_else(|| "*".into(), ToSmolStr::to_smolstr);
        let (name, what): (SmolStr, SmolStr) = match command {
            Command::PutDocument(c) => (
                format_smolstr!("{}/{}", c.app, c.name),
                format_smolstr!("wrote this document, {} bytes", c.value.len()),
            ),
            Command::DeleteDocument(c) => {
                (format_smolstr!("{}/{}", c.app, c.name), "deleted this document".into())
            }
            Command::DeleteApp(c) if self.app(&c.app)?.document_bytes > 0 => {
                (c.app.to_smolstr(), "deleted this app with its documents".into())
            }
            Command::PutShardSet(c) => (c.set.to_smolstr(), "set this shard set".into()),
            Command::DeleteShardSet(c) => (c.set.to_smolstr(), "deleted this shard set".into()),
            Command::MoveShards(c) => {
                let what = match &c.to {
                    Some(to) => format_smolstr!("moved shards of this set to worker {to}"),
                    None => "unpinned shards of this set".into(),
                };
                (c.set.to_smolstr(), what)
            }
            Command::RetryShards(c) => (c.set.to_smolstr(), "retried shards of this set".into()),
            Command::PutOverride(c) if self.instance(&c.key).is_none() => {
                (c.key.to_smolstr(), "set an override for this absent instance".into())
            }
            Command::ClearOverride(c) if self.instance(&c.key).is_none() => {
                (c.key.to_smolstr(), "ended the override of this absent instance".into())
            }
            Command::PutEvictionOverride(c) => {
                (apps(&c.scope), format_smolstr!("set evictions to {}", c.mode.as_str()))
            }
            Command::ClearEvictionOverride(c) => {
                (apps(&c.scope), "ended the override of evictions".into())
            }
            Command::DrainHost(c) => (c.host.to_smolstr(), "drained this host".into()),
            Command::ResumeHost(c) => (c.host.to_smolstr(), "resumed this host".into()),
            Command::TransferHost(c) => {
                (c.host.to_smolstr(), format_smolstr!("transferred this host to token {}", c.owner))
            }
            Command::ForgetHost(c) if c.by_operator => {
                (c.host.to_smolstr(), "forgot this host".into())
            }
            Command::SetVoters(c) => {
                ("cluster".into(), format_smolstr!("set the number of voters to {}", c.count))
            }
            Command::RaiseClusterVersion(c) if c.cluster_version > self.clock.cluster_version => (
                "cluster".into(),
                format_smolstr!("raised the cluster version to {}", c.cluster_version),
            ),
            _ => return None,
        };
        Some(Event::Audited { name, what })
    }
}
