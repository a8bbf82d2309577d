//! The instances that DNS knows: a copy of the cluster's, and those of this host. Of its own
//! services the agent knows more than the cluster, so DNS follows them also during an outage.

use std::collections::BTreeMap;
use std::net::IpAddr;

use roster_client::{Action, Event, HealthStatus, Instance};
use roster_wire::app::dns_label;

use crate::host::Wanted;
use crate::service::is_host_name;

/// The address of an instance that may be called.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Target {
    pub host: Host,
    /// 0 for none.
    pub port: u16,
    pub weight: u16,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Host {
    Ip(IpAddr),
    Name(String),
}

impl Target {
    fn new(ip: &str, port: u16, weight: u16) -> Option<Self> {
        let host = match ip.parse::<IpAddr>() {
            Ok(ip) if ip.is_unspecified() => return None,
            Ok(ip) => Host::Ip(ip.to_canonical()),
            Err(_) if is_host_name(ip) => Host::Name(ip.to_ascii_lowercase()),
            Err(_) => return None,
        };
        Some(Self { host, port, weight })
    }
}

/// An instance as the cluster has it.
struct Listed {
    target: Option<Target>,
    /// An operator has taken it out of service.
    is_overridden: bool,
}

impl From<Instance> for Listed {
    fn from(instance: Instance) -> Self {
        let is_in_service = ["up", "suspect"].contains(&instance.state.as_str());
        let own = instance.health.map(|health| health.status.as_str());
        let port = instance.port.try_into().unwrap_or(0);
        Self {
            target: Target::new(&instance.ip, port, instance.weight).filter(|_| is_in_service),
            is_overridden: !is_in_service && own != Some(&instance.state),
        }
    }
}

/// Instances by label, app and id. Several apps have one label if they differ only in case.
type ByLabel<T> = BTreeMap<String, BTreeMap<String, BTreeMap<String, T>>>;

/// The apps and instances of the cluster.
#[derive(Default)]
pub(super) struct Replica(ByLabel<Listed>);

impl Replica {
    /// Applies an event about an app or an instance, and returns the label that it concerns.
    pub fn apply(&mut self, event: &Event) -> Option<String> {
        let app = event.app.as_ref()?;
        let label = dns_label(app)?;
        let apps = self.0.entry(label.clone()).or_default();
        let instances = apps.entry(app.clone()).or_default();
        match (event.kind.as_str(), event.action) {
            ("instance", Action::Put) => {
                instances
                    .extend(event.value_as::<Instance>().map(|it| (event.id.clone(), it.into())));
            }
            ("instance", Action::Delete) => drop(instances.remove(&event.id)),
            ("app", Action::Delete) => drop(apps.remove(app)),
            _ => {}
        }
        if apps.is_empty() {
            self.0.remove(&label);
        }
        Some(label)
    }

    fn get(&self, label: &str, app: &str, id: &str) -> Option<&Listed> {
        self.0.get(label)?.get(app)?.get(id)
    }
}

/// A service of this host.
enum Own {
    Serving(Target),
    NotServing,
    /// It was removed here, but the cluster still has it.
    Removed,
}

#[derive(Default)]
pub(super) struct Directory {
    pub replica: Replica,
    own: ByLabel<Own>,
}

impl Directory {
    pub fn set_own(&mut self, wanted: &Wanted, shows: impl Fn(&str) -> bool) {
        let known =
            self.own.values_mut().flat_map(BTreeMap::values_mut).flat_map(BTreeMap::values_mut);
        known.for_each(|own| *own = Own::Removed);
        for ((app, id), record) in wanted.instances.iter().filter(|((app, _), _)| shows(app)) {
            let Some(label) = dns_label(app) else { continue };
            let target = Target::new(&record.ip, record.port, record.weight.unwrap_or(1));
            let target = target.filter(|_| record.health.status == HealthStatus::Healthy);
            let instances = self.own.entry(label).or_default().entry(app.clone()).or_default();
            instances.insert(id.clone(), target.map_or(Own::NotServing, Own::Serving));
        }
        self.forget_removed(None);
    }

    /// Forgets the removed services that the cluster no longer has; those of one label, or all.
    pub fn forget_removed(&mut self, only: Option<&str>) {
        if only.is_some_and(|label| !self.own.contains_key(label)) {
            return;
        }
        self.own.retain(|label, apps| {
            apps.retain(|app, instances| {
                let is_listed = |id: &str| self.replica.get(label, app, id).is_some();
                instances.retain(|id, own| !matches!(own, Own::Removed) || is_listed(id));
                !instances.is_empty()
            });
            !apps.is_empty()
        });
    }

    /// Returns the instances of the app with this label that may be called; `None` if there is no
    /// such app. Apps are never merged: the one in lower case is taken, or else the first.
    pub fn targets(&self, label: &str) -> Option<Vec<Target>> {
        let (listed, own) = (self.replica.0.get(label), self.own.get(label));
        let apps = listed
            .into_iter()
            .flat_map(BTreeMap::keys)
            .chain(own.into_iter().flat_map(BTreeMap::keys));
        let app = apps.min_by_key(|app| (*app != label, *app))?;
        let (listed, own) =
            (listed.and_then(|apps| apps.get(app)), own.and_then(|apps| apps.get(app)));
        let of_others = listed.into_iter().flatten();
        let of_others = of_others.filter(|(id, _)| own.is_none_or(|own| !own.contains_key(*id)));
        let is_overridden =
            |id: &str| listed.and_then(|it| it.get(id)).is_some_and(|it| it.is_overridden);
        let of_this_host = own.into_iter().flatten().filter_map(|(id, own)| match own {
            Own::Serving(target) if !is_overridden(id) => Some(target),
            _ => None,
        });
        Some(
            of_others
                .filter_map(|(_, it)| it.target.as_ref())
                .chain(of_this_host)
                .cloned()
                .collect(),
        )
    }
}
