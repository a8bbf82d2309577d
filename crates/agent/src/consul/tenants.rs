//! Callers at an address that others reach, such as containers on a bridge. Each sends a token, and each
//! token gets an agent of its own, its *tenant*: with a session, services, a cache and a data directory. So the
//! nodes decide what it may do, and it sees nothing of the host's agent or of other tenants (invariant S22).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Router};
use futures::future::join_all;
use http::StatusCode;
use http::header::AUTHORIZATION;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use roster_client::Token;
use roster_registry::access::{Grants, LOCAL};
use roster_registry::names::TokenName;
use roster_wire::token::PREFIX;
use sha2::{Digest, Sha256};
use tokio::time::{Instant, sleep};

use super::{Rejection, Resources, detached, failed, forbidden, identify, parameter};
use crate::connections::{Caller, TurnsBy};
use crate::host::Limits;
use crate::store::{Stored, secrets_in};
use crate::{Agent, AgentError, Settings};

/// The directory in the data directory that has one for each tenant.
const DIRECTORY: &str = "tokens";

/// Interval at which the nodes are asked whether the secrets are still valid.
const VERIFY_EVERY: Duration = Duration::from_secs(5);

/// Time without a request after which a tenant without services ends. Longer than any blocking query.
const IDLE_MAX: Duration = Duration::from_secs(15 * 60);

/// Time for which the services of a token are remembered after the nodes have rejected it. The cluster
/// may be empty by mistake, until a backup is restored.
const SUSPENDED_MAX: Duration = Duration::from_secs(60 * 60);

/// The pause after a wrong token, in which no other new one from that address goes to the nodes.
const PAUSE_AFTER_REJECTION: Duration = Duration::from_millis(100);

const TENANTS_MAX: usize = 256;

const NO_TOKEN: &str = "at this address, send a token of Roster (rst_…) as X-Consul-Token; `roster token create` makes one";

/// Admits and dismisses the tenants of an agent.
pub(super) struct Tenants {
    host: Agent,
    resources: Resources,
    /// Held while a tenant is admitted or dismissed.
    changing: tokio::sync::Mutex<()>,
    /// The turns of the addresses from which new secrets come.
    new_secrets: TurnsBy<IpAddr>,
    suspended: Mutex<BTreeMap<TokenName, Suspended>>,
}

/// What a tenant had when its last secret was rejected. It returns only with that very secret.
struct Suspended {
    secret: String,
    services: Vec<Stored>,
    since: Instant,
}

pub(crate) struct Tenant {
    pub agent: Agent,
    router: Router,
    access: Mutex<Access>,
}

struct Access {
    /// The whole texts of the token that its callers have shown and no node has rejected since.
    secrets: Vec<String>,
    last_rejected: String,
    /// `None` after a restart, until a node has answered.
    grants: Option<Grants>,
    used_at: Instant,
}

/// Returns the routes of a port at which every request needs a token, and starts the tenants that the data
/// directory has.
pub(super) fn router(host: &Agent, resources: Resources) -> Router {
    let (changing, suspended) = Default::default();
    let new_secrets = TurnsBy::new();
    let tenants =
        Arc::new(Tenants { host: host.clone(), resources, changing, new_secrets, suspended });
    tenants.resume();
    host.0.tasks.spawn(tenants.clone().run());
    Router::new().fallback(serve).with_state(tenants)
}

async fn serve(
    State(tenants): State<Arc<Tenants>>,
    Extension(Caller(from)): Extension<Caller>,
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
    let response = tenant.agent.0.stop.run_until_cancelled(response).await;
    let response = response.filter(|_| tenant.accepts(&secret));
    Ok(response.ok_or_else(|| forbidden("the token is no longer valid"))?.into_response())
}

