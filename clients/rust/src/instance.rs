//! Registration, deregistration and heartbeats of instances.

use std::collections::BTreeMap;
use std::time::Duration;

use roster_types::health::{CheckResult, Health};
use roster_types::names::{Incarnation, Revision};
use roster_wire::check::{CheckBody, results};
use roster_wire::error::Code;
use roster_wire::heartbeat::RenewedView;
use roster_wire::instance::{HealthBody, InstanceBody};
use roster_wire::list::InstanceList;
use roster_wire::query::{
    DeregisterParams, HeartbeatParams, PageParams, RegisterParams, SearchParams,
};
use roster_wire::scalar::{Base64, Integer, Millis};

use crate::error::Error;
use crate::request::{Call, path};
use crate::timeouts::Timeouts;
use crate::{Client, Instance, Registered};

/// The data that an instance registers with. Nodes reject values over the limits below.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Registration {
    /// The address that the instance listens on. Any string of at most 1,024 bytes; the same limit
    /// applies to `hostname`, `version` and `zone`.
    pub ip: String,
    /// The port that the instance listens on; 0 for none.
    pub port: u16,
    /// The host name of the instance's machine.
    pub hostname: String,
    /// The version of the instance's software.
    pub version: String,
    /// The location of the instance, such as a datacenter.
    pub zone: String,
    /// Weight in rings and shard sets, 1 to 1,024; default 1.
    pub weight: Option<u16>,
    /// Key-value labels. The total size of all keys and values is limited to 16 KiB.
    pub metadata: BTreeMap<String, String>,
    /// Labels without a value: at most 256 tags and 64 KiB in total. Their order is preserved.
    pub tags: Vec<String>,
    /// Opaque data for clients, at most 64 KiB.
    pub payload: Vec<u8>,
    /// The initial health; healthy by default. Use [`Client::set_health`] to change it later.
    pub health: Health,
    /// The results of the instance's named checks, at most 64. `None` does not report any. If one is
    /// critical, `health` must not be healthy.
    pub checks: Option<Vec<CheckResult>>,
    /// If true, the instance needs no heartbeats, and stays registered until it is deregistered.
    /// Cannot be combined with `ttl`, `session` or [`Client::keep_alive`].
    pub persistent: bool,
    /// Time without a heartbeat after which the instance expires, 1 s to 24 h in whole
    /// milliseconds. Defaults to the app's TTL. Cannot be combined with `session`.
    pub ttl: Option<Duration>,
    /// The session that keeps the instance alive; by default the instance gets one of its own.
    pub session: Option<String>,
    /// If true, the registration immediately replaces a live instance with the same id. Such a
    /// request is not retried if it may already have taken effect.
    ///
    /// [`Client::keep_alive`] replaces a live instance by default, even if this field is false.
    pub takeover: bool,
    /// If true, the registration fails with `instance-exists` if a live instance has the same id.
    /// The error identifies that instance. The request is not retried if it may have taken effect.
    pub only_if_absent: bool,
    /// If true, the registration fails with `unknown-app` if the app does not exist, instead of
    /// creating the app.
    pub only_in_known_app: bool,
}

/// Number of instances to request per page when listing instances.
const PAGE: u64 = 10_000;

/// Maximum number of attempts to read all pages of an instance list.
const LIST_ATTEMPTS_MAX: usize = 4;

/// Maximum number of attempts to replace a live instance that other processes keep changing.
const TAKEOVER_ATTEMPTS_MAX: usize = 10;

fn instance(app: &str, id: &str) -> Result<String, Error> {
    path(&["v1", "apps", app, "instances", id])
}

impl Registration {
    /// Returns the call that registers or updates the instance.
    ///
    /// # Errors
    /// See [`path`].
    pub fn call(&self, app: &str, id: &str) -> Result<Call, Error> {
        let create_app = self.only_in_known_app.then_some(false);
        let params = RegisterParams { create_app, takeover: self.takeover };
        let mut call = Call::put(instance(app, id)?).params(&params)?.json(&self.body())?;
        if self.takeover {
            call = call.not_idempotent();
        }
        if self.only_if_absent {
            call = call.if_absent();
        }
        Ok(call)
    }

