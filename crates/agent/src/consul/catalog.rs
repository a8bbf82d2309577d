//! The `catalog/register` and `catalog/deregister` endpoints, which manage external services
//! (services without an agent). Each service is stored as a persistent instance named `ID@NODE`,
//! where `ID` is the service id and `NODE` is the Consul node name. The service's checks are never
//! run.
//!
//! Each service stores a copy of its node's address, metadata and checks. A request updates a copy
//! only if the request's token may register instances in that service's app. This prevents one team
//! from redirecting another team's service. A node that is registered without any service is stored
//! as an external host, which only its owner can change.

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::routing::put;
use axum::{Json, Router};
use bytes::Bytes;
use http::{StatusCode, Uri};
use roster_client::{
    Call, CheckResult, CheckStatus, Client, Code, Error, Health, HealthStatus, Instance,
    Registration, path,
};
use roster_registry::access::{Grants, Level};
use roster_wire::check::{CheckBody, results};
use roster_wire::consul::{AGENT_CHECK, Extras, OutsideNode};
use roster_wire::host::{ExternalHostBody, ExternalServices};
use roster_wire::instance::{id_on_host, service_id};
use roster_wire::scalar::Base64;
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
use crate::publish::lacks_checks;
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
const IGNORED_OF_CHECK: [&str; 9] = [
    "CreateIndex",
    "ExposedPort",
    "ModifyIndex",
    "Namespace",
    "Node",
    "Partition",
    "ServiceName",
    "ServiceTags",
    "Type",
];

