//! Serves Consul clients on non-loopback addresses, such as containers on a bridge network.
//!
//! Each client sends a token. Each token gets a separate agent, called a *tenant*, with its own
//! session, services, cache and data directory. A tenant calls the Roster nodes with its client's
//! token, so the nodes decide what the tenant may do. A tenant cannot see the host's agent or other
//! tenants (invariant S22).

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Router};
use futures::future::{join, join_all};
use http::StatusCode;
use http::header::AUTHORIZATION;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use roster_client::{Client, Token};
use roster_registry::access::{Grants, LOCAL};
use roster_registry::names::TokenName;
use roster_util::limit_use::LimitUse;
use roster_util::weak_map::WeakMap;
use roster_wire::token::PREFIX;
use sha2::{Digest, Sha256};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::keys;
use super::rejection::{Rejection, failed, forbidden, shutting_down};
use super::request::{detached, identify, parameter};
use super::routes::{self, Resources};
use crate::agent::{Agent, TenantAgents};
use crate::checks::LastResult;
use crate::connections::ClientAddr;
use crate::error::AgentError;
use crate::host::SharedHost;
use crate::limits::LimitMeters;
use crate::recovery::RECOVERY_TIME;
use crate::settings::Settings;
use crate::store::{StoredServices, is_absent, secrets_in, set_tenant_aside};
use crate::tasks::Tasks;

/// The subdirectory of the data directory that contains one directory per tenant.
const DIRECTORY: &str = "tokens";

/// Interval at which the tenants' token secrets are revalidated with the nodes.
const VERIFY_EVERY: Duration = Duration::from_secs(5);

/// Idle timeout for a tenant that has no services. It is longer than any blocking query.
const IDLE_MAX: Duration = Duration::from_secs(15 * 60);

/// How long a tenant's services are retained after the nodes reject its token. The rejection may be
/// temporary, for example if the cluster was wiped by mistake and a backup is about to be restored.
const SUSPENDED_MAX: Duration = Duration::from_secs(60 * 60);

/// How long to wait after a token fails verification before verifying the next unknown token from
/// the same IP address.
const PAUSE_AFTER_REJECTION: Duration = Duration::from_millis(100);

const TENANTS_MAX: usize = 256;

const NO_TOKEN: &str = "this address requires a Roster token (rst_…) in X-Consul-Token; create one \
    with `roster token create`";

/// Starts and stops tenants. A tenant is a separate agent that runs inside the host's agent. There
/// is one tenant for each token that Consul clients use.
struct Tenants {
    /// The Roster API client of the host's agent.
    client: Client,
    settings: Arc<Settings>,
    /// The services and checks of the host's agent.
    host: Arc<SharedHost>,
    tasks: Tasks,
    active: Mutex<BTreeMap<TokenName, Arc<Tenant>>>,
    /// The agents of the active tenants. The host's `/metrics` endpoint also reads this map.
    agents: TenantAgents,
    resources: Resources,
    meters: LimitMeters,
    /// Held while a tenant is being started or stopped.
    changing: tokio::sync::Mutex<()>,
    /// One mutex per client address. It ensures that only one new token secret from that address is
    /// verified at a time.
    new_secrets: WeakMap<IpAddr, tokio::sync::Mutex<()>>,
    suspended: Mutex<BTreeMap<TokenName, Suspended>>,
    /// The tenants that have a directory, but could not be started from it.
    unrestored: Mutex<BTreeSet<TokenName>>,
}

/// The saved services of a stopped tenant. A tenant is an embedded agent that serves the callers of
/// one token. It is stopped when the cluster has rejected all of its secrets. The services are
/// restored only if the last rejected secret becomes valid again.
struct Suspended {
    secret: String,
    services: StoredServices,
    results: BTreeMap<String, LastResult>,
    since: Instant,
}

struct Tenant {
    agent: Agent,
    router: Router,
    access: Mutex<Access>,
}

