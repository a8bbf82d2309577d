//! `catalog/register` and `catalog/deregister`, by which services without an agent get in. The service `ID`
//! of the node `NODE` is the persistent instance `ID@NODE`, and nobody runs its checks.
//!
//! Roster has no record of such a node, so each of its services has a copy of its address, metadata and
//! checks. A token shares these only among the apps that it may join, so no team redirects another's service.

use std::collections::BTreeMap;

use axum::extract::State;
use axum::routing::put;
use axum::{Json, Router};
use bytes::Bytes;
use http::{StatusCode, Uri};
use roster_client::{Code, Error, Health, HealthStatus, Instance, Registration};
use roster_registry::access::Level;
use roster_wire::consul::{Extras, OutsideNode};
use roster_wire::instance::{id_on_host, service_id};
use serde_json::Map;

use super::messages::{self, Fields};
use super::reads::{query, require_own};
use super::{Refusal, bad_request, failed, forbidden, identify};
use crate::checks::short;
use crate::service::validate_host;
use crate::{Agent, Service, Settings};

/// Maximum number of attempts at a change. More than one is needed only while others write.
const ATTEMPTS_MAX: usize = 8;

/// Fields of a request, of its service and of its checks that are accepted and have no effect.
const IGNORED: [&str; 6] =
    ["Locality", "Namespace", "Partition", "PeerName", "Token", "WriteRequest"];
const IGNORED_OF_SERVICE: [&str; 5] =
    ["ContentHash", "CreateIndex", "Datacenter", "ModifyIndex", "PeerName"];
const IGNORED_OF_CHECK: [&str; 11] = [
    "CreateIndex",
    "Definition",
    "ExposedPort",
    "ModifyIndex",
    "Namespace",
    "Node",
    "Notes",
    "Partition",
    "ServiceName",
    "ServiceTags",
    "Type",
];

pub(super) fn router(agent: &Agent) -> Router {
    Router::new()
        .route("/v1/catalog/register", put(register))
        .route("/v1/catalog/deregister", put(deregister))
        .with_state(agent.clone())
}

/// A service of an outside node.
#[derive(Clone)]
struct Member {
    app: String,
    /// Without the node's name.
    id: String,
    record: Registration,
    extras: Extras,
    may_join: bool,
}

/// The body of `catalog/register`.
struct Addition {
    node: String,
    address: Option<String>,
    /// Without checks.
    details: OutsideNode,
    skips_node_update: bool,
    service: Option<Service>,
    checks: Vec<Check>,
}

struct Check {
    id: String,
    /// `None` for a check of the whole node.
    service: Option<String>,
    /// `None` if it passes.
    failure: Option<String>,
}

async fn register(
    State(agent): State<Agent>,
    uri: Uri,
    body: Bytes,
) -> Result<Json<bool>, Refusal> {
    let mut fields = Fields::parse(&body).map_err(bad_request)?;
    require_home(&agent, &uri, &mut fields).await?;
    let addition = Addition::parse(fields).map_err(bad_request)?;
    change(&agent, &addition.node, |members| addition.apply(members)).await
}

async fn deregister(
    State(agent): State<Agent>,
    uri: Uri,
    body: Bytes,
) -> Result<Json<bool>, Refusal> {
    let mut fields = Fields::parse(&body).map_err(bad_request)?;
    require_home(&agent, &uri, &mut fields).await?;
    let is_about_service = Fields::names(&body, "ServiceID");
    let parse = || {
        let node: String = fields.take("Node")?.ok_or("Node is missing")?;
        let (service, check) = (fields.take::<String>("ServiceID")?, fields.take("CheckID")?);
        fields.take::<String>("Address")?;
        fields.end(&IGNORED).map(|()| (node, service, check))
    };
    let (node, service, check): (_, _, Option<String>) = parse().map_err(bad_request)?;
    let apply = |members: &mut Vec<Member>| {
        match (&service, &check) {
            (Some(service), _) => members.retain(|it| it.id != *service || !it.record.persistent),
            (None, Some(check)) => members.iter_mut().for_each(|it| it.forget_check(check)),
            // In Consul, a variable that is not set removes a whole node.
            (None, None) if is_about_service && !members.is_empty() => {
                return Err(bad_request(
                    "ServiceID is empty, so nothing was removed; leave the field out to remove all \
                     services of the node",
                ));
            }
            (None, None) => members.retain(|it| !it.record.persistent),
        }
        Ok(())
    };
    change(&agent, &node, apply).await
}

/// Fails if the query or the body names another datacentre. Consul would ignore the query.
async fn require_home(agent: &Agent, uri: &Uri, fields: &mut Fields) -> Result<(), Refusal> {
    query(agent, uri).await?;
    let datacenter = fields.take::<String>("Datacenter").map_err(bad_request)?;
    require_own(agent, datacenter.as_deref()).await
}

