//! Shards: one per live instance.

use roster_types::names::Revision;
use serde::{Deserialize, Serialize};

/// A shard: the unit of work that stands for one live instance.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ShardView {
    pub shard: String,
    pub app: String,
    pub instance: String,
    pub ip: String,
    pub port: u32,
    /// The revision at which the shard was created, together with its instance.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}
