//! Pages of lists.

use roster_registry::names::Revision;
use serde::Serialize;
use utoipa::ToSchema;

use super::app::AppLine;
use super::assignment::{SetShardView, WorkerLine};
use super::document::DocumentView;
use super::instance::InstanceView;
use super::lock::{ElectionView, LockView};
use super::session::SessionView;
use super::shard::ShardView;
use super::shard_set::ShardSetView;

macro_rules! lists {
    ($($(#[$doc:meta])+ $list:ident { $items:ident: $item:ident })*) => {$(
        $(#[$doc])+
        #[derive(Serialize, ToSchema)]
        pub(crate) struct $list<'a> {
            $items: Vec<$item<'a>>,
            #[schema(required)]
            next_cursor: Option<String>,
            revision: u64,
        }

        impl<'a> $list<'a> {
            pub fn new(
                $items: Vec<$item<'a>>,
                next_cursor: Option<String>,
                revision: Revision,
            ) -> Self {
                Self { $items, next_cursor, revision: revision.0 }
            }
        }
    )*};
}

lists! {
    /// A page of apps.
    AppList { apps: AppLine }
    /// A page of instances.
    InstanceList { instances: InstanceView }
    /// A page of documents.
    DocumentList { documents: DocumentView }
    /// A page of the shards of live instances, regardless of shard sets.
    ShardList { shards: ShardView }
    /// A page of shard sets.
    ShardSetList { shard_sets: ShardSetView }
    /// A page of the shards of one shard set, with their holders.
    SetShardList { shards: SetShardView }
    /// A page of workers.
    WorkerList { workers: WorkerLine }
    /// A page of locks.
    LockList { locks: LockView }
    /// A page of sessions.
    SessionList { sessions: SessionView }
    /// A page of elections.
    ElectionList { elections: ElectionView }
}