struct Access {
    /// The full token strings that clients have presented. A string is removed when a node rejects
    /// it.
    secrets: Vec<String>,
    last_rejected: String,
    /// The token's grants. `None` after a restart, until a node has responded.
    grants: Option<Grants>,
    used_at: Instant,
}

/// Returns the router for a port that requires a token on every request. Each token is served by
/// its own in-process agent (a tenant). This function also restarts the tenants that were saved in
/// the data directory.
pub(super) fn router(host: &Agent, resources: Resources) -> Router {
    let tenants = Arc::new(Tenants {
        client: host.client().clone(),
        settings: host.settings().clone(),
        host: host.registrar().host.clone(),
        tasks: host.tasks().clone(),
        active: Mutex::default(),
        agents: host.tenants().clone(),
        resources,
        meters: host.metrics().limits.clone(),
        changing: tokio::sync::Mutex::default(),
        new_secrets: WeakMap::default(),
        suspended: Mutex::default(),
        unrestored: Mutex::default(),
    });
    tenants.meters.add(&tenants, |tenants| LimitUse {
        name: "tenants",
        subject: "tokens in use on the Consul API".into(),
        used: tenants.active.lock().len() as u64,
        max: TENANTS_MAX as u64,
        remedy: "Let the clients share tokens, or give them another agent".into(),
    });
    tenants.resume();
    tenants.tasks.spawn_graceful(tenants.clone().run());
    Router::new().fallback(serve).with_state(tenants)
}

async fn serve(
    State(tenants): State<Arc<Tenants>>,
    Extension(ClientAddr(from)): Extension<ClientAddr>,
    request: Request,
) -> Result<Response, Rejection> {
    let is_about_keys = keys::serves(request.uri());
    let response = serve_as_tenant(tenants, from, request).await;
    if is_about_keys { response.map_err(keys::temporary_as_500) } else { response }
}

async fn serve_as_tenant(
    tenants: Arc<Tenants>,
    from: IpAddr,
    mut request: Request,
) -> Result<Response, Rejection> {
    let (name, secret) = token(&request).ok_or_else(|| forbidden(NO_TOKEN))?;
    let tenant = match tenants.tenant_with(&name, &secret) {
        Some(tenant) => tenant,
        None => tenants.authenticate(from, name, secret.clone()).await?,
    };
    if let Some(grants) = tenant.access.lock().grants.clone() {
        request.extensions_mut().insert(grants);
    }
    let response = TowerToHyperService::new(tenant.router.clone()).call(request);
    let response = tenant.agent.tasks().stop_token().run_until_cancelled(response).await;
    if !tenant.accepts(&secret) {
        return Err(forbidden("the token is no longer valid"));
    }
    Ok(response.ok_or_else(shutting_down)?.into_response())
}

/// Extracts the access token from a request, and returns the token's name and the token itself.
/// Like Consul, this function checks the query string and the `X-Consul-Token` and `Authorization`
/// headers.
fn token(request: &Request) -> Option<(TokenName, String)> {
    let header = |name| request.headers().get(name)?.to_str().ok();
    let bearer = header(AUTHORIZATION.as_str()).and_then(|it| it.split_once(' '));
    let bearer = bearer.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
    let in_query = parameter(request.uri(), "token");
    let places = [in_query.as_deref(), header("x-consul-token"), bearer.map(|(_, secret)| secret)];
    let secret = places.into_iter().flatten().map(str::trim).find(|secret| !secret.is_empty())?;
    let (name, _) = secret.strip_prefix(PREFIX)?.split_once('_')?;
    Some((name.parse().ok()?, secret.into()))
}

impl Tenants {
    fn tenant(&self, name: &TokenName) -> Option<Arc<Tenant>> {
        self.active.lock().get(name).cloned()
    }

    fn tenant_with(&self, name: &TokenName, secret: &str) -> Option<Arc<Tenant>> {
        self.tenant(name).filter(|tenant| tenant.accepts(secret))
    }

    fn dir(&self) -> Option<PathBuf> {
        self.settings.data_dir.as_ref().map(|it| it.join(DIRECTORY))
    }

