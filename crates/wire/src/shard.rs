//! API types for shards. A shard is a unit of work that can be assigned to a worker. Roster creates
//! one shard for each live instance.

use roster_types::names::Revision;
use serde::{Deserialize, Serialize};

/// A shard, which is a unit of work associated with one live instance. For example, the work may be
/// to poll that instance.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ShardView {
    pub shard: String,
    pub app: String,
    pub instance: String,
    pub ip: String,
    pub port: u32,
    /// The revision at which the shard was created. A shard is created at the same revision as its
    /// instance.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}