/// Reads the services of a node, and writes what `apply` changes in them.
async fn change(
    agent: &Agent,
    node: &str,
    apply: impl Fn(&mut Vec<Member>) -> Result<(), Refusal>,
) -> Result<Json<bool>, Refusal> {
    let client = &agent.0.client;
    let (_, grants) = identify(client).await.map_err(failed)?;
    for _ in 0..ATTEMPTS_MAX {
        let found = client.search(&id_on_host("", node)).await.map_err(failed)?;
        let member = |it: Instance| {
            let may_join = grants.require(Level::Join, &it.app).is_ok();
            Some((Member::of(&it, node, may_join)?, it))
        };
        let before = Vec::from_iter(found.into_iter().filter_map(member));
        let mut after = Vec::from_iter(before.iter().map(|(member, _)| member.clone()));
        apply(&mut after)?;
        let is_gone = |(old, _): &&(Member, _)| !after.iter().any(|it| it.is(old));
        let (gone, foreign): (Vec<_>, Vec<_>) =
            before.iter().filter(is_gone).partition(|(member, _)| member.may_join);
        if let ([], [(Member { app, .. }, _), ..]) = (&gone[..], &foreign[..]) {
            return Err(forbidden(format!("the token needs the grant \"join {app}\"")));
        }
        let write = async {
            // A new service comes first, since the cluster may refuse it.
            for member in after.iter().rev() {
                let old = before.iter().find(|(old, _)| old.is(member));
                if old.is_some_and(|(old, _)| old.registration() == member.registration()) {
                    continue;
                }
                let id = id_on_host(&member.id, &member.record.hostname);
                let call = member.registration().call(&member.app, &id)?;
                let call = match old {
                    Some((_, old)) => call.if_unchanged_since(old.revision),
                    None => call.if_absent(),
                };
                client.send(call.idempotent()).await?;
            }
            for (_, old) in &gone {
                client.deregister(&old.app, &old.id, Some(old.incarnation)).await?;
            }
            Ok(())
        };
        let written: Result<(), Error> = write.await;
        agent.0.cache.doubt();
        if !written.as_ref().is_err_and(is_conflict) {
            return written.map(|()| Json(true)).map_err(failed);
        }
    }
    let why = format!("somebody else keeps changing the services of {node:?}; try again\n");
    Err((StatusCode::CONFLICT, why))
}

fn is_conflict(error: &Error) -> bool {
    [Code::InstanceExists, Code::PreconditionFailed, Code::StaleIncarnation, Code::UnknownInstance]
        .into_iter()
        .any(|code| error.is(code))
}

impl Addition {
    fn parse(mut fields: Fields) -> Result<Self, String> {
        let one = fields.take::<Map<_, _>>("Check")?;
        let more = fields.take::<Vec<Map<_, _>>>("Checks")?.unwrap_or_default();
        let checks = one.into_iter().chain(more).map(Fields::of).map(Check::parse);
        let addition = Self {
            node: fields.take("Node")?.ok_or("Node is missing")?,
            address: fields.take("Address")?,
            details: OutsideNode {
                id: fields.take("ID")?.unwrap_or_default(),
                meta: fields.take("NodeMeta")?.unwrap_or_default(),
                tagged_addresses: fields.take("TaggedAddresses")?.unwrap_or_default(),
                failing: BTreeMap::new(),
            },
            skips_node_update: fields.take("SkipNodeUpdate")?.unwrap_or_default(),
            service: fields.take("Service")?.map(Fields::of).map(service).transpose()?,
            checks: checks.collect::<Result<_, _>>()?,
        };
        fields.end(&IGNORED).map(|()| addition)
    }

    fn apply(&self, members: &mut Vec<Member>) -> Result<(), Refusal> {
        let node = &self.node;
        if members.iter().any(|it| it.may_join && !it.record.persistent) {
            return Err(bad_request(format!(
                "{node:?} is a host with an agent; use its /v1/agent/service/register, or another Node"
            )));
        }
        let known = members.iter().find(|it| it.may_join).cloned();
        let (address, mut details) = match (&known, &self.address) {
            (Some(known), _) if self.skips_node_update => {
                (known.node_address().to_owned(), known.extras.node.clone())
            }
            (_, Some(address)) => (address.clone(), self.details.clone()),
            (_, None) => return Err(bad_request("Address is missing")),
        };
        details.failing = known.iter().flat_map(|it| it.extras.node.failing.clone()).collect();
        let host = Settings::new(known.as_ref().map_or(node, |it| &it.record.hostname), &address);
        validate_host(&host).map_err(|why| bad_request(format!("Node or Address: {why}")))?;
        match &self.service {
            Some(service) => {
                let replaced = members.extract_if(.., |it| it.may_join && it.id == service.id());
                let failing = replaced.flat_map(|old| old.extras.failing).collect();
                members.push(Member::new(service, &host, failing));
            }
            None if known.is_some() => {}
            None => {
                return Err(bad_request(format!(
                    "Roster keeps no node without a service; register {node:?} together with one"
                )));
            }
        }
        let mut own = Vec::from_iter(members.iter_mut().filter(|it| it.may_join));
        own.iter_mut().for_each(|it| it.set_node(&address, details.clone()));
        self.checks.iter().try_for_each(|check| check.apply(&mut own))
    }
}