/// Returns the name and the text of the token, from any place where Consul takes one.
fn token(request: &Request) -> Option<(TokenName, String)> {
    let header = |name| request.headers().get(name)?.to_str().ok();
    let bearer = header(AUTHORIZATION.as_str()).and_then(|it| it.split_once(' '));
    let bearer = bearer.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
    let in_query = parameter(request.uri(), "token");
    let places = [in_query.as_deref(), header("x-consul-token"), bearer.map(|(_, text)| text)];
    let text = places.into_iter().flatten().map(str::trim).find(|text| !text.is_empty())?;
    let (name, _) = text.strip_prefix(PREFIX)?.split_once('_')?;
    Some((name.parse().ok()?, text.into()))
}

impl Tenants {
    fn tenant(&self, name: &TokenName) -> Option<Arc<Tenant>> {
        self.host.0.tenants.lock().get(name).cloned()
    }

    fn tenant_with(&self, name: &TokenName, secret: &str) -> Option<Arc<Tenant>> {
        self.tenant(name).filter(|tenant| tenant.accepts(secret))
    }

    fn dir(&self) -> Option<PathBuf> {
        self.host.0.settings.data_dir.as_ref().map(|it| it.join(DIRECTORY))
    }

    /// Asks the nodes about a new secret, and returns its tenant.
    async fn authenticate(
        self: Arc<Self>,
        from: IpAddr,
        name: TokenName,
        secret: String,
    ) -> Result<Arc<Tenant>, Rejection> {
        let turn = self.new_secrets.take(from).await;
        detached(&self.host.clone(), async move {
            let _turn = turn;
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

    /// Returns the grants of a token. Fails with 403 if the secret is not valid.
    async fn verify(&self, name: &TokenName, secret: &str) -> Result<Grants, Rejection> {
        let client = self.host.0.client.with_token(Token::Text(secret.into())).map_err(failed)?;
        let (known_as, grants) = identify(&client).await.map_err(failed)?;
        // An open node takes any text, and so does the admin socket.
        if known_as.as_deref() != Some(name.as_str()) || name.as_str() == LOCAL {
            return Err(forbidden(
                "the agent reaches the nodes where they check no tokens, so it takes no callers at \
                 this address; see /usr/share/doc/roster/docs/operating/security.md",
            ));
        }
        Ok(grants)
    }

    /// Forgets the secrets of a tenant that the nodes reject. Without a response, they stay valid.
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
        let _turn = self.changing.lock().await;
        self.dismiss_if_over(&name).await;
        let broken = |why| (StatusCode::INTERNAL_SERVER_ERROR, format!("{why}\n"));
        let tenant = match self.tenant(&name) {
            Some(tenant) => tenant,
            None if self.host.0.tenants.lock().len() >= TENANTS_MAX => {
                let why = format!("an agent serves at most {TENANTS_MAX} tokens at a time\n");
                return Err((StatusCode::TOO_MANY_REQUESTS, why));
            }
            None => {
                self.remove_dir(&name).await.map_err(broken)?;
                let suspended = self.suspended.lock().remove(&name);
                let tenant = self.start(name, &secret, Vec::new()).map_err(broken)?;
                if let Some(Suspended { services, .. }) = suspended.filter(|it| it.secret == secret)
                {
                    tenant.agent.change(|host| host.restore(services, Vec::new(), BTreeMap::new()));
                    tenant.agent.save().await.map_err(broken)?;
                }
                tenant
            }
        };
        if !tenant.accepts(&secret) {
            tenant.access.lock().secrets.push(secret.clone());
            if let Err(why) = tenant.save().await {
                tenant.forget(&secret).await;
                return Err(broken(why));
            }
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
            // Their tokens are the agent's own.
            remotes: Vec::new(),
            ..self.host.0.settings.clone()
        };
        let client = self.host.0.client.with_token(Token::Text(secret.into()));
        let client = client.map_err(|why| AgentError::Invalid(why.to_string()))?;
        let agent = Agent::start_within(Limits::of_tenant(), client, settings, Vec::new())?;
        let last_rejected = String::new();
        let used_at = Instant::now();
        let access = Mutex::new(Access { secrets, last_rejected, grants: None, used_at });
        let tenant =
            Arc::new(Tenant { router: super::router(&agent, &self.resources), agent, access });
        tenant.share_secrets();
        tracing::info!(token = name.as_str(), "serving the callers with this token");
        self.host.0.tenants.lock().insert(name, tenant.clone());
        Ok(tenant)
    }

    fn resume(&self) {
        let dirs = self.dir().and_then(|it| fs::read_dir(it).ok());
        for dir in dirs.into_iter().flatten().flatten() {
            let Some(name) = dir.file_name().to_str().and_then(|it| it.parse().ok()) else {
                continue;
            };
            let started = secrets_in(&dir.path()).and_then(|secrets| {
                secrets.last().cloned().map(|last| self.start(name, &last, secrets)).transpose()
            });
            if let Err(why) = started {
                tracing::error!("{why}; the callers with this token must register again");
            }
        }
    }

    /// Keeps the tenants in line with their tokens, and ends them with the host's agent.
    async fn run(self: Arc<Self>) {
        let all = || self.host.0.tenants.lock().clone();
        let tend = async {
            loop {
                let tenants = all();
                join_all(tenants.iter().map(|(name, tenant)| self.verify_all(name, tenant))).await;
                for name in tenants.keys() {
                    let _turn = self.changing.lock().await;
                    self.dismiss_if_over(name).await;
                }
                self.retry_suspended().await;
                sleep(VERIFY_EVERY).await;
            }
        };
        self.host.0.stop.run_until_cancelled(tend).await;
        let tenants = all();
        if self.host.0.leave.is_cancelled() {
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

    /// Ends a tenant that has no valid secret, or nothing to do.
    async fn dismiss_if_over(&self, name: &TokenName) {
        let Some(tenant) = self.tenant(name) else { return };
        let why = match &*tenant.access.lock() {
            access if access.secrets.is_empty() => "it is no longer valid",
            access
                if access.used_at.elapsed() > IDLE_MAX
                    && tenant.agent.0.wanted.borrow().instances.is_empty() =>
            {
                "nobody uses it"
            }
            _ => return,
        };
        tracing::info!(token = name.as_str(), "no longer serving this token: {why}");
        self.host.0.tenants.lock().remove(name);
        let services = tenant.agent.0.host.lock().to_store();
        if !services.is_empty() {
            let secret = tenant.access.lock().last_rejected.clone();
            let since = Instant::now();
            self.suspended.lock().insert(name.clone(), Suspended { secret, services, since });
        }
        tenant.agent.stop().await;
        if let Err(why) = self.remove_dir(name).await {
            tracing::warn!("{why}");
        }
    }

    async fn remove_dir(&self, name: &TokenName) -> Result<(), AgentError> {
        let Some(dir) = self.dir().map(|it| it.join(name.as_str())) else { return Ok(()) };
        let path = dir.clone();
        match roster_world::blocking(move || fs::remove_dir_all(path)).await.flatten() {
            Err(e) if e.kind() != io::ErrorKind::NotFound => Err(AgentError::io("remove", dir, e)),
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

impl Tenant {
    /// Returns whether it knows a secret as valid, and if so notes the use. Digests are compared, so that
    /// the time tells nothing.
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
        if let Err(why) = self.save().await {
            tracing::warn!("{why}");
        }
    }

    fn share_secrets(&self) {
        let secrets = Vec::from_iter(self.access.lock().secrets.iter().cloned().map(Token::Text));
        // A node has accepted each of them, so they are well formed.
        drop(self.agent.0.client.set_secrets(&secrets));
    }

    /// Passes a change of the secrets on to the client and to the data directory.
    async fn save(&self) -> Result<(), AgentError> {
        self.share_secrets();
        self.agent.0.store.save_secrets(|| self.access.lock().secrets.clone()).await
    }
}