    /// Returns the request body: the instance's data, without options such as `takeover`.
    pub fn body(&self) -> InstanceBody {
        InstanceBody {
            ip: Some(self.ip.as_str().into()),
            port: Some(Integer(self.port)),
            hostname: Some(self.hostname.as_str().into()),
            version: Some(self.version.as_str().into()),
            zone: Some(self.zone.as_str().into()),
            weight: self.weight.map(|weight| Integer(weight.into())),
            metadata: Some(self.metadata.iter().collect()),
            tags: (!self.tags.is_empty()).then(|| self.tags.iter().map(Into::into).collect()),
            payload: Some(Base64(self.payload.clone()).to_string()),
            ttl: self.ttl.map(Millis::from),
            session: self.session.as_deref().map(Into::into),
            health: (self.health != Health::default()).then(|| HealthBody::from(&self.health)),
            checks: self.checks.as_deref().map(CheckBody::all),
            persistent: self.persistent.then_some(true),
        }
    }

    /// Copies the address, metadata and other data from `record`, the instance as the cluster
    /// stores it. TTL, session and options stay as they are.
    pub fn update(&mut self, record: Instance) {
        *self = Self {
            ip: record.ip.into(),
            // Only Sentinel's clients can register a port number that does not fit.
            port: record.port.try_into().unwrap_or(self.port),
            hostname: record.hostname.into(),
            version: record.version.into(),
            zone: record.zone.into(),
            weight: Some(record.weight),
            metadata: record.metadata.iter().map(|(k, v)| (k.into(), v.into())).collect(),
            tags: record.tags.into_iter().map(Into::into).collect(),
            payload: record.payload.0,
            health: record.health.map(Health::from).unwrap_or_default(),
            checks: record.checks.map(results),
            ..std::mem::take(self)
        };
    }
}

impl Client {
    /// Registers an instance, or updates it if it is live. To also send the heartbeats that it
    /// needs, use [`Client::keep_alive`].
    ///
    /// # Errors
    /// See [`Client::send`].
    pub async fn register(
        &self,
        app: &str,
        id: &str,
        registration: &Registration,
    ) -> Result<Registered, Error> {
        self.send(registration.call(app, id)?).await?.json()
    }

    /// Sets the health of a registered instance. The cluster writes nothing if the health is
    /// unchanged.
    ///
    /// # Errors
    /// Fails with `unknown-instance` if the instance does not exist. See [`Client::send`] for other
    /// errors.
    pub async fn set_health(&self, app: &str, id: &str, health: &Health) -> Result<(), Error> {
        let call = Call::put(path(&["v1", "apps", app, "instances", id, "health"])?);
        self.send(call.json(&HealthBody::from(health))?).await.map(drop)
    }

    /// Registers a new incarnation of the instance, immediately replacing any live instance with
    /// the same id.
    ///
    /// Each request has a precondition: either that there is no live instance, or that the live
    /// instance was last changed at a given revision. That makes retries safe. If a delayed request
    /// arrives after its retry has succeeded, the delayed request fails its precondition and
    /// replaces nothing.
    pub(super) async fn take_over(
        &self,
        app: &str,
        id: &str,
        registration: &Registration,
    ) -> Result<Registered, Error> {
        let registration = Registration { takeover: false, ..registration.clone() };
        let mut replaces = None;
        for _ in 1..TAKEOVER_ATTEMPTS_MAX {
            match self.replace(app, id, &registration, replaces).await {
                Err(error)
                    if matches!(
                        error.code(),
                        Some(Code::InstanceExists | Code::PreconditionFailed)
                    ) => {}
                result => return result,
            }
            replaces = match self.record(app, id, self.timeouts()).await {
                Ok(record) => Some(record.revision),
                Err(error)
                    if matches!(error.code(), Some(Code::UnknownInstance | Code::UnknownApp)) =>
                {
                    None
                }
                Err(error) => return Err(error),
            };
        }
        self.replace(app, id, &registration, replaces).await
    }

    /// Registers a new incarnation, provided that the live instance was last changed at the
    /// revision given in `replaces`. If that argument is `None`, the call succeeds only if there is
    /// no live instance.
    async fn replace(
        &self,
        app: &str,
        id: &str,
        registration: &Registration,
        replaces: Option<Revision>,
    ) -> Result<Registered, Error> {
        let call = registration.call(app, id)?;
        let call = match replaces {
            None => call.if_absent(),
            Some(revision) => call
                .params(&RegisterParams { takeover: true, create_app: None })?
                .if_unchanged_since(revision),
        };
        self.send(call.idempotent()).await?.json()
    }

