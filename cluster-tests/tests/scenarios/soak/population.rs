//! Instances, each on a session of its own, that send heartbeats in batches through all nodes, on
//! the schedule of the real client. The time of the last heartbeat is recorded for each instance.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_tests::client::{CallError, Client};
use cluster_tests::history::Incarnation;
use cluster_tests::seed::Seed;
use reqwest::Method;
use roster_client::HeartbeatSchedule;
use roster_wire::instance::RegisteredView;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// Number of registrations in one request. At most `BATCHES_AT_ONCE` such requests run at a time.
const BATCH: usize = 500;
const BATCHES_AT_ONCE: usize = 8;

/// Pause before a failed registration is repeated.
const PAUSE: Duration = Duration::from_millis(50);

/// The request timeout is the TTL divided by this number, so that there is time to try the next
/// node.
const CALL_PARTS: u32 = 4;

/// One registration (incarnation) of an instance.
pub struct Member {
    pub incarnation: Incarnation,
    pub ttl: Duration,
    session: String,
    begun: Instant,
    /// Send time of this instance's last acknowledged heartbeat or registration, in microseconds
    /// after `begun`.
    heard_us: AtomicU64,
    silent: AtomicBool,
}

impl Member {
    fn new(registered: RegisteredView, begun: Instant, sent: Instant) -> Self {
        let RegisteredView { app, id, incarnation, session, ttl, .. } = registered;
        let member = Self {
            incarnation: Incarnation { app, id, incarnation: incarnation.0 },
            ttl: ttl.duration(),
            session,
            begun,
            heard_us: AtomicU64::new(0),
            silent: AtomicBool::new(false),
        };
        member.heard(sent);
        member
    }

    fn heard(&self, sent: Instant) {
        let us = sent.duration_since(self.begun).as_micros() as u64;
        self.heard_us.fetch_max(us, Ordering::Relaxed);
    }

    /// Returns the send time of this instance's last acknowledged heartbeat or registration.
    pub fn last_heard(&self) -> Instant {
        self.begun + Duration::from_micros(self.heard_us.load(Ordering::Relaxed))
    }

    /// Stops the heartbeats of this instance.
    pub fn stop_heartbeats(&self) {
        self.silent.store(true, Ordering::Relaxed);
    }

    pub fn is_silent(&self) -> bool {
        self.silent.load(Ordering::Relaxed)
    }
}

/// An instance to register.
#[derive(Clone, Debug)]
pub struct NewInstance {
    pub app: String,
    pub id: String,
}

/// All instances, including those that no longer send heartbeats.
pub struct Population {
    shared: Arc<Shared>,
    groups: Vec<Arc<HeartbeatGroup>>,
    heartbeat_tasks: Mutex<JoinSet<()>>,
}

struct Shared {
    client: Client,
    ttl: Duration,
    begun: Instant,
    registering: Semaphore,
    acknowledged: AtomicU64,
    /// Errors about instances that were lost although they sent heartbeats.
    lost: Mutex<Vec<String>>,
}

/// Instances whose heartbeats share a batch.
struct HeartbeatGroup {
    members: Mutex<Vec<Arc<Member>>>,
    names: Names,
    encoding: Encoding,
}

/// The way in which a heartbeat batch identifies its members: by session id, or by app, instance id
/// and incarnation.
#[derive(Clone, Copy)]
enum Names {
    Sessions,
    Instances,
}

#[derive(Clone, Copy)]
enum Encoding {
    Json,
    Msgpack,
}

impl Population {
    /// Registers all instances, in groups of `group_size` that share one heartbeat request. Each
    /// group begins its heartbeats as soon as its own instances are registered.
    pub async fn start(
        client: &Client,
        new_instances: Vec<NewInstance>,
        group_size: usize,
        ttl: Duration,
        seed: &mut Seed,
    ) -> Self {
        let shared = Arc::new(Shared {
            client: client.clone(),
            ttl,
            begun: Instant::now(),
            registering: Semaphore::new(BATCHES_AT_ONCE),
            acknowledged: AtomicU64::new(0),
            lost: Mutex::default(),
        });
        let (mut groups, mut heartbeat_tasks, mut registering) =
            (vec![], JoinSet::new(), JoinSet::new());
        for (number, new_instances) in new_instances.chunks(group_size).enumerate() {
            let group = Arc::new(HeartbeatGroup {
                members: Mutex::default(),
                names: [Names::Sessions, Names::Instances][number % 2],
                encoding: [Encoding::Json, Encoding::Msgpack][number / 2 % 2],
            });
            groups.push(group.clone());
            let (shared, new_instances, seed) =
                (shared.clone(), new_instances.to_vec(), seed.split());
            registering.spawn(async move {
                let mut heartbeats = HeartbeatLoad { shared, group, seed, heard: Instant::now() };
                heartbeats.register(&new_instances, number).await;
                heartbeats
            });
        }
        while let Some(registered) = registering.join_next().await {
            heartbeat_tasks.spawn(registered.expect("it is registered").run());
        }
        Self { shared, groups, heartbeat_tasks: Mutex::new(heartbeat_tasks) }
    }