fn service(mut fields: Fields) -> Result<Service, String> {
    fields.refuse(&["Name"], "here the name of a service is in its field Service")?;
    fields
        .refuse(&["Check", "Checks"], "here checks stand beside the service, with a ServiceID")?;
    fields.ignore(&IGNORED_OF_SERVICE);
    messages::service_named_by("Service", fields)
}

impl Check {
    fn parse(mut fields: Fields) -> Result<Self, String> {
        let (id, name) = (fields.take::<String>("CheckID")?, fields.take::<String>("Name")?);
        let id = id.or_else(|| name.clone()).ok_or("a check needs a CheckID or a Name")?;
        let passes = match fields.take::<String>("Status")?.as_deref() {
            Some("unknown") => true,
            status => status.map_or(Ok(false), messages::passes)?,
        };
        let texts = [name.or_else(|| Some(id.clone())), fields.take("Output")?];
        let text = short(&Vec::from_iter(texts.into_iter().flatten()).join(": "));
        let service = fields.take("ServiceID")?;
        fields.end(&IGNORED_OF_CHECK)?;
        Ok(Self { id, service, failure: (!passes).then_some(text) })
    }

    fn apply(&self, members: &mut [&mut Member]) -> Result<(), Refusal> {
        if let Some(id) = self.service.as_ref().filter(|id| members.iter().all(|it| it.id != **id))
        {
            return Err(bad_request(format!("the node has no service with the ServiceID {id:?}")));
        }
        for member in members {
            member.forget_check(&self.id);
            let failing = match &self.service {
                None => &mut member.extras.node.failing,
                Some(id) if *id == member.id => &mut member.extras.failing,
                Some(_) => continue,
            };
            failing.extend(self.failure.clone().map(|text| (self.id.clone(), text)));
        }
        Ok(())
    }
}

impl Member {
    fn new(service: &Service, host: &Settings, failing: BTreeMap<String, String>) -> Self {
        // Without an address of its own, the service follows that of its node.
        let node_address = service.ip.as_ref().map(|_| host.ip.clone());
        Self {
            app: service.name.clone(),
            id: service.id().into(),
            record: Registration {
                persistent: true,
                payload: Vec::new(),
                ..service.registration(host)
            },
            extras: Extras { node_address, failing, ..service.consul.clone() },
            may_join: true,
        }
    }

    /// Returns `None` unless the instance is a service of this node, named in any case.
    fn of(instance: &Instance, node: &str, may_join: bool) -> Option<Self> {
        let payload = &instance.payload.0;
        let is_of_node = instance.hostname.eq_ignore_ascii_case(node)
            && (payload.is_empty() || Extras::are_in(payload));
        let id = service_id(&instance.id, &instance.hostname).filter(|_| is_of_node)?;
        let mut record =
            Registration { persistent: instance.persistent, ..Registration::default() };
        record.update(instance.clone());
        let (app, extras) = (instance.app.as_str().into(), Extras::of(payload));
        Some(Self { app, id: id.into(), record, extras, may_join })
    }

    fn is(&self, other: &Self) -> bool {
        (&self.app, &self.id, &self.record.hostname)
            == (&other.app, &other.id, &other.record.hostname)
    }

    fn node_address(&self) -> &str {
        self.extras.node_address.as_ref().unwrap_or(&self.record.ip)
    }

    fn set_node(&mut self, address: &str, node: OutsideNode) {
        *self.extras.node_address.as_mut().unwrap_or(&mut self.record.ip) = address.into();
        self.extras.node = node;
    }

    fn forget_check(&mut self, id: &str) {
        if self.may_join {
            self.extras.failing.remove(id);
            self.extras.node.failing.remove(id);
        }
    }

    /// Returns its record, with the health that follows from the checks.
    fn registration(&self) -> Registration {
        let failing = self.extras.node.failing.values().chain(self.extras.failing.values());
        let health = match &Vec::from_iter(failing.map(String::as_str))[..] {
            [] => Health::default(),
            texts => Health::new(HealthStatus::Unhealthy, short(&texts.join("; "))),
        };
        Registration { health, payload: self.extras.to_payload(), ..self.record.clone() }
    }
}