pub(super) fn router(client: Client, cache: Arc<Cache>, tasks: Tasks) -> Router {
    Router::new()
        .route("/v1/catalog/register", put(register))
        .route("/v1/catalog/deregister", put(deregister))
        .route("/v1/agent/force-leave/{*node}", put(force_leave))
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

/// An external node as the caller sees it.
#[derive(Clone)]
struct Node {
    /// The services, oldest first.
    members: Vec<Member>,
    /// The node's own record, if it has one.
    host: Option<ExternalHostBody>,
    /// True if the caller may write `host`.
    is_own: bool,
}

/// A service on an external node.
#[derive(Clone)]
struct Member {
    app: String,
    /// The service id, without the `@NODE` suffix.
    id: String,
    /// The record, apart from what [`Self::registration`] derives from the next two fields.
    record: Registration,
    extras: Extras,
    /// The checks of the service and of its node, sorted by id.
    checks: Vec<CheckResult>,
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
    result: CheckResult,
    /// The id of the checked service, or `None` for a node-level check.
    service: Option<String>,
    definition: Option<Map<String, Value>>,
}

async fn register(
    State(catalog): State<Arc<Catalog>>,
    uri: Uri,
    body: Bytes,
) -> Result<Json<bool>, Rejection> {
    let addition = Addition::parse(catalog.fields(&uri, &body).await?).map_err(bad_request)?;
    catalog.reject_host(&addition.node).await?;
    catalog.change(addition.node.clone(), move |node| addition.apply(node)).await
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
    let apply = move |Node { members, host, is_own }: &mut Node| {
        match (&service, &check) {
            (Some(service), _) => members.retain(|it| it.id != *service),
            (None, Some(check)) => {
                members.iter_mut().for_each(|it| it.forget_check(check));
                if let Some(host) = host.as_mut().filter(|_| *is_own) {
                    host.checks.retain(|it| it.id != *check);
                }
            }
            // Consul would remove the whole node here, even if the cause is just an unset variable.
            (None, None) if is_about_service && !members.is_empty() => {
                return Err(bad_request(
                    "ServiceID is empty, so nothing was removed; leave the field out to remove all \
                     services of the node",
                ));
            }
            (None, None) => {
                // Without services, the cluster gets to reject a caller that is not the owner.
                host.take_if(|_| *is_own || members.is_empty());
                members.clear();
            }
        }
        Ok(())
    };
    catalog.change(node, apply).await
}

/// Forgets a host whose agent has failed.
async fn force_leave(
    State(catalog): State<Arc<Catalog>>,
    Path(node): Path<String>,
) -> Result<(), Rejection> {
    let call = Call::delete(path(&["v1", "hosts", &node]).map_err(failed)?);
    catalog.client.send(call).await.map(drop).map_err(failed)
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
        if checks.map_err(failed)?.iter().any(|check| check["CheckID"] == AGENT_CHECK) {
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
        apply: impl Fn(&mut Node) -> Result<(), Rejection> + Send + Sync + 'static,
    ) -> Result<Json<bool>, Rejection> {
        let tasks = self.tasks.clone();
        let guard = self.lock.clone().lock_owned().await;
        let rounds = async move {
            let client = &self.client;
            let _guard = guard;
            let (token, grants) = identify(client).await.map_err(failed)?;
            let mut is_written = false;
            for round in 0..ROUNDS_MAX {
                let found = external_services(client, &node).await.map_err(failed)?;
                let before = members(found.instances, &node, &grants);
                let mut after = Node {
                    members: before.iter().map(|(member, _)| member.clone()).collect(),
                    host: found.host.clone(),
                    is_own: found.owner.is_none() || token.is_none() || found.owner == token,
                };
                let planned = apply(&mut after).and_then(|()| plan(&before, &after.members));
                let of_host =
                    (after.host != found.host).then_some(Write::Host(&node, after.host.as_ref()));
                let planned =
                    planned.map(|writes| Vec::from_iter(writes.into_iter().chain(of_host)));
                let writes = match planned {
                    Ok(writes) if !writes.is_empty() => writes,
                    Err(rejection) if !is_written => return Err(rejection),
                    Ok(_) | Err(_) => return Ok(Json(true)),
                };
                let written = write(client, writes).await;
                self.cache.invalidate();
                match written {
                    Ok(Written::Completely) => is_written = true,
                    // Another round would find the checks missing again.
                    Ok(Written::WithoutChecks) => return Ok(Json(true)),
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
fn members(mut found: Vec<Instance>, node: &str, grants: &Grants) -> Vec<(Member, Instance)> {
    found.sort_by_key(|instance| instance.incarnation);
    let member = |it: Instance| {
        let may_join = grants.require(Level::Join, &it.app).is_ok();
        Some((Member::of(&it, node, may_join)?, it))
    };
    found.into_iter().filter_map(member).collect()
}

async fn external_services(client: &Client, node: &str) -> Result<ExternalServices, Error> {
    match client.send(Call::get(path(&["v1", "hosts", node, "external-services"])?)).await {
        // Nodes of Roster 0.1 can only search all instances.
        Err(why) if why.is(Code::UnknownRoute) => {
            let instances = client.search(&id_on_host("", node)).await?;
            Ok(ExternalServices { instances, has_agent: true, ..ExternalServices::default() })
        }
        response => response?.json(),
    }
}

enum Write<'a> {
    /// Stores a Consul service as a Roster instance. The second field is the existing instance to
    /// replace, if any.
    Put(&'a Member, Option<&'a Instance>),
    Delete(&'a Instance),
    /// Stores or removes the record of the node with this name.
    Host(&'a str, Option<&'a ExternalHostBody>),
}

enum Written {
    Completely,
    /// The cluster is not upgraded yet, so only the failing checks were stored.
    WithoutChecks,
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

async fn write(client: &Client, writes: Vec<Write<'_>>) -> Result<Written, Error> {
    let mut written = Written::Completely;
    for write in writes {
        match write {
            Write::Put(member, replaces) => {
                let put = async |record: Registration| {
                    let call =
                        record.call(&member.app, &id_on_host(&member.id, &record.hostname))?;
                    let call = match replaces {
                        Some(old) => call.if_unchanged_since(old.revision),
                        None => call.if_absent(),
                    };
                    client.send(call.idempotent()).await.map(drop)
                };
                match put(member.registration()).await {
                    Err(why) if lacks_checks(&why) => {
                        put(member.registration_without_checks()).await?;
                        written = Written::WithoutChecks;
                    }
                    result => result?,
                }
            }
            Write::Delete(old) => {
                client.deregister(&old.app, &old.id, Some(old.incarnation)).await?;
            }
            Write::Host(name, host) => {
                let path = path(&["v1", "hosts", name])?;
                let call = match host {
                    Some(host) => Call::put(path).json(host)?,
                    None => Call::delete(path),
                };
                client.send(call).await?;
            }
        }
    }
    Ok(written)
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

    fn apply(&self, Node { members, host, is_own }: &mut Node) -> Result<(), Rejection> {
        let known = members.iter().find(|it| it.may_join).cloned();
        let stored = match (&known, &*host) {
            (Some(it), _) => {
                Some((it.node_address().to_owned(), it.extras.node.clone(), it.node_checks()))
            }
            (None, Some(it)) => Some((
                it.address.to_string(),
                Extras::of(&it.payload.0).node,
                results(it.checks.clone()),
            )),
            (None, None) => None,
        };
        let (address, details, node_checks) = match (stored, &self.address) {
            (Some(stored), _) if self.skips_node_update => stored,
            (stored, Some(address)) => {
                (address.clone(), self.details.clone(), stored.map(|it| it.2).unwrap_or_default())
            }
            (_, None) => return Err(bad_request("Address is missing")),
        };
        let name = known.as_ref().map_or(&self.node, |it| &it.record.hostname);
        let settings = Settings::new(name, &address);
        validate_host(&settings).map_err(|why| bad_request(format!("Node or Address: {why}")))?;
        if let Some(service) = &self.service {
            let mut member = Member::new(service, &settings, node_checks.clone());
            for old in members.extract_if(.., |it| it.may_join && it.id == service.id()) {
                member.checks = old.checks;
                member.extras.definitions = old.extras.definitions;
            }
            members.push(member);
        }
        let mut own = Vec::from_iter(members.iter_mut().filter(|it| it.may_join));
        own.iter_mut().for_each(|it| it.set_node(&address, details.clone()));
        self.checks.iter().try_for_each(|check| check.apply(&mut own))?;
        if own.is_empty() || (host.is_some() && *is_own) {
            let mut checks = node_checks;
            for check in &self.checks {
                checks.retain(|old| old.id != check.result.id);
                checks.extend(Some(check.result.clone()).filter(|it| it.is_of_host));
            }
            checks.sort_by(|one, other| one.id.cmp(&other.id));
            let payload = Base64(Extras { node: details, ..Extras::default() }.to_payload());
            *host = Some(ExternalHostBody {
                address: address.into(),
                payload,
                checks: CheckBody::all(&checks),
            });
        }
        Ok(())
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
        if id == AGENT_CHECK {
            return Err(format!("the check id {id:?} is reserved; use another one").into());
        }
        let status = match fields.take::<String>("Status")?.as_deref() {
            Some("unknown") => CheckStatus::Passing,
            status => status.map(consul_schema::status).transpose()?.unwrap_or_default(),
        };
        let mut text = |field| {
            Ok::<_, ValidationError>(
                short(&fields.take::<String>(field)?.unwrap_or_default()).into(),
            )
        };
        let notes = text("Notes")?;
        let output = text("Output")?;
        let service: Option<String> = fields.take("ServiceID")?;
        let definition = fields.take("Definition")?;
        fields.end(&IGNORED_OF_CHECK)?;
        let result = CheckResult {
            id: id.into(),
            name: short(&name.unwrap_or_default()).into(),
            status,
            notes,
            output,
            is_of_host: service.is_none(),
            ..CheckResult::default()
        };
        Ok(Self { result, service, definition })
    }

    fn apply(&self, members: &mut [&mut Member]) -> Result<(), Rejection> {
        if let Some(id) = self.service.as_ref().filter(|id| members.iter().all(|it| it.id != **id))
        {
            return Err(bad_request(format!("the node has no service with the ServiceID {id:?}")));
        }
        for member in members {
            let id = &self.result.id;
            member.forget_check(id);
            if self.service.as_ref().is_none_or(|service| *service == member.id) {
                member.checks.push(self.result.clone());
                member.checks.sort_by(|one, other| one.id.cmp(&other.id));
                let definition = self.definition.clone().filter(|_| self.service.is_some());
                member.extras.definitions.extend(definition.map(|it| (id.to_string(), it)));
            }
        }
        Ok(())
    }
}

impl Member {
    fn new(service: &Service, host: &Settings, checks: Vec<CheckResult>) -> Self {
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
            extras: Extras { node_address, ..service.consul.clone() },
            checks,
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
        let mut extras = Extras::of(payload);
        let critical = |failing: BTreeMap<String, String>, is_of_host| {
            failing.into_iter().map(move |(id, output)| CheckResult {
                id: id.into(),
                output: output.into(),
                is_of_host,
                ..CheckResult::default()
            })
        };
        let of_node = critical(take(&mut extras.node.failing), true);
        let failing = of_node.chain(critical(take(&mut extras.failing), false));
        let checks = record.checks.take().unwrap_or_else(|| failing.collect());
        Some(Self { app, id: id.into(), record, extras, checks, may_join })
    }

    fn key(&self) -> [&str; 3] {
        [&self.app, &self.id, &self.record.hostname]
    }

    fn node_address(&self) -> &str {
        self.extras.node_address.as_ref().unwrap_or(&self.record.ip)
    }

    fn node_checks(&self) -> Vec<CheckResult> {
        self.checks.iter().filter(|check| check.is_of_host).cloned().collect()
    }

    fn set_node(&mut self, address: &str, node: OutsideNode) {
        *self.extras.node_address.as_mut().unwrap_or(&mut self.record.ip) = address.into();
        self.extras.node = node;
    }

    fn forget_check(&mut self, id: &str) {
        if self.may_join {
            self.checks.retain(|check| check.id != id);
            self.extras.definitions.remove(id);
        }
    }

    fn critical_checks(&self) -> impl Iterator<Item = &CheckResult> {
        self.checks.iter().filter(|check| check.status == CheckStatus::Critical)
    }

    /// Returns the service's registration, with its health derived from the checks.
    fn registration(&self) -> Registration {
        let message = |CheckResult { id, name, output, .. }: &CheckResult| {
            let parts = [id.as_str(), if name == id { "" } else { name }, output];
            Vec::from_iter(parts.into_iter().filter(|part| !part.is_empty())).join(": ")
        };
        let health = match &Vec::from_iter(self.critical_checks().map(message))[..] {
            [] => Health::default(),
            messages => Health::new(HealthStatus::Unhealthy, short(&messages.join("; "))),
        };
        let payload = Extras { is_external: true, ..self.extras.clone() }.to_payload();
        Registration { health, checks: Some(self.checks.clone()), payload, ..self.record.clone() }
    }

    /// Returns the registration for a cluster that has no named checks yet.
    fn registration_without_checks(&self) -> Registration {
        let mut extras = self.extras.clone();
        for check in self.critical_checks() {
            let failing =
                if check.is_of_host { &mut extras.node.failing } else { &mut extras.failing };
            failing.insert(check.id.to_string(), check.output.to_string());
        }
        Registration { checks: None, payload: extras.to_payload(), ..self.registration() }
    }
}