    /// Returns all registrations of instances so far, including evicted ones.
    pub fn members(&self) -> Vec<Arc<Member>> {
        self.groups.iter().flat_map(|group| group.members()).collect()
    }

    /// Registers an evicted instance again and resumes its heartbeats.
    pub async fn register_again(&self, incarnation: &Incarnation, seed: &mut Seed) {
        let ttl = humantime::format_duration(self.shared.ttl).to_string();
        let client = self.shared.client.with_timeout(self.shared.ttl / CALL_PARTS);
        let (registered, sent) = loop {
            // A failed attempt may have registered the instance all the same. That is harmless: the
            // attempt that succeeds comes later and renews the lease, so the TTL counts from
            // `sent`.
            let sent = Instant::now();
            match client
                .at(any_node(&client, seed))
                .register(&incarnation.app, &incarnation.id, &ttl)
                .await
            {
                Ok(registered) => break (registered, sent),
                Err(_) => sleep(PAUSE).await,
            }
        };
        let member = Arc::new(Member::new(registered, self.shared.begun, sent));
        let group = &self.groups[seed.below(self.groups.len())];
        group.members.lock().expect("a lock").push(member);
    }

    /// Returns the total number of acknowledged heartbeats. A request for n instances counts as n.
    pub fn acknowledged(&self) -> u64 {
        self.shared.acknowledged.load(Ordering::Relaxed)
    }

    /// Returns the errors about instances that were lost although they sent heartbeats.
    pub fn lost(&self) -> Vec<String> {
        self.shared.lost.lock().expect("a lock").clone()
    }

    pub async fn stop(&self) {
        let mut heartbeat_tasks =
            std::mem::take(&mut *self.heartbeat_tasks.lock().expect("a lock"));
        heartbeat_tasks.abort_all();
        while let Some(ended) = heartbeat_tasks.join_next().await {
            assert!(!ended.is_err_and(|e| e.is_panic()), "a group's task panicked");
        }
    }
}

impl HeartbeatGroup {
    fn members(&self) -> Vec<Arc<Member>> {
        self.members.lock().expect("a lock").clone()
    }
}

/// The task that registers one group of instances and then sends its heartbeats.
struct HeartbeatLoad {
    shared: Arc<Shared>,
    group: Arc<HeartbeatGroup>,
    seed: Seed,
    /// Send time of the last heartbeat request that was answered.
    heard: Instant,
}

impl HeartbeatLoad {
    async fn register(&mut self, new_instances: &[NewInstance], number: usize) {
        let ttl = humantime::format_duration(self.shared.ttl).to_string();
        for (part, new_instances) in new_instances.chunks(BATCH).enumerate() {
            let _place = self.shared.registering.acquire().await.expect("never closed");
            let item = |NewInstance { app, id }: &NewInstance| {
                json!({"op": "register", "app": app, "id": id, "ip": "192.0.2.1", "port": 8719,
                       "ttl": ttl})
            };
            let body = json!({"items": new_instances.iter().map(item).collect::<Vec<_>>()});
            let key = format!("group-{number}-{part}");
            // Take the time before the first attempt: even an attempt without an answer may have
            // registered the instances, and their TTL would then count from that attempt.
            let sent = Instant::now();
            let answer = loop {
                let node = any_node(&self.shared.client, &mut self.seed);
                let at = self.shared.client.at(node);
                match at.post_once("/v1/instances:batch", &key, &body).await {
                    Ok(answer) => break answer,
                    Err(_) => sleep(PAUSE).await,
                }
            };
            let mut members = self.group.members.lock().expect("a lock");
            members.extend(
                registered(&answer.json())
                    .into_iter()
                    .map(|registered| Arc::new(Member::new(registered, self.shared.begun, sent))),
            );
        }
    }

