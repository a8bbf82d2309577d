use roster_registry::catalog::Instance;
use roster_types::names::InstanceId;

use crate::ring::OwnerView;

impl OwnerView {
    pub fn new(id: &InstanceId, instance: &Instance) -> Self {
        let profile = &instance.profile;
        let incarnation = instance.incarnation;
        Self { id: id.as_str().into(), ip: profile.ip().into(), port: profile.port(), incarnation }
    }
}