    /// Asks the nodes to verify a token secret that this agent has not verified yet. Returns the
    /// token's tenant, which is a separate embedded agent that serves only this token.
    async fn authenticate(
        self: Arc<Self>,
        from: IpAddr,
        name: TokenName,
        secret: String,
    ) -> Result<Arc<Tenant>, Rejection> {
        let lock = self.new_secrets.get_or_insert_with(from, tokio::sync::Mutex::default);
        let guard = lock.lock_owned().await;
        detached(&self.tasks.clone(), async move {
            let _guard = guard;
            if let Some(tenant) = self.tenant_with(&name, &secret) {
                return Ok(tenant);
            }
            let verified = self.verify(&name, &secret).await;
            if verified.is_err() {
                sleep(PAUSE_AFTER_REJECTION).await;
            }
            self.admit(name, secret, verified?).await
        })
        .await
    }

    /// Returns the grants of a token. Fails with 403 if the secret is not valid. The read is
    /// linearizable, so a node that has not heard of a revocation cannot vouch for the secret (S22).
    async fn verify(&self, name: &TokenName, secret: &str) -> Result<Grants, Rejection> {
        let client = self.client.with_token(Token::Text(secret.into())).map_err(failed)?;
        let (known_as, grants) = identify(&client).await.map_err(failed)?;
        // A node without authentication accepts any token, and so does the admin socket.
        if known_as.as_deref() != Some(name.as_str()) || name.as_str() == LOCAL {
            return Err(forbidden(
                "the agent cannot authenticate clients at this address, because its connection to \
                 the cluster does not require a token; see \
                 /usr/share/doc/roster/docs/operating/security.md",
            ));
        }
        Ok(grants)
    }

    /// Revalidates a tenant's secrets, and removes any that the nodes reject. Secrets stay valid
    /// while the nodes are unreachable.
    async fn verify_all(&self, name: &TokenName, tenant: &Tenant) {
        let secrets = tenant.access.lock().secrets.clone();
        for secret in secrets {
            match self.verify(name, &secret).await {
                Ok(grants) => tenant.access.lock().grants = Some(grants),
                Err((StatusCode::FORBIDDEN, _)) => tenant.forget(&secret).await,
                Err(_) => {}
            }
        }
    }

    async fn admit(
        &self,
        name: TokenName,
        secret: String,
        grants: Grants,
    ) -> Result<Arc<Tenant>, Rejection> {
        // A token that was revoked and created again must not get the services of the old one.
        if let Some(tenant) = self.tenant(&name) {
            self.verify_all(&name, &tenant).await;
        }
        let _guard = self.changing.lock().await;
        self.dismiss_if_over(&name).await;
        let broken = |why| (StatusCode::INTERNAL_SERVER_ERROR, format!("{why}\n"));
        let tenant = match self.tenant(&name) {
            Some(tenant) => tenant,
            None if self.active.lock().len() >= TENANTS_MAX => {
                let why = format!(
                    "an agent serves at most {TENANTS_MAX} tokens at a time; a token counts until it \
                     is revoked, or has no services and has not been used for {} minutes\n",
                    IDLE_MAX.as_secs() / 60
                );
                return Err((StatusCode::TOO_MANY_REQUESTS, why));
            }
            None => {
                let has_lost_services = self.clear_dir(&name).await.map_err(broken)?;
                let suspended = self.suspended.lock().remove(&name);
                let tenant = self.start(name, &secret, Vec::new()).map_err(broken)?;
                if has_lost_services {
                    tenant.agent.registrar().host.begin_recovery(RECOVERY_TIME);
                }
                if let Some(Suspended { services, results, .. }) =
                    suspended.filter(|it| it.secret == secret)
                {
                    let registrar = tenant.agent.registrar();
                    registrar.host.change(|host| host.restore(services, Vec::new(), Some(results)));
                    registrar.save().await;
                }
                tenant
            }
        };
        if !tenant.accepts(&secret) {
            tenant.access.lock().secrets.push(secret.clone());
            tenant.save().await;
            tenant.access.lock().grants = Some(grants);
        }
        Ok(tenant)
    }