    /// Sends heartbeats until the task is aborted.
    async fn run(mut self) {
        let mut schedule = HeartbeatSchedule::new(self.shared.ttl / 3);
        loop {
            let safe_for = self.shared.ttl.saturating_sub(self.heard.elapsed());
            let chance = self.seed.draw() as f64 / u64::MAX as f64;
            sleep(schedule.pause(safe_for, chance)).await;
            let (members, sent) = (self.live_members(), Instant::now());
            match self.heartbeat(&members).await {
                Ok(answer) => {
                    self.answered(&members, &answer, sent);
                    schedule
                        .answered(answer.every().unwrap_or(schedule.interval()), sent.elapsed());
                }
                Err(failed) => schedule.failed(failed.problem().retry_after),
            }
        }
    }

    fn live_members(&self) -> Vec<Arc<Member>> {
        let members = self.group.members.lock().expect("a lock");
        members.iter().filter(|member| !member.is_silent()).cloned().collect()
    }

    async fn heartbeat(&mut self, members: &[Arc<Member>]) -> Result<Answer, CallError> {
        let body = match self.group.names {
            Names::Sessions => Body {
                sessions: members.iter().map(|member| &*member.session).collect(),
                instances: vec![],
            },
            Names::Instances => Body {
                sessions: vec![],
                instances: members.iter().map(|m| &m.incarnation).collect(),
            },
        };
        let client = self.shared.client.with_timeout(self.shared.ttl / CALL_PARTS);
        let at = client.at(any_node(&client, &mut self.seed));
        let request = at.request(Method::POST, "/v1/heartbeats");
        let (kind, bytes) = self.group.encoding.write(&body);
        let response = at.begin(request.header("content-type", kind).body(bytes)).await?;
        let bytes = response.bytes().await.map_err(|e| CallError::from_transport_error(&e))?;
        Ok(self.group.encoding.read(&bytes))
    }

    fn answered(&mut self, members: &[Arc<Member>], answer: &Answer, sent: Instant) {
        self.heard = sent;
        let failed: BTreeSet<_> = answer.failed.iter().map(FailedHeartbeat::name).collect();
        for member in members {
            let Incarnation { app, id, .. } = &member.incarnation;
            if !failed.contains(&(Some(&*member.session), None, None))
                && !failed.contains(&(None, Some(&**app), Some(&**id)))
            {
                member.heard(sent);
            }
        }
        let acknowledged = members.len() - answer.failed.len();
        self.shared.acknowledged.fetch_add(acknowledged as u64, Ordering::Relaxed);
        // `not-ready` does not mean that the instance is lost: a new leader may not have loaded its
        // session yet. The next heartbeat shows whether the session exists.
        let lost = answer.failed.iter().filter(|failed| failed.code != "not-ready");
        let lost: Vec<_> = lost.map(|failed| format!("{failed:?}")).collect();
        self.shared.lost.lock().expect("a lock").extend(lost);
    }
}

#[derive(Serialize)]
struct Body<'a> {
    sessions: Vec<&'a str>,
    instances: Vec<&'a Incarnation>,
}

#[derive(Deserialize)]
struct Answer {
    heartbeat_interval: Option<String>,
    failed: Vec<FailedHeartbeat>,
}

impl Answer {
    fn every(&self) -> Option<Duration> {
        let text = self.heartbeat_interval.as_ref()?;
        Some(humantime::parse_duration(text).expect("a duration"))
    }
}

#[derive(Debug, Deserialize)]
struct FailedHeartbeat {
    session: Option<String>,
    app: Option<String>,
    id: Option<String>,
    code: String,
}

impl FailedHeartbeat {
    /// Returns `(session, app, id)`, which say whose heartbeat failed. Either the session is set,
    /// or the app and the instance id.
    fn name(&self) -> (Option<&str>, Option<&str>, Option<&str>) {
        (self.session.as_deref(), self.app.as_deref(), self.id.as_deref())
    }
}

impl Encoding {
    fn write(self, body: &Body<'_>) -> (&'static str, Vec<u8>) {
        match self {
            Self::Json => ("application/json", serde_json::to_vec(body).expect("JSON")),
            Self::Msgpack => {
                ("application/msgpack", rmp_serde::to_vec_named(body).expect("msgpack"))
            }
        }
    }

    fn read(self, bytes: &[u8]) -> Answer {
        match self {
            Self::Json => serde_json::from_slice(bytes).expect("JSON"),
            Self::Msgpack => rmp_serde::from_slice(bytes).expect("msgpack"),
        }
    }
}

fn registered(answer: &Value) -> Vec<RegisteredView> {
    let results = answer["results"].as_array().expect("results");
    let read = |result: &Value| {
        RegisteredView::deserialize(result).unwrap_or_else(|e| panic!("{e}: {result}"))
    };
    results.iter().map(read).collect()
}

fn any_node(client: &Client, seed: &mut Seed) -> u64 {
    let ids = client.ids();
    ids[seed.below(ids.len())]
}
