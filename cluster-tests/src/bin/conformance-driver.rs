//! Lets the conformance suite in `cluster-tests/clients/` drive the Rust client. The commands are
//! documented in `driver.py` in that directory.

use std::collections::BTreeSet;
use std::error::Error;
use std::fs::File;
use std::future::pending;
use std::io::{self, Write, stdin, stdout};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use roster_client::{
    AdmitError, AttemptError, Chosen, Client, Ended, HeldLock, InstanceCache, KeepAlive, KeyRouter,
    LockSettings, Options, Owner, Permit, PrepareError, Registration, RingWatcher, SessionSettings,
    ShardToken, ShardWork, ShardWorker, ShardWorkerSettings, Status, Token,
};
use tokio::task::block_in_place;
use tokio::time::{sleep, timeout};

type Failure = Box<dyn Error>;

const TTL: Option<Duration> = Some(Duration::from_secs(5));

#[derive(Default)]
struct Driver {
    registration: Option<KeepAlive>,
    cache: Option<InstanceCache>,
    chosen: Option<Chosen>,
    lock: Option<HeldLock>,
    is_lost: bool,
    ring: Option<RingWatcher>,
    worker: Option<ShardWorker>,
    request: Option<Permit>,
    router: Option<KeyRouter>,
}

/// Appends a line to a file whenever work on a shard starts or stops.
struct Journal {
    file: File,
    path: String,
    worker: String,
    tried: Mutex<BTreeSet<String>>,
}

impl Journal {
    fn write(&self, what: &str, ShardToken { shard, fencing_token }: &ShardToken) {
        let is_first = self.tried.lock().insert(format!("{what} {shard}"));
        assert!(self.worker != "clumsy" || !is_first, "a callback fails");
        let line = format!("{what} {} {shard} {fencing_token}\n", self.worker);
        (&self.file).write_all(line.as_bytes()).expect("the journal is writable");
    }
}

#[async_trait]
impl ShardWork for Journal {
    async fn prepare(&self, shard: &ShardToken) -> Result<(), PrepareError> {
        let obstacle = PathBuf::from(format!("{}.loading", self.path));
        if obstacle.exists() {
            self.write("loads", shard);
        }
        while obstacle.exists() {
            sleep(Duration::from_millis(20)).await;
        }
        if self.worker == "broken" { Err("no space left".into()) } else { Ok(()) }
    }

    fn start(&self, shard: &ShardToken) {
        self.write("start", shard);
    }

    async fn stop(&self, shard: &ShardToken) {
        let obstacle = PathBuf::from(format!("{}.{}", self.path, shard.shard));
        if obstacle.exists() {
            self.write("hangs", shard);
        }
        while obstacle.exists() {
            sleep(Duration::from_millis(20)).await;
        }
        self.write("stop", shard);
    }
}

fn some<T>(value: Option<T>) -> Result<T, Failure> {
    value.ok_or_else(|| "nothing".into())
}

/// Acts out one attempt of a call through the router, which ends as `result` says.
async fn attempt(result: &str) -> Result<(), AttemptError<io::Error>> {
    match result {
        "ok" => Ok(()),
        "rejected" => Err(AttemptError::NotOwner),
        "unreachable" => Err(AttemptError::Unreachable("no connection".into())),
        "broken" => Err(io::Error::other("broken").into()),
        path => {
            File::create(path)?;
            while Path::new(path).exists() {
                sleep(Duration::from_millis(20)).await;
            }
            Ok(())
        }
    }
}

