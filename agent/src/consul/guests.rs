//! Callers at an address that others reach, such as containers on a bridge. Each sends a token, and each
//! token gets an agent of its own, its *guest*: with a session, services, a cache and a data folder. So the
//! nodes decide what it may do, and it sees nothing of the host's agent or of other guests (invariant S22).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use axum::Router;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use futures::future::join_all;
use http::StatusCode;
use http::header::AUTHORIZATION;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use roster_client::Token;
use roster_registry::access::{LOCAL, Level};
use roster_registry::names::TokenName;
use roster_wire::token::PREFIX;
use sha2::{Digest, Sha256};
use tokio::time::{Instant, sleep};

use super::{Limits, Refusal, detached, failed, forbidden, identify, parameter};
use crate::connections::Caller;
use crate::store::secrets_in;
use crate::{Agent, AgentError, Settings};

/// The folder in the data folder that has one for each guest.
const FOLDER: &str = "tokens";

/// Interval at which the nodes are asked whether the secrets are still valid.
const VERIFY_EVERY: Duration = Duration::from_secs(5);

/// Time without a request after which a guest without services ends. Longer than any blocking query.
const IDLE_MAX: Duration = Duration::from_secs(15 * 60);

/// The pause after a wrong token, in which no other new one from that address goes to the nodes.
const PAUSE_AFTER_REFUSAL: Duration = Duration::from_millis(100);

const GUESTS_MAX: usize = 256;

const NO_TOKEN: &str = "at this address, send a token of Roster (rst_…) as X-Consul-Token; `roster token create` makes one";

/// Admits and dismisses the guests of an agent.
pub(super) struct Door {
    host: Agent,
    limits: Limits,
    /// Held while a guest is admitted or dismissed.
    changing: tokio::sync::Mutex<()>,
    /// The turns of the addresses from which new secrets have come.
    strangers: Mutex<BTreeMap<IpAddr, Arc<tokio::sync::Mutex<()>>>>,
}

pub(crate) struct Guest {
    pub agent: Agent,
    router: Router,
    standing: Mutex<Standing>,
}

struct Standing {
    /// The whole texts of the token that its callers have shown and no node has refused since.
    secrets: Vec<String>,
    may_join: bool,
    used_at: Instant,
}

/// Returns the routes of a port at which every request needs a token, and starts the guests that the data
/// folder has.
pub(super) fn router(host: &Agent, limits: Limits) -> Router {
    let (changing, strangers) = Default::default();
    let door = Arc::new(Door { host: host.clone(), limits, changing, strangers });
    door.resume();
    host.0.tasks.spawn(door.clone().run());
    Router::new().fallback(serve).with_state(door)
}