    /// Lists the instances of an app whose state is one of `states`, or all instances if `states`
    /// is empty. The list is a consistent snapshot at one revision.
    ///
    /// To find the instances that should get traffic, ask for both `up` and `suspect`. An instance
    /// is suspect if it stopped sending heartbeats at the same time as many other instances. In
    /// that case a network failure is more likely than a dead instance.
    ///
    /// # Errors
    /// See [`Client::send`]. `unknown-app` if the app does not exist.
    pub async fn instances(&self, app: &str, states: &[&str]) -> Result<Vec<Instance>, Error> {
        let list = Call::get(path(&["v1", "apps", app, "instances"])?);
        let state = (!states.is_empty()).then(|| states.join(","));
        self.whole_list(&list, &SearchParams { state, ..SearchParams::default() }).await
    }

    /// Searches all readable apps for instances whose app, id, address, host name, zone, version,
    /// tags or metadata contain `text`, ignoring case. The result is a consistent snapshot at one
    /// revision.
    ///
    /// # Errors
    /// See [`Client::send`].
    pub async fn search(&self, text: &str) -> Result<Vec<Instance>, Error> {
        let search = SearchParams { q: Some(text.into()), ..SearchParams::default() };
        self.whole_list(&Call::get("/v1/instances".into()), &search).await
    }

    async fn whole_list(&self, list: &Call, search: &SearchParams) -> Result<Vec<Instance>, Error> {
        for _ in 1..LIST_ATTEMPTS_MAX {
            match self.all_pages(list, search).await {
                // The request for a later page went to another node, but only the node that sent
                // the first page keeps the list at that revision. Start again.
                Err(error) if error.is(Code::Compacted) => {}
                result => return result,
            }
        }
        self.all_pages(list, search).await
    }

    async fn all_pages(&self, list: &Call, search: &SearchParams) -> Result<Vec<Instance>, Error> {
        let mut instances = Vec::new();
        let mut cursor = None;
        loop {
            let call = list.clone().params(&PageParams { limit: Some(PAGE), cursor })?;
            let page: InstanceList = self.send(call.params(search)?).await?.json()?;
            instances.extend(page.instances);
            cursor = page.next_cursor;
            if cursor.is_none() {
                return Ok(instances);
            }
        }
    }

    /// Reads the record of a live instance.
    pub(super) async fn record(
        &self,
        app: &str,
        id: &str,
        timeouts: Timeouts,
    ) -> Result<Instance, Error> {
        self.send(Call::get(instance(app, id)?).within(timeouts)).await?.json()
    }

    /// Deregisters an instance. If `incarnation` is given, only the registration with that
    /// incarnation is removed, and a newer registration of the same id is not affected.
    ///
    /// # Errors
    /// Fails with `unknown-instance` if the instance does not exist. However, the call succeeds if
    /// it was retried and an earlier attempt may have removed the instance. See [`Client::send`]
    /// for other errors.
    pub async fn deregister(
        &self,
        app: &str,
        id: &str,
        incarnation: Option<Incarnation>,
    ) -> Result<(), Error> {
        let params = DeregisterParams { incarnation, reason: None };
        let call = Call::delete(instance(app, id)?).params(&params)?;
        self.delete(call, Code::UnknownInstance).await
    }

    /// Sends a heartbeat.
    pub(super) async fn heartbeat(
        &self,
        registered: &Registered,
        timeouts: Timeouts,
    ) -> Result<RenewedView, Error> {
        let path =
            path(&["v1", "apps", &registered.app, "instances", &registered.id, "heartbeat"])?;
        let params = HeartbeatParams {
            incarnation: Some(registered.incarnation),
            ..HeartbeatParams::default()
        };
        self.send(Call::put(path).params(&params)?.within(timeouts)).await?.json()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_registration_is_serialized_for_the_api() {
        let registration = Registration {
            ip: "10.0.0.1".into(),
            port: 8719,
            payload: vec![1, 2, 255],
            ttl: Some(Duration::from_millis(1_500)),
            ..Default::default()
        };
        assert_eq!(
            serde_json::to_string(&registration.body()).expect("JSON"),
            r#"{"ip":"10.0.0.1","port":8719,"hostname":"","version":"","zone":"","metadata":{},"payload":"AQL/","ttl":"1s500ms"}"#
        );
    }
}