    fn start(
        &self,
        name: TokenName,
        secret: &str,
        secrets: Vec<String>,
    ) -> Result<Arc<Tenant>, AgentError> {
        let settings = Settings {
            role: format!("agent for {name}"),
            data_dir: self.dir().map(|it| it.join(name.as_str())),
            // Tenants get no remotes, because those use the host agent's own tokens.
            remotes: Vec::new(),
            checks: Vec::new(),
            ..Settings::clone(&self.settings)
        };
        let client = self.client.with_token(Token::Text(secret.into()));
        let client = client.map_err(|why| AgentError::Invalid(why.to_string()))?;
        // A span of the highest level is in the log whatever the log's level is.
        let span = tracing::error_span!(parent: None, "tenant", token = name.as_str());
        let tasks = Tasks::in_span(span);
        let meters = self.meters.of_token(&name);
        let parent = Some(&*self.host);
        let agent = Agent::start_for(parent, tasks, meters, client, settings, Vec::new())?;
        let last_rejected = String::new();
        let used_at = Instant::now();
        let access = Mutex::new(Access { secrets, last_rejected, grants: None, used_at });
        let tenant =
            Arc::new(Tenant { router: routes::router(&agent, &self.resources), agent, access });
        tenant.share_secrets();
        tracing::info!(token = name.as_str(), "started a tenant");
        self.agents.lock().insert(name.clone(), tenant.agent.clone());
        self.active.lock().insert(name, tenant.clone());
        Ok(tenant)
    }

    fn resume(&self) {
        let dirs = self.dir().and_then(|it| fs::read_dir(it).ok());
        for dir in dirs.into_iter().flatten().flatten() {
            let name = dir.file_name().to_str().and_then(|it| it.parse::<TokenName>().ok());
            let Some(name) = name else { continue };
            let started = secrets_in(&dir.path()).and_then(|secrets| {
                let last = secrets.last().cloned().ok_or_else(|| {
                    AgentError::Invalid(format!("{} has no intact secret", dir.path().display()))
                })?;
                self.start(name.clone(), &last, secrets)
            });
            if let Err(why) = started {
                tracing::error!(error = %why, "cannot restore a tenant; its services must register again");
                self.unrestored.lock().insert(name);
            }
        }
    }

    /// Periodically revalidates the token of each tenant. A tenant is a separate agent that runs
    /// inside the main agent and serves one token. When the main agent stops, this task stops all
    /// tenants.
    async fn run(self: Arc<Self>) {
        let all = || self.active.lock().clone();
        let verified = Notify::new();
        let verify = async {
            loop {
                join_all(all().iter().map(|(name, tenant)| self.verify_all(name, tenant))).await;
                verified.notify_one();
                sleep(VERIFY_EVERY).await;
            }
        };
        // Stopping many tenants takes long, and must not delay the next revocation.
        let tend = async {
            loop {
                verified.notified().await;
                for name in all().keys() {
                    let _guard = self.changing.lock().await;
                    self.dismiss_if_over(name).await;
                }
                self.retry_suspended().await;
            }
        };
        self.tasks.stop_token().run_until_cancelled(join(verify, tend)).await;
        let tenants = all();
        if self.tasks.is_leaving() {
            join_all(tenants.values().map(|tenant| tenant.agent.stop())).await;
        } else {
            join_all(tenants.values().map(|tenant| tenant.agent.stop_for_restart())).await;
        }
    }

    async fn retry_suspended(&self) {
        let secrets = {
            let mut suspended = self.suspended.lock();
            suspended.retain(|_, it| it.since.elapsed() < SUSPENDED_MAX);
            Vec::from_iter(suspended.iter().map(|(name, it)| (name.clone(), it.secret.clone())))
        };
        let retry = async |(name, secret): (TokenName, String)| {
            let grants = self.verify(&name, &secret).await?;
            self.admit(name, secret, grants).await
        };
        join_all(secrets.into_iter().map(retry)).await;
    }