async fn serve(State(door): State<Arc<Door>>, request: Request) -> Result<Response, Refusal> {
    let (name, secret) = token(&request).ok_or_else(|| forbidden(NO_TOKEN))?;
    let guest = match door.guest_with(&name, &secret) {
        Some(guest) => guest,
        None => door.meet(&request, name, secret.clone()).await?,
    };
    // A check would run before the cluster has refused its service.
    if !request.method().is_safe() && !guest.standing.lock().may_join {
        return Err(forbidden("the token needs the grant \"join\" on the app"));
    }
    // During a rotation, the secret in use is the one that callers still send.
    guest.agent.0.client.replace_token(&Token::Text(secret.clone())).map_err(failed)?;
    let answer = TowerToHyperService::new(guest.router.clone()).call(request);
    let answer = guest.agent.0.stop.run_until_cancelled(answer).await;
    let answer = answer.filter(|_| guest.accepts(&secret));
    Ok(answer.ok_or_else(|| forbidden("the token is no longer valid"))?.into_response())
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

impl Door {
    fn guest(&self, name: &TokenName) -> Option<Arc<Guest>> {
        self.host.0.guests.lock().get(name).cloned()
    }

    fn guest_with(&self, name: &TokenName, secret: &str) -> Option<Arc<Guest>> {
        self.guest(name).filter(|guest| guest.accepts(secret))
    }

    fn folder(&self) -> Option<PathBuf> {
        self.host.0.settings.data_dir.as_ref().map(|it| it.join(FOLDER))
    }

    /// Asks the nodes about a new secret, and returns its guest.
    fn meet(
        self: &Arc<Self>,
        request: &Request,
        name: TokenName,
        secret: String,
    ) -> impl Future<Output = Result<Arc<Guest>, Refusal>> + use<> {
        let turn = request.extensions().get().map(|Caller(address)| {
            let mut turns = self.strangers.lock();
            turns.retain(|_, turn| Arc::strong_count(turn) > 1);
            turns.entry(*address).or_default().clone()
        });
        let door = self.clone();
        async move {
            let turn = turn.unwrap_or_default().lock_owned().await;
            detached(&door.host.clone(), async move {
                if let Some(guest) = door.guest_with(&name, &secret) {
                    return Ok(guest);
                }
                let verified = door.verify(&name, &secret).await;
                if verified.is_err() {
                    sleep(PAUSE_AFTER_REFUSAL).await;
                }
                let guest = door.admit(name, secret, verified?).await;
                drop(turn);
                guest
            })
            .await
        }
    }

    /// Returns whether the token may join any app. Fails with 403 if the secret is not valid.
    async fn verify(&self, name: &TokenName, secret: &str) -> Result<bool, Refusal> {
        let client = self.host.0.client.with_token(Token::Text(secret.into())).map_err(failed)?;
        let (known_as, grants) = identify(&client).await.map_err(failed)?;
        // An open node takes any text, and so does the admin socket.
        if known_as.as_deref() != Some(name.as_str()) || name.as_str() == LOCAL {
            return Err(forbidden(
                "the agent reaches the nodes where they check no tokens, so it takes no callers at \
                 this address; see docs/security.md",
            ));
        }
        Ok(grants.require_for_some(Level::Join).is_ok())
    }

    /// Forgets the secrets of a guest that the nodes refuse. Without an answer, they stay valid.
    async fn verify_all(&self, name: &TokenName, guest: &Guest) {
        let secrets = guest.standing.lock().secrets.clone();
        for secret in secrets {
            match self.verify(name, &secret).await {
                Ok(may_join) => guest.standing.lock().may_join = may_join,
                Err((StatusCode::FORBIDDEN, _)) => guest.forget(&secret).await,
                Err(_) => {}
            }
        }
    }

    async fn admit(
        &self,
        name: TokenName,
        secret: String,
        may_join: bool,
    ) -> Result<Arc<Guest>, Refusal> {
        // A token that was revoked and created again must not get the services of the old one.
        if let Some(guest) = self.guest(&name) {
            self.verify_all(&name, &guest).await;
        }
        let _turn = self.changing.lock().await;
        self.dismiss_if_over(&name).await;
        let broken = |why| (StatusCode::INTERNAL_SERVER_ERROR, format!("{why}\n"));
        let guest = match self.guest(&name) {
            Some(guest) => guest,
            None if self.host.0.guests.lock().len() >= GUESTS_MAX => {
                let why = format!("an agent serves at most {GUESTS_MAX} tokens at a time\n");
                return Err((StatusCode::TOO_MANY_REQUESTS, why));
            }
            None => {
                self.remove_folder(&name).await.map_err(broken)?;
                self.start(name, &secret, Vec::new()).map_err(broken)?
            }
        };
        if !guest.accepts(&secret) {
            guest.standing.lock().secrets.push(secret.clone());
            if let Err(why) = guest.save().await {
                guest.forget(&secret).await;
                return Err(broken(why));
            }
            guest.standing.lock().may_join = may_join;
        }
        Ok(guest)
    }

    fn start(
        &self,
        name: TokenName,
        secret: &str,
        secrets: Vec<String>,
    ) -> Result<Arc<Guest>, AgentError> {
        let settings = Settings {
            role: format!("agent for {name}"),
            data_dir: self.folder().map(|it| it.join(name.as_str())),
            ..self.host.0.settings.clone()
        };
        let client = self.host.0.client.with_token(Token::Text(secret.into()));
        let client = client.map_err(|why| AgentError::Invalid(why.to_string()))?;
        let agent = Agent::start(client, settings, Vec::new())?;
        let standing = Mutex::new(Standing { secrets, may_join: true, used_at: Instant::now() });
        let guest =
            Arc::new(Guest { router: super::router(&agent, &self.limits), agent, standing });
        tracing::info!(token = name.as_str(), "serving the callers with this token");
        self.host.0.guests.lock().insert(name, guest.clone());
        Ok(guest)
    }

    fn resume(&self) {
        let folders = self.folder().and_then(|it| fs::read_dir(it).ok());
        for folder in folders.into_iter().flatten().flatten() {
            let Some(name) = folder.file_name().to_str().and_then(|it| it.parse().ok()) else {
                continue;
            };
            let started = secrets_in(&folder.path()).and_then(|secrets| {
                secrets.last().cloned().map(|last| self.start(name, &last, secrets)).transpose()
            });
            if let Err(why) = started {
                tracing::error!("{why}; the callers with this token must register again");
            }
        }
    }

    /// Keeps the guests in line with their tokens, and ends them with the host's agent.
    async fn run(self: Arc<Self>) {
        let all = || self.host.0.guests.lock().clone();
        let tend = async {
            loop {
                let guests = all();
                join_all(guests.iter().map(|(name, guest)| self.verify_all(name, guest))).await;
                for name in guests.keys() {
                    let _turn = self.changing.lock().await;
                    self.dismiss_if_over(name).await;
                }
                sleep(VERIFY_EVERY).await;
            }
        };
        self.host.0.stop.run_until_cancelled(tend).await;
        let guests = all();
        if self.host.0.leave.is_cancelled() {
            join_all(guests.values().map(|guest| guest.agent.stop())).await;
        } else {
            join_all(guests.values().map(|guest| guest.agent.stop_for_restart())).await;
        }
    }

    /// Ends a guest that has no valid secret, or nothing to do, and forgets its services.
    async fn dismiss_if_over(&self, name: &TokenName) {
        let Some(guest) = self.guest(name) else { return };
        let why = match &*guest.standing.lock() {
            standing if standing.secrets.is_empty() => "it is no longer valid",
            standing
                if standing.used_at.elapsed() > IDLE_MAX
                    && guest.agent.0.wanted.borrow().instances.is_empty() =>
            {
                "nobody uses it"
            }
            _ => return,
        };
        tracing::info!(token = name.as_str(), "no longer serving this token: {why}");
        self.host.0.guests.lock().remove(name);
        guest.agent.stop().await;
        if let Err(why) = self.remove_folder(name).await {
            tracing::warn!("{why}");
        }
    }

    async fn remove_folder(&self, name: &TokenName) -> Result<(), AgentError> {
        let Some(folder) = self.folder().map(|it| it.join(name.as_str())) else { return Ok(()) };
        let path = folder.clone();
        match roster_world::blocking(move || fs::remove_dir_all(path)).await.flatten() {
            Err(e) if e.kind() != io::ErrorKind::NotFound => {
                Err(AgentError::io("remove", folder, e))
            }
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

impl Guest {
    /// Returns whether it knows a secret as valid, and if so notes the use. Digests are compared, so that
    /// the time tells nothing.
    fn accepts(&self, secret: &str) -> bool {
        let (mut standing, digest) = (self.standing.lock(), Sha256::digest(secret));
        let is_known = standing.secrets.iter().any(|known| Sha256::digest(known) == digest);
        if is_known {
            standing.used_at = Instant::now();
        }
        is_known
    }

    async fn forget(&self, secret: &str) {
        let other = {
            let secrets = &mut self.standing.lock().secrets;
            secrets.retain(|known| known != secret);
            secrets.last().cloned()
        };
        if let Some(other) = other {
            drop(self.agent.0.client.replace_token(&Token::Text(other)));
        }
        if let Err(why) = self.save().await {
            tracing::warn!("{why}");
        }
    }

    async fn save(&self) -> Result<(), AgentError> {
        self.agent.0.store.save_secrets(|| self.standing.lock().secrets.clone()).await
    }
}
