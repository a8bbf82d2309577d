//! The `catalog/register` and `catalog/deregister` endpoints, which manage external services
//! (services without an agent). Each service is stored as a persistent instance named `ID@NODE`,
//! where `ID` is the service id and `NODE` is the Consul node name. The service's checks are never
//! run.
//!
//! Roster has no record for an external node, so each service stores a copy of the node's address,
//! metadata and checks. A request updates a copy only if the request's token may register instances
//! in that service's app. This prevents one team from redirecting another team's service.

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::routing::put;
use axum::{Json, Router};
use bytes::Bytes;
use http::{StatusCode, Uri};
use roster_client::{
    Call, Client, Code, Error, Health, HealthStatus, Instance, Registration, path,
};
use roster_registry::access::{Grants, Level};
use roster_wire::consul::{Extras, OutsideNode};
use roster_wire::host::ExternalServices;
use roster_wire::instance::{id_on_host, service_id};
use serde_json::{Map, Value};
use tokio::sync::Mutex;
use tokio::time::sleep;

use super::reads::require_own;
use super::rejection::{Rejection, bad_request, failed, forbidden};
use super::request::{detached, identify, parameter};
use crate::cache::Cache;
use crate::checks::short;
use crate::consul_schema::{self, Fields};
use crate::error::ValidationError;
use crate::service::{Service, validate_host};
use crate::settings::Settings;
use crate::tasks::Tasks;

/// Maximum number of read-modify-write rounds for one change. More than two are needed only when
/// there are concurrent writers.
const ROUNDS_MAX: u32 = 12;
/// How much the maximum random backoff grows after each failed read-modify-write attempt.
const PAUSE_PER_ROUND: Duration = Duration::from_millis(40);

/// Top-level request fields that are accepted but ignored.
const IGNORED: [&str; 6] =
    ["Locality", "Namespace", "Partition", "PeerName", "Token", "WriteRequest"];
/// Service fields that are accepted but ignored.
const IGNORED_OF_SERVICE: [&str; 5] =
    ["ContentHash", "CreateIndex", "Datacenter", "ModifyIndex", "PeerName"];
/// Check fields that are accepted but ignored.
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

pub(super) fn router(client: Client, cache: Arc<Cache>, tasks: Tasks) -> Router {
    Router::new()
        .route("/v1/catalog/register", put(register))
        .route("/v1/catalog/deregister", put(deregister))
        .with_state(Arc::new(Catalog { client, cache, tasks, lock: Arc::default() }))
}

struct Catalog {
    client: Client,
    /// The cache of the local datacenter.
    cache: Arc<Cache>,
    tasks: Tasks,
    /// Serializes catalog changes within this agent, so conflicts arise only between agents.
    lock: Arc<Mutex<()>>,
}

/// A service on an external node.
#[derive(Clone)]
struct Member {
    app: String,
    /// The service id, without the `@NODE` suffix.
    id: String,
    record: Registration,
    extras: Extras,
    may_join: bool,
}

/// The body of `catalog/register`.
struct Addition {
    node: String,
    address: Option<String>,
    /// The node's details, excluding its checks.
    details: OutsideNode,
    skips_node_update: bool,
    service: Option<Service>,
    checks: Vec<Check>,
}

struct Check {
    id: String,
    /// The id of the checked service, or `None` for a node-level check.
    service: Option<String>,
    /// The failure message, or `None` if the check passes.
    failure: Option<String>,
}

async fn register(
    State(catalog): State<Arc<Catalog>>,
    uri: Uri,
    body: Bytes,
) -> Result<Json<bool>, Rejection> {
    let addition = Addition::parse(catalog.fields(&uri, &body).await?).map_err(bad_request)?;
    catalog.reject_host(&addition.node).await?;
    catalog.change(addition.node.clone(), move |members| addition.apply(members)).await
}