impl Driver {
    async fn run(&mut self, client: &Client, words: &[&str]) -> Result<String, Failure> {
        let session = SessionSettings { ttl: TTL, ..SessionSettings::default() };
        match *words {
            [verb @ ("register" | "register-if-absent"), app, id, port] => {
                let ip = "127.0.0.1".into();
                let port = port.parse()?;
                let only_if_absent = verb == "register-if-absent";
                let registration =
                    Registration { ip, port, ttl: TTL, only_if_absent, ..Registration::default() };
                self.registration = Some(client.keep_alive(app, id, registration).await?);
            }
            ["registration"] => {
                let registration = some(self.registration.as_ref())?;
                return Ok(match registration.status() {
                    Status::Ended(Ended::Replaced { .. }) => "replaced".into(),
                    _ if registration.lease().is_safe() => "safe".into(),
                    _ => "unsafe".into(),
                });
            }
            ["drain", seconds] => {
                let wait = Duration::from_secs(seconds.parse()?);
                let drain = some(self.registration.as_ref())?.drain(wait).await?;
                return Ok(format!("{} {}", drain.complete, drain.lagging.len()));
            }
            ["leave"] => some(self.registration.take())?.leave().await?,
            ["subscribe", app] => self.cache = Some(client.watch_instances(app).await?),
            ["instances"] => {
                let instances = some(self.cache.as_ref())?.instances();
                return Ok(Vec::from_iter(instances.iter().map(|it| it.id.as_str())).join(" "));
            }
            ["stale"] => return Ok(some(self.cache.as_ref())?.is_stale().to_string()),
            ["rejected"] => {
                return Ok(some(self.cache.as_ref())?.rejection().is_some().to_string());
            }
            ["choose"] => {
                self.chosen = some(self.cache.as_ref())?.choose();
                return Ok(self.chosen.as_ref().map(|it| it.id.to_string()).unwrap_or_default());
            }
            ["call-ended"] => self.chosen = None,
            ["unsubscribe"] => some(self.cache.take())?.close().await?,
            ["lock", name, seconds] => {
                let wait = Duration::from_secs(seconds.parse()?);
                let settings = LockSettings { session, wait, ..LockSettings::default() };
                return Ok(self.hold(client.lock(name, &settings).await?));
            }
            ["lead", name, value] => {
                let never = pending::<roster_client::Error>();
                return Ok(self.hold(client.lead_unless(name, &session, value, never).await?));
            }
            ["held"] => {
                let lock = some(self.lock.as_mut())?;
                if !self.is_lost {
                    self.is_lost = timeout(Duration::from_millis(20), lock.lost()).await.is_ok();
                }
                return Ok((!self.is_lost).to_string());
            }
            ["release"] => some(self.lock.take())?.release().await?,
            ["ring", app] => self.ring = Some(client.watch_ring(app).await?),
            ["owner", key] => {
                let view = some(self.ring.as_ref())?.view();
                return Ok(view.owner(key.as_bytes()).unwrap_or_default().into());
            }
            ["work", set, app, id, path] => {
                let file = File::options().append(true).open(path)?;
                let journal =
                    Journal { file, path: path.into(), worker: id.into(), tried: Mutex::default() };
                let registration = Registration { ttl: TTL, ..Registration::default() };
                let set = set.into();
                let app = app.into();
                let settings = ShardWorkerSettings { set, app, id: id.into(), registration };
                let worker = client.work_on_shards(settings, Arc::new(journal)).await?;
                let worker = self.worker.insert(worker);
                if id == "costly" {
                    while worker.running().is_empty() {
                        sleep(Duration::from_millis(20)).await;
                    }
                    worker.running().iter().try_for_each(|it| worker.set_cost(&it.shard, 3.0))?;
                }
            }
            ["stop-working"] => some(self.worker.take())?.leave().await?,
            [verb @ ("admit" | "begin-request"), key] => {
                let permit = match some(self.worker.as_ref())?.guard().admit(key).await {
                    Err(AdmitError::NotOwner { .. }) => return Ok("rejected".into()),
                    result => result?,
                };
                let reply = format!("{} {}", permit.shard().shard, permit.shard().fencing_token);
                if verb == "begin-request" {
                    self.request = Some(permit);
                }
                return Ok(reply);
            }
            ["request-is-awaited"] => {
                return Ok(some(self.request.as_ref())?.is_stopping().to_string());
            }
            ["end-request"] => self.request = None,
            ["route", set] => self.router = Some(client.route_keys(set).await?),
            ["locate", key, seconds] => {
                let wait = Duration::from_secs(seconds.parse()?);
                let owner = some(self.router.as_ref())?.owner(key, wait).await?;
                let token = owner.fencing_token();
                return Ok(format!("{} {token} {} {}", owner.shard(), owner.id, owner.port));
            }
            ["call", key, seconds, ref results @ ..] => {
                let wait = Duration::from_secs(seconds.parse()?);
                let last = some(results.last())?;
                let mut owners = Vec::new();
                let next = |owner: Owner| {
                    let result = results.get(owners.len()).unwrap_or(last);
                    owners.push(owner.id.to_string());
                    attempt(result)
                };
                some(self.router.as_ref())?.call(key, wait, next).await?;
                return Ok(owners.join(" "));
            }
            _ => return Err("unknown-command".into()),
        }
        Ok("ok".into())
    }

    fn hold(&mut self, lock: HeldLock) -> String {
        self.is_lost = false;
        self.lock.insert(lock).fencing_token().to_string()
    }
}

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let file = |name| std::env::var_os(name).map(Into::into);
    let options = Options {
        ca_file: file("ROSTER_CA_FILE"),
        token: file("ROSTER_TOKEN_FILE").map(Token::File),
        app: Some("driver".into()),
        zone: std::env::var("ROSTER_ZONE").unwrap_or_default(),
        shuffle_endpoints: std::env::var_os("SHUFFLE_ENDPOINTS").is_some(),
        ..Options::default()
    };
    let client = Client::with(&std::env::var("ROSTER_ENDPOINT")?, options)?;
    let mut driver = Driver::default();
    let mut lines = stdin().lines();
    while let Some(line) = block_in_place(|| lines.next()) {
        let response = driver.run(&client, &Vec::from_iter(line?.split(' '))).await;
        let response =
            response.unwrap_or_else(|why| match why.downcast_ref::<roster_client::Error>() {
                Some(error) => {
                    format!("error {} {error}", error.code().map_or("", |code| code.as_str()))
                }
                None => format!("error {why}"),
            });
        writeln!(stdout(), "{response}")?;
    }
    Ok(())
}
