//! Types for paginated list responses.
//!
//! By default, a page stores its items in a `Vec`. The server uses a different type that produces
//! each item lazily during serialization, so that it never holds a copy of the whole page.

use roster_types::names::Revision;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::app::AppLine;
use crate::assignment::{SetShardView, WorkerLine};
use crate::document::DocumentView;
use crate::host::HostLine;
use crate::instance::{InstanceView, OverrideView};
use crate::kv::KeyValueView;
use crate::lock::{ElectionView, LockView};
use crate::session::SessionView;
use crate::shard_set::ShardSetView;

/// A page of any list, for code that handles all lists generically.
pub trait Page: Serialize + DeserializeOwned {
    /// The type of the list's objects.
    type Item;

    /// Returns the objects on this page.
    fn items_mut(&mut self) -> &mut Vec<Self::Item>;

    /// Returns the cursor for the next page, or `None` on the last page.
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
            /// Creates a page. `next_cursor` is `None` on the last page.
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
    /// A page of keys.
    KeyList { keys: KeyValueView }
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