async fn deregister(
    State(catalog): State<Arc<Catalog>>,
    uri: Uri,
    body: Bytes,
) -> Result<Json<bool>, Rejection> {
    let mut fields = catalog.fields(&uri, &body).await?;
    let is_about_service = Fields::names(&body, "ServiceID");
    let parse = || {
        let node: String = fields.take("Node")?.ok_or("Node is missing")?;
        let service = fields.take::<String>("ServiceID")?;
        let check = fields.take("CheckID")?;
        fields.take::<String>("Address")?;
        fields.end(&IGNORED).map(|()| (node, service, check))
    };
    let (node, service, check): (_, _, Option<String>) = parse().map_err(bad_request)?;
    let apply = move |members: &mut Vec<Member>| {
        match (&service, &check) {
            (Some(service), _) => members.retain(|it| it.id != *service),
            (None, Some(check)) => members.iter_mut().for_each(|it| it.forget_check(check)),
            // Consul would remove the whole node here, even if the cause is just an unset variable.
            (None, None) if is_about_service && !members.is_empty() => {
                return Err(bad_request(
                    "ServiceID is empty, so nothing was removed; leave the field out to remove all \
                     services of the node",
                ));
            }
            (None, None) => members.clear(),
        }
        Ok(())
    };
    catalog.change(node, apply).await
}

impl Catalog {
    /// Parses a request body. Fails if the body or the query string names a datacenter other than
    /// the local one. This is stricter than Consul, which ignores the query string.
    async fn fields(&self, uri: &Uri, body: &[u8]) -> Result<Fields, Rejection> {
        let mut fields = Fields::parse(body).map_err(bad_request)?;
        let in_body = fields.take::<String>("Datacenter").map_err(bad_request)?;
        for named in [in_body, parameter(uri, "dc"), parameter(uri, "datacenter")] {
            let named = named.as_deref().filter(|it| !it.is_empty());
            require_own(&self.cache, named, "because the agent cannot write to other datacenters")
                .await?;
        }
        Ok(fields)
    }

    /// Fails if `node` is a host that runs an agent. In Consul, a service registered on such a host
    /// through the catalog would be removed by the host's agent.
    async fn reject_host(&self, node: &str) -> Result<(), Rejection> {
        if !external_services(&self.client, node).await.map_err(failed)?.has_agent {
            return Ok(());
        }
        // The agent does not count if the name belongs to another token's external node.
        let call = Call::get(path(&["v1", "health", "node", node]).map_err(failed)?);
        let checks = self.client.send(call).await.and_then(|it| it.json::<Vec<Value>>());
        if checks.map_err(failed)?.iter().any(|check| check["CheckID"] == "serfHealth") {
            return Err(bad_request(format!(
                "the host {node:?} runs its own agent; register the service with that agent at \
                 /v1/agent/service/register, or choose a different name in the Node field"
            )));
        }
        Ok(())
    }

    /// Updates the services of a node with `apply`. Repeats until a round has nothing left to
    /// write, so that a service added concurrently by another agent is updated too.
    async fn change(
        self: Arc<Self>,
        node: String,
        apply: impl Fn(&mut Vec<Member>) -> Result<(), Rejection> + Send + Sync + 'static,
    ) -> Result<Json<bool>, Rejection> {
        let tasks = self.tasks.clone();
        let guard = self.lock.clone().lock_owned().await;
        let rounds = async move {
            let client = &self.client;
            let _guard = guard;
            let (_, grants) = identify(client).await.map_err(failed)?;
            let mut is_written = false;
            for round in 0..ROUNDS_MAX {
                let before = read(client, &node, &grants).await.map_err(failed)?;
                let mut after = Vec::from_iter(before.iter().map(|(member, _)| member.clone()));
                let planned = apply(&mut after).and_then(|()| plan(&before, &after));
                let writes = match planned {
                    Ok(writes) if !writes.is_empty() => writes,
                    Err(rejection) if !is_written => return Err(rejection),
                    Ok(_) | Err(_) => return Ok(Json(true)),
                };
                let written = write(client, writes).await;
                self.cache.invalidate();
                match written {
                    Ok(()) => is_written = true,
                    Err(why) if is_conflict(&why) => {}
                    Err(why) => return Err(failed(why)),
                }
                sleep(PAUSE_PER_ROUND.mul_f64(fastrand::f64()) * round).await;
            }
            let why =
                format!("another client keeps changing the services of {node:?}; try again\n");
            if is_written { Ok(Json(true)) } else { Err((StatusCode::CONFLICT, why)) }
        };
        detached(&tasks, rounds).await
    }
}

