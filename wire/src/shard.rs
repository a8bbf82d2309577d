//! Shards: one per live instance.

use roster_registry::catalog::Instance;
use roster_registry::names::{AppName, InstanceId, InstanceKey, Revision};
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

impl ShardView {
    pub fn new(app: &AppName, id: &InstanceId, instance: &Instance) -> Self {
        let profile = &instance.profile;
        Self {
            shard: InstanceKey::new(app.clone(), id.clone()).shard_id(),
            app: app.as_str().into(),
            instance: id.as_str().into(),
            ip: profile.ip().into(),
            port: profile.port(),
            revision: Revision(instance.incarnation.0),
        }
    }
}
