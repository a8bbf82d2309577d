use roster_registry::catalog::Instance;
use roster_types::names::{AppName, InstanceId, InstanceKey, Revision};

use crate::shard::ShardView;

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