/// Returns the Consul services of a node, oldest first. Each service is paired with the Roster
/// instance that represents it.
async fn read(
    client: &Client,
    node: &str,
    grants: &Grants,
) -> Result<Vec<(Member, Instance)>, Error> {
    let mut found = external_services(client, node).await?.instances;
    found.sort_by_key(|instance| instance.incarnation);
    let member = |it: Instance| {
        let may_join = grants.require(Level::Join, &it.app).is_ok();
        Some((Member::of(&it, node, may_join)?, it))
    };
    Ok(found.into_iter().filter_map(member).collect())
}

async fn external_services(client: &Client, node: &str) -> Result<ExternalServices, Error> {
    match client.send(Call::get(path(&["v1", "hosts", node, "external-services"])?)).await {
        // Nodes of Roster 0.1 can only search all instances.
        Err(why) if why.is(Code::UnknownRoute) => {
            let instances = client.search(&id_on_host("", node)).await?;
            Ok(ExternalServices { instances, has_agent: true })
        }
        response => response?.json(),
    }
}

enum Write<'a> {
    /// Stores a Consul service as a Roster instance. The second field is the existing instance to
    /// replace, if any.
    Put(&'a Member, Option<&'a Instance>),
    Delete(&'a Instance),
}

/// Returns the writes that change a node's list of services from `before` to `after`. The write
/// that adds a new service comes first. If the cluster rejects that write, the list is therefore
/// left unchanged.
fn plan<'a>(
    before: &'a [(Member, Instance)],
    after: &'a [Member],
) -> Result<Vec<Write<'a>>, Rejection> {
    let mut old = BTreeMap::from_iter(before.iter().map(|it| (it.0.key(), it)));
    let mut writes = Vec::new();
    for member in after.iter().rev() {
        let known = old.remove(&member.key());
        if known.is_none_or(|(known, _)| known.registration() != member.registration()) {
            writes.push(Write::Put(member, known.map(|(_, instance)| instance)));
        }
    }
    let (gone, foreign): (Vec<_>, Vec<_>) = old.into_values().partition(|(it, _)| it.may_join);
    if let ([], [(Member { app, .. }, _), ..]) = (&gone[..], &foreign[..]) {
        return Err(forbidden(format!("the token needs the grant \"join {app}\"")));
    }
    writes.extend(gone.into_iter().map(|(_, instance)| Write::Delete(instance)));
    Ok(writes)
}

async fn write(client: &Client, writes: Vec<Write<'_>>) -> Result<(), Error> {
    for write in writes {
        match write {
            Write::Put(member, replaces) => {
                let id = id_on_host(&member.id, &member.record.hostname);
                let call = member.registration().call(&member.app, &id)?;
                let call = match replaces {
                    Some(old) => call.if_unchanged_since(old.revision),
                    None => call.if_absent(),
                };
                client.send(call.idempotent()).await?;
            }
            Write::Delete(old) => {
                client.deregister(&old.app, &old.id, Some(old.incarnation)).await?;
            }
        }
    }
    Ok(())
}

fn is_conflict(error: &Error) -> bool {
    [Code::InstanceExists, Code::PreconditionFailed, Code::StaleIncarnation, Code::UnknownInstance]
        .into_iter()
        .any(|code| error.is(code))
}