    /// Stops a tenant if it has no valid secret left, or if it is idle and has neither services nor
    /// Consul sessions, which would end with it.
    async fn dismiss_if_over(&self, name: &TokenName) {
        let Some(tenant) = self.tenant(name) else { return };
        let is_idle = tenant.access.lock().used_at.elapsed() > IDLE_MAX;
        if is_idle && keys::may_have_sessions(&tenant.agent).await {
            tenant.access.lock().used_at = Instant::now();
        }
        let why = match &*tenant.access.lock() {
            access if access.secrets.is_empty() => "the tenant's token is no longer valid",
            access
                if is_idle
                    && access.used_at.elapsed() > IDLE_MAX
                    && tenant.agent.registrar().host.wanted().instances.is_empty() =>
            {
                "the tenant is idle"
            }
            _ => return,
        };
        tracing::info!(token = name.as_str(), reason = why, "stopping a tenant");
        self.active.lock().remove(name);
        self.agents.lock().remove(name);
        let services = tenant.agent.registrar().host.lock().to_store();
        if !services.services.is_empty() {
            let secret = tenant.access.lock().last_rejected.clone();
            let results = tenant.agent.registrar().host.lock().results(false);
            let suspended = Suspended { secret, services, results, since: Instant::now() };
            self.suspended.lock().insert(name.clone(), suspended);
        }
        tenant.agent.stop().await;
        if let Err(why) = self.remove_dir(name).await {
            tracing::warn!(error = %why, "cannot remove the directory of a tenant");
        }
    }

    /// Prepares the directory for a new tenant, which must not get the services of an earlier token
    /// with the same name. Returns true if it belongs to a tenant that could not be restored. That
    /// tenant's session is then retained, because the token is probably still the same.
    async fn clear_dir(&self, name: &TokenName) -> Result<bool, AgentError> {
        let is_unrestored = self.unrestored.lock().contains(name);
        let Some(dir) = self.dir().filter(|_| is_unrestored) else {
            return self.remove_dir(name).await.map(|()| false);
        };
        let path = dir.join(name.as_str());
        let cleared = roster_world::blocking(move || set_tenant_aside(&path)).await;
        cleared.map_err(|e| AgentError::io("clear", dir, e))??;
        self.unrestored.lock().remove(name);
        Ok(true)
    }

    async fn remove_dir(&self, name: &TokenName) -> Result<(), AgentError> {
        let Some(dir) = self.dir().map(|it| it.join(name.as_str())) else { return Ok(()) };
        let path = dir.clone();
        match roster_world::blocking(move || fs::remove_dir_all(path)).await.flatten() {
            Err(e) if !is_absent(&e) => Err(AgentError::io("remove", dir, e)),
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

impl Tenant {
    /// Returns whether `secret` is known to be valid, and if so updates the last-used time.
    /// Compares digests to avoid leaking the secret through timing.
    fn accepts(&self, secret: &str) -> bool {
        let mut access = self.access.lock();
        let digest = Sha256::digest(secret);
        let is_known = access.secrets.iter().any(|known| Sha256::digest(known) == digest);
        if is_known {
            access.used_at = Instant::now();
        }
        is_known
    }

    async fn forget(&self, secret: &str) {
        {
            let mut access = self.access.lock();
            access.secrets.retain(|known| known != secret);
            access.last_rejected = secret.into();
        }
        self.save().await;
    }

    fn share_secrets(&self) {
        let secrets = Vec::from_iter(self.access.lock().secrets.iter().cloned().map(Token::Text));
        // A node has accepted each of them, so they are well formed.
        drop(self.agent.client().set_secrets(&secrets));
    }

    /// Updates the secrets that the tenant uses to authenticate with the nodes, and persists them.
    async fn save(&self) {
        self.share_secrets();
        self.agent.store().save_secrets(|| self.access.lock().secrets.clone()).await;
    }
}
