//! Pages of lists.
//!
//! The items of a page are a `Vec` by default. A node puts a type in its place that makes each item
//! while the page is encoded, so that it never holds a copy of all of them.

use roster_types::names::Revision;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::app::AppLine;
use crate::assignment::{SetShardView, WorkerLine};
use crate::document::DocumentView;
use crate::host::HostLine;
use crate::instance::{InstanceView, OverrideView};
use crate::lock::{ElectionView, LockView};
use crate::session::SessionView;
use crate::shard_set::ShardSetView;

/// A page of any list, for readers that treat all lists alike.
pub trait Page: Serialize + DeserializeOwned {
    /// The type of the list's objects.
    type Item;

    /// The objects on this page.
    fn items_mut(&mut self) -> &mut Vec<Self::Item>;

    /// The cursor of the next page; `None` on the last one.
    fn next_cursor(&self) -> Option<&str>;
}

macro_rules! lists {
    ($($(#[$doc:meta])+ $list:ident { $items:ident: $item:ident })*) => {$(
        $(#[$doc])+
        #[derive(Clone, Debug, Serialize, Deserialize)]
        #[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
        #[cfg_attr(feature = "openapi", schema(bound = ""))]
        pub struct $list<I = Vec<$item>> {
            #[cfg_attr(feature = "openapi", schema(value_type = Vec<$item>))]
            pub $items: I,
            #[cfg_attr(feature = "openapi", schema(required))]
            pub next_cursor: Option<String>,
            #[cfg_attr(feature = "openapi", schema(value_type = u64))]
            pub revision: Revision,
        }

        impl<I> $list<I> {
            /// Creates a page. `next_cursor` is `None` on the last one.
            pub fn new($items: I, next_cursor: Option<String>, revision: Revision) -> Self {
                Self { $items, next_cursor, revision }
            }
        }

        impl Page for $list {
            type Item = $item;

            fn items_mut(&mut self) -> &mut Vec<$item> {
                &mut self.$items
            }

            fn next_cursor(&self) -> Option<&str> {
                self.next_cursor.as_deref()
            }
        }
    )*};
}

lists! {
    /// A page of apps.
    AppList { apps: AppLine }
    /// A page of instances.
    InstanceList { instances: InstanceView }
    /// A page of overrides.
    OverrideList { overrides: OverrideView }
    /// A page of documents.
    DocumentList { documents: DocumentView }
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
    /// A page of hosts.
    HostList { hosts: HostLine }
    /// A page of elections.
    ElectionList { elections: ElectionView }
}