impl Addition {
    fn parse(mut fields: Fields) -> Result<Self, ValidationError> {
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

    fn apply(&self, members: &mut Vec<Member>) -> Result<(), Rejection> {
        let node = &self.node;
        let known = members.iter().find(|it| it.may_join).cloned();
        let (address, details) = match (&known, &self.address) {
            (Some(known), _) if self.skips_node_update => {
                (known.node_address().to_owned(), known.extras.node.clone())
            }
            (_, Some(address)) => (address.clone(), self.details.clone()),
            (_, None) => return Err(bad_request("Address is missing")),
        };
        let host = Settings::new(known.as_ref().map_or(node, |it| &it.record.hostname), &address);
        validate_host(&host).map_err(|why| bad_request(format!("Node or Address: {why}")))?;
        match &self.service {
            Some(service) => {
                let replaced = members.extract_if(.., |it| it.may_join && it.id == service.id());
                let failing = replaced.flat_map(|old| old.extras.failing).collect();
                let mut member = Member::new(service, &host, failing);
                member.extras.node = known.map(|it| it.extras.node).unwrap_or_default();
                members.push(member);
            }
            None if known.is_some() => {}
            None => {
                return Err(bad_request(format!(
                    "Roster does not store nodes without services; register {node:?} with a service"
                )));
            }
        }
        let mut own = Vec::from_iter(members.iter_mut().filter(|it| it.may_join));
        own.iter_mut().for_each(|it| it.set_node(&address, details.clone()));
        self.checks.iter().try_for_each(|check| check.apply(&mut own))
    }
}

fn service(mut fields: Fields) -> Result<Service, ValidationError> {
    fields.reject(&["Name"], "this endpoint takes the service name in the field Service")?;
    fields.reject(
        &["Check", "Checks"],
        "this endpoint takes checks at the top level, with a ServiceID",
    )?;
    fields.ignore(&IGNORED_OF_SERVICE);
    consul_schema::service_named_by("Service", fields)
}

impl Check {
    fn parse(mut fields: Fields) -> Result<Self, ValidationError> {
        let id = fields.take::<String>("CheckID")?;
        let name = fields.take::<String>("Name")?;
        let id = id.or_else(|| name.clone()).ok_or("a check needs a CheckID or a Name")?;
        let passes = match fields.take::<String>("Status")?.as_deref() {
            Some("unknown") => true,
            status => status.map_or(Ok(false), consul_schema::passes)?,
        };
        // The catalog shows one check per service, so only this message identifies the failing
        // check.
        let parts = [Some(id.clone()), name.filter(|it| *it != id), fields.take("Output")?];
        let message = short(&Vec::from_iter(parts.into_iter().flatten()).join(": "));
        let service = fields.take("ServiceID")?;
        fields.end(&IGNORED_OF_CHECK)?;
        Ok(Self { id, service, failure: (!passes).then_some(message) })
    }

    fn apply(&self, members: &mut [&mut Member]) -> Result<(), Rejection> {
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
            failing.extend(self.failure.clone().map(|message| (self.id.clone(), message)));
        }
        Ok(())
    }
}

impl Member {
    fn new(service: &Service, host: &Settings, failing: BTreeMap<String, String>) -> Self {
        // A service without its own address uses the node's address.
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

    /// Converts an instance to an external service, which is a service registered through Consul's
    /// catalog API. Returns `None` unless the instance is such a service and belongs to the Consul
    /// node `node`. Node names are compared case-insensitively.
    fn of(instance: &Instance, node: &str, may_join: bool) -> Option<Self> {
        let payload = &instance.payload.0;
        let is_of_node = instance.persistent
            && instance.hostname.eq_ignore_ascii_case(node)
            && (payload.is_empty() || Extras::are_in(payload));
        let id = service_id(&instance.id, &instance.hostname).filter(|_| is_of_node)?;
        let mut record = Registration { persistent: true, ..Registration::default() };
        record.update(instance.clone());
        let app = instance.app.as_str().into();
        let extras = Extras::of(payload);
        Some(Self { app, id: id.into(), record, extras, may_join })
    }

    fn key(&self) -> [&str; 3] {
        [&self.app, &self.id, &self.record.hostname]
    }

    fn node_address(&self) -> &str {
        self.extras.node_address.as_ref().unwrap_or(&self.record.ip)
    }

    /// Updates the node's address and details, and preserves its checks.
    fn set_node(&mut self, address: &str, node: OutsideNode) {
        *self.extras.node_address.as_mut().unwrap_or(&mut self.record.ip) = address.into();
        self.extras.node = OutsideNode { failing: take(&mut self.extras.node.failing), ..node };
    }

    fn forget_check(&mut self, id: &str) {
        if self.may_join {
            self.extras.failing.remove(id);
            self.extras.node.failing.remove(id);
        }
    }

    /// Returns the service's registration, with its health derived from the checks.
    fn registration(&self) -> Registration {
        let failing = self.extras.node.failing.values().chain(self.extras.failing.values());
        let health = match &Vec::from_iter(failing.map(String::as_str))[..] {
            [] => Health::default(),
            messages => Health::new(HealthStatus::Unhealthy, short(&messages.join("; "))),
        };
        Registration { health, payload: self.extras.to_payload(), ..self.record.clone() }
    }
}
