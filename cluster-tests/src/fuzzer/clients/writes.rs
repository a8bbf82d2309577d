//! Workloads that send random writes of all kinds. All clients write to the same few objects. The
//! reference model determines the expected responses.

use std::net::Ipv4Addr;

use futures::future::join_all;
use reqwest::Method;
use roster_client::new_idempotency_key;
use roster_probes::limit;
use roster_registry::limits::COMMAND_BYTES_MAX;
use roster_wire::error::Code;
use serde_json::{Value, json};
use simulator::now;
use tokio::time::sleep;

use super::FuzzClient;
use super::plain::Request;
use crate::client::{self, CallError, CallResult};
use crate::fuzzer::model::{
    Condition, Key, Lock, Model, ModelResult, OnHost, Owner, Patch, Register, Reply,
    TTL_MS_PERSISTENT, Write,
};
use crate::fuzzer::{any, any_ms, one_in, setup};

/// The name given to every session that is opened by a random write. The fuzzer's clients share
/// these sessions.
const SESSION_NAME: &str = "plain";

/// The hosts that the sessions of random writes claim to be on.
pub const HOSTS: [&str; 2] = ["rack-1", "rack-2"];

/// The addresses of those hosts, which some instances give as their own.
const HOST_ADDRESSES: [Ipv4Addr; 2] =
    [Ipv4Addr::new(198, 51, 100, 1), Ipv4Addr::new(198, 51, 100, 2)];

pub fn any_key() -> Key {
    Key::new(any(["a", "a", "a", "b"]), fastrand::u8(..4))
}

pub fn any_lock() -> Lock {
    Lock { kind: "lock", name: any(["a", "a", "l"]).into() }
}

/// Returns `Some(value)` two times out of three, and `None` otherwise.
fn mostly<T>(value: T) -> Option<T> {
    (!one_in(3)).then_some(value)
}

/// Generates random writes for a given model state. Most are valid, but some are deliberately
/// slightly wrong.
pub struct Draw {
    pub model: Model,
    mark: String,
}

impl Draw {
    fn near(&self, revision: Option<u64>) -> u64 {
        revision.unwrap_or(self.model.revision) - u64::from(one_in(4))
    }

    fn unchanged(&self, revision: Option<u64>) -> Condition {
        any([Condition::Any, Condition::Any, Condition::At(self.near(revision))])
    }

    pub fn condition(&self, revision: Option<u64>) -> Condition {
        if one_in(5) { Condition::Absent } else { self.unchanged(revision) }
    }

    /// Returns one of the clients' shared sessions, or occasionally a session that has ended.
    pub fn session(&self) -> Option<u64> {
        let shared =
            self.model.sessions.iter().filter(|(_, it)| it.name.as_deref() == Some(SESSION_NAME));
        let ended = Some(self.model.last_session - fastrand::u64(..10))
            .filter(|it| !self.model.sessions.contains_key(it));
        ended
            .filter(|_| one_in(5))
            .or(fastrand::choice(Vec::from_iter(shared.map(|(number, _)| *number))))
    }

    pub fn open_session(&self) -> Write {
        Write::OpenSession {
            name: SESSION_NAME.into(),
            ttl_ms: Some(any([1_000, 2_000, 4_000])),
            host: one_in(2).then(|| OnHost {
                name: any(HOSTS).into(),
                address: any(HOST_ADDRESSES).to_string(),
                resumes: None,
            }),
            options: None,
        }
    }

    pub fn registration(&self, key: Key) -> Register {
        Register {
            key,
            ip: one_in(4).then(|| any(HOST_ADDRESSES).into()),
            session: None,
            ttl_ms: Some(any([1_000, 1_000, 3_000])),
            takeover: false,
            creates_app: true,
            condition: Condition::Any,
            health: any(["healthy", "healthy", "healthy", "starting"]),
            metadata: [("write".into(), self.mark.clone())].into(),
        }
    }

    fn deregistration(&self, key: Key, condition: Condition) -> Write {
        let incarnation =
            mostly(self.near(self.model.instances.get(&key).map(|it| it.incarnation)));
        Write::Deregister { key, incarnation, condition }
    }

    pub fn about_instance(&self, key: Key) -> Write {
        let live = self.model.instances.get(&key);
        let revision = live.map(|it| it.revision);
        let document = self.model.documents.get(&key).map(|it| it.revision);
        let app = key.app.clone();
        let app_revision = self.model.apps.get(&key.app).map(|it| it.revision);
        let patch = Patch {
            key: key.clone(),
            incarnation: mostly(self.near(live.map(|it| it.incarnation))),
            condition: Condition::Any,
            health: None,
            clears: false,
            metadata: [].into(),
        };
        match fastrand::u8(..28) {
            0..=7 => {
                let plain = self.registration(key);
                let session = self.session().filter(|_| one_in(3));
                let ttl_ms =
                    any([plain.ttl_ms, plain.ttl_ms, plain.ttl_ms, None, Some(TTL_MS_PERSISTENT)])
                        .filter(|_| session.is_none());
                let takeover = one_in(5);
                let creates_app = !one_in(5);
                let condition = self.condition(revision);
                Write::Register(Register {
                    session,
                    ttl_ms,
                    takeover,
                    creates_app,
                    condition,
                    ..plain
                })
            }
            8 | 9 => {
                let metadata = [
                    ("write".into(), Some(self.mark.clone())),
                    ("more".into(), mostly("1".into())),
                ]
                .into();
                Write::Patch(Patch { metadata, condition: self.unchanged(revision), ..patch })
            }
            10 | 11 => Write::Patch(Patch {
                health: Some(any(["healthy", "healthy", "unhealthy"])),
                ..patch
            }),
            12 | 13 => self.deregistration(key, self.unchanged(revision)),
            14 | 15 => {
                let keys = (0..fastrand::u8(..5)).map(|_| any_key()).chain([key]);
                let item = |key| {
                    if fastrand::bool() {
                        Write::Register(self.registration(key))
                    } else {
                        self.deregistration(key, Condition::Any)
                    }
                };
                Write::Batch(keys.map(item).collect())
            }
            16 => {
                let expires_in_ms = mostly(any([1_000, 2_000]));
                let state = any(["draining", "maintenance"]);
                Write::PutOverride { key, state, expires_in_ms, force: one_in(4) }
            }
            17 => Write::ClearOverride(key),
            18 | 19 => {
                let value = now().as_millis().to_string();
                let condition = self.condition(document);
                Write::PutDocument { key, value, creates_app: !one_in(3), condition }
            }
            20 => Write::DeleteDocument { key, condition: self.unchanged(document) },
            21 => Write::PutApp {
                app,
                min_available: mostly(fastrand::u64(..4)),
                condition: self.condition(app_revision),
            },
            22 => Write::DeleteApp {
                app,
                cascade: one_in(3),
                condition: self.unchanged(app_revision),
            },
            23 | 24 => Write::DrainHost { host: any(HOSTS).into(), force: one_in(4) },
            25 => Write::ResumeHost(any(HOSTS).into()),
            26 => Write::TransferHost {
                host: any(HOSTS).into(),
                owner: any([setup::PLAIN, setup::SMALL]).into(),
            },
            _ => self.open_session(),
        }
    }

    pub fn about_lock(&self, lock: Lock) -> Write {
        let Some(session) = self.session() else { return self.open_session() };
        let known = self.model.locks.get(&lock).and_then(fastrand::choice);
        let new = Owner { session, name: any(["", "other"]).into() };
        let by = known.map_or(new.clone(), |it| it.by.clone());
        let token = self.near(known.and_then(|it| it.token));
        match fastrand::u8(..16) {
            0..=7 => Write::Acquire {
                lock,
                by: any([by, new.clone(), new]),
                is_shared: !one_in(3),
                waits: !one_in(3),
            },
            8..=10 => Write::Release { lock, token, by: mostly(by) },
            11 => Write::Leave { lock, by, call: None, releases: true },
            12 => Write::Break { lock, token: mostly(token) },
            13 => Write::CloseSession(session),
            _ => self.open_session(),
        }
    }
}

impl FuzzClient {
    pub(super) fn draw(&self) -> Draw {
        let mark = format!("{} at {:?} {}", self.who, now(), fastrand::u16(..));
        Draw { model: self.checker.model(), mark }
    }

    pub(super) async fn write_instances(&self) -> Option<()> {
        self.write_plainly(self.draw().about_instance(any_key())).await
    }

    pub(super) async fn write_locks(&self) -> Option<()> {
        let write = |_| self.write_plainly(self.draw().about_lock(any_lock()));
        join_all((0..any([1, 1, 5])).map(write)).await.into_iter().flatten().next()
    }

    /// Sends a write without automatic retries. If the request has an idempotency key, also sends a
    /// second request with the same key. The second request usually repeats the write, but
    /// sometimes contains a different write to test the misuse of keys.
    pub(super) async fn write_plainly(&self, write: Write) -> Option<()> {
        let request = Request { token: self.any_token(), ..self.request_for(&write) };
        let takes_key = matches!(
            write,
            Write::OpenSession { .. }
                | Write::Batch(_)
                | Write::Release { .. }
                | Write::Leave { .. }
        );
        if !takes_key || fastrand::bool() {
            let known = self.checker.newest();
            let sent = now();
            if let (_, Ok(Reply::Holds(token))) = self.attempt(&write, &request, known).await? {
                self.checker.was_woken(&request.path, sent, token);
            }
            return Some(());
        }
        let key = new_idempotency_key();
        let request = request.header("idempotency-key", &key);
        let first = self.attempt(&write, &request, self.checker.newest()).await;
        sleep(any_ms(0..=100)).await;
        if one_in(5) {
            let other = self.draw().open_session();
            let request = Request {
                token: request.token,
                ..self.request_for(&other).header("idempotency-key", &key)
            };
            return self.attempt(&other, &request, 0).await.map(drop);
        }
        let second = self.attempt(&write, &request, 0).await?;
        let is_same_cluster = |first: &&(u64, _)| {
            self.checker.generation(first.0) == self.checker.generation(second.0)
        };
        assert!(
            first.as_ref().filter(is_same_cluster).is_none_or(|first| *first == second),
            "S13: {write:?} got {first:?}, then {second:?}"
        );
        Some(())
    }

    /// Sends a write once, and checks the response against the model. Returns the response and its
    /// revision, which must be at least `known`.
    ///
    /// The model can only predict responses that depend on the cluster's state. For any other
    /// response, this method returns `None`.
    async fn attempt(
        &self,
        write: &Write,
        request: &Request,
        known: u64,
    ) -> Option<(u64, ModelResult)> {
        let entries = write.entries(limit!(COMMAND_BYTES_MAX) < COMMAND_BYTES_MAX);
        entries.iter().for_each(|entry| self.checker.sends(&entry.name()));
        let result = self.call(request).await;
        // Lock requests are exempt: a waiter that joined the queue and left it again is also
        // reported as not applied.
        if matches!(result, Err(CallError::NotApplied(_)))
            && !matches!(write, Write::Acquire { .. })
        {
            let why = "S1: the write was reported as not applied";
            entries.iter().for_each(|entry| self.checker.must_not_be_applied(&entry.name(), why));
        }
        let revision = request.revision_of(&result)?;
        let response = response_to(write, &result);
        self.checker.responded(&request.path, known, revision);
        match (&entries[..], &response) {
            ([_, .., last @ Write::Batch(items)], Ok(Reply::Each(all))) => {
                // If a batch is split, its later entries can fail for any of the reasons that a
                // whole request can fail for.
                let is_by_state = |code: &Code| matches!(code.status().as_u16(), 404 | 409);
                all.iter().flatten().all(is_by_state).then_some(())?;
                let last_reply = Reply::Each(all[all.len() - items.len()..].to_vec());
                self.checker.wrote(last, request.token, known..=revision, &Ok(last_reply));
            }
            _ => self.checker.wrote(write, request.token, known..=revision, &response),
        }
        Some((revision, response))
    }

    fn request_for(&self, write: &Write) -> Request {
        let instance = |key: &Key| client::instance(&key.app, &key.id);
        let document = |key: &Key| format!("/v1/apps/{}/documents/{}", key.app, key.id);
        let to_lock = |lock: &Lock, action, body| {
            self.request(Method::POST, format!("/v1/locks/{}/{action}", lock.name)).json(body)
        };
        let on = |method, path, condition| self.request(method, path).condition(condition);
        match write {
            Write::PutApp { app, min_available, condition } => {
                on(Method::PUT, format!("/v1/apps/{app}"), *condition)
                    .json(json!({"self_preservation": true, "min_available": min_available}))
            }
            Write::DeleteApp { app, cascade, condition } => {
                on(Method::DELETE, format!("/v1/apps/{app}"), *condition)
                    .query("cascade", Some(cascade))
            }
            Write::Register(it) => on(Method::PUT, instance(&it.key), it.condition)
                .query("takeover", Some(it.takeover))
                .query("create_app", Some(it.creates_app))
                .json(record(it)),
            Write::Patch(Patch { key, incarnation, health: Some(health), .. }) => self
                .request(Method::PUT, format!("{}/health", instance(key)))
                .query("incarnation", *incarnation)
                .json(json!({"status": health})),
            Write::Patch(it) => on(Method::PATCH, instance(&it.key), it.condition)
                .query("incarnation", it.incarnation)
                .json(json!({"metadata": it.metadata})),
            Write::Deregister { key, incarnation, condition } => {
                on(Method::DELETE, instance(key), *condition).query("incarnation", *incarnation)
            }
            Write::Batch(items) => self
                .request(Method::POST, "/v1/instances:batch")
                .json(json!({"items": Vec::from_iter(items.iter().map(item))})),
            Write::PutOverride { key, state, expires_in_ms, force } => self
                .request(Method::PUT, format!("{}/override", instance(key)))
                .query("force", Some(force))
                .json(json!({"state": state, "expires": millis(*expires_in_ms)})),
            Write::ClearOverride(key) => {
                self.request(Method::DELETE, format!("{}/override", instance(key)))
            }
            Write::DrainHost { host, force } => self
                .request(Method::PUT, format!("/v1/hosts/{host}/drain"))
                .query("force", Some(force)),
            Write::ResumeHost(host) => {
                self.request(Method::DELETE, format!("/v1/hosts/{host}/drain"))
            }
            Write::TransferHost { host, owner } => self
                .request(Method::PUT, format!("/v1/hosts/{host}/owner"))
                .json(json!({"token": owner})),
            Write::PutDocument { key, value, creates_app, condition } => {
                on(Method::PUT, document(key), *condition)
                    .query("create_app", Some(creates_app))
                    .json(value.parse().expect("JSON"))
            }
            Write::DeleteDocument { key, condition } => {
                on(Method::DELETE, document(key), *condition)
            }
            Write::OpenSession { name, ttl_ms, host, .. } => {
                let host = host.as_ref().map(|it| json!({"name": it.name, "address": it.address}));
                self.request(Method::POST, "/v1/sessions")
                    .json(json!({"name": name, "ttl": millis(*ttl_ms), "host": host}))
            }
            Write::CloseSession(session) => {
                self.request(Method::DELETE, format!("/v1/sessions/{session}"))
            }
            Write::Acquire { lock, by, is_shared, waits } => {
                let mode = if *is_shared { "shared" } else { "exclusive" };
                let wait = waits.then(|| any([50, 500, 3_000]));
                to_lock(
                    lock,
                    "acquire",
                    json!({"session": by.session.to_string(), "owner": by.name, "mode": mode, "wait": millis(wait)}),
                )
            }
            Write::Leave { lock, by, .. } => to_lock(
                lock,
                "release",
                json!({"session": by.session.to_string(), "owner": by.name}),
            ),
            Write::Release { lock, token, by } => {
                let (session, owner) =
                    by.as_ref().map(|by| (by.session.to_string(), &by.name)).unzip();
                to_lock(
                    lock,
                    "release",
                    json!({"fencing_token": token, "session": session, "owner": owner}),
                )
            }
            Write::Break { lock, token } => self
                .request(Method::DELETE, format!("/v1/locks/{}", lock.name))
                .query("fencing_token", *token),
            _ => unreachable!("clients do not draw {write:?}"),
        }
    }

    /// Sends a heartbeat for a randomly chosen instance or session. Chooses among those that the
    /// fuzzer's random writes create.
    pub(super) async fn renew_any(&self) -> Option<()> {
        let draw = self.draw();
        let key = any_key();
        let live = draw.model.instances.get(&key);
        let session = live.map_or(draw.session().unwrap_or(1), |live| live.session);
        // If the session or instance ends during this delay, the heartbeat must be rejected.
        sleep(any_ms(0..=any([0, 1_000]))).await;
        self.renew(session, live.map(|live| (&key, live.incarnation))).await
    }

    /// Lets a few leases expire. Then sends a heartbeat or a new registration for them just as the
    /// leader is evicting them.
    pub(super) async fn renew_late(&self) -> Option<()> {
        let renew = async |number: u8| {
            let key = Key::new("brief", format!("late-{}-{number}", self.number));
            let register = || {
                let registration = self.draw().registration(key.clone());
                self.write_plainly(Write::Register(Register {
                    ttl_ms: Some(1_000),
                    ..registration
                }))
            };
            register().await?;
            let live = self.checker.model().instances.get(&key)?.clone();
            sleep(any_ms(950..=1_150)).await;
            if fastrand::bool() {
                register().await?;
            }
            self.renew(live.session, Some((&key, live.incarnation))).await
        };
        join_all((0..3).map(renew)).await.into_iter().flatten().next()
    }

    /// Sends a heartbeat for a session, or for a specific incarnation of an instance that belongs
    /// to the session.
    async fn renew(&self, session: u64, of: Option<(&Key, u64)>) -> Option<()> {
        let path = match of {
            Some((key, incarnation)) => {
                let instance = client::instance(&key.app, &key.id);
                let is_observed = one_in(2);
                format!("{instance}/heartbeat?incarnation={incarnation}&observed={is_observed}")
            }
            None => format!("/v1/sessions/{session}/heartbeat"),
        };
        let lease = |model: &Model| {
            let is_live = |(key, incarnation)| {
                model.instances.get(key).is_some_and(|it| it.incarnation == incarnation)
            };
            model.sessions.get(&session).filter(|_| of.is_none_or(is_live)).map(|it| it.touched)
        };
        let (before, lasts_until) = self.checker.certain(session)?;
        let request = self.request(Method::PUT, &path);
        let sent = now();
        let result = self.call_in_order(&request).await;
        let revision = request.revision_of(&result)?;
        if result.is_ok() {
            let has_begun =
                session <= before.last_session && of.is_none_or(|it| it.1 <= before.revision);
            let has_ended = has_begun && lease(&before).is_none();
            assert!(
                !has_ended,
                "S12: {path} sent at {sent:?} was accepted at {revision}, after its lease ended"
            );
            self.checker.renewed(session, sent);
        } else if now() < lasts_until && lease(&before).is_some() {
            let is_unchanged = lease(&self.checker.model()) == lease(&before);
            assert!(
                !is_unchanged,
                "S4: {path} sent at {sent:?} was rejected at {revision}, within its lease"
            );
        }
        Some(())
    }

    /// Releases a random shard from the test shard set named "b". The request uses either the
    /// correct fencing token or one that is too low. The checker verifies the resulting
    /// assignments.
    pub(super) async fn release_any(&self) -> Option<()> {
        let list = self.call_in_order(&self.request(Method::GET, "/v1/shard-sets/b/shards")).await;
        let list = list.ok()?.json();
        let shard =
            fastrand::choice(list["shards"].as_array().expect("shards")).unwrap_or(&Value::Null);
        let Some(holder) = shard["holder"].as_str() else { return Some(()) };
        let token = self.draw().near(shard["fencing_token"].as_u64());
        let body = json!({"shards": [{"shard": shard["shard"], "fencing_token": token}]});
        let path = format!(
            "/v1/shard-sets/b{}/release",
            any([format!("/workers/{holder}"), String::new()])
        );
        self.call_in_order(&self.request(Method::POST, path).json(body)).await.ok().map(drop)
    }

    /// Changes the ring or the shard sets of app `b`, or the eviction mode of app `a`.
    pub(super) async fn administer(&self) -> Option<()> {
        let ring = "/v1/apps/b/ring";
        let set = "/v1/shard-sets/b";
        let count = fastrand::u8(1..=6);
        let mode = any(["allow", "suspend"]);
        let further = format!("{set}-{}", fastrand::u8(..3));
        let kind = fastrand::u8(..11);
        let request = match kind {
            0 | 1 => self.request(Method::PUT, ring).json(json!({"replicas": count})),
            2 => self.request(Method::DELETE, ring),
            3 => self.request(Method::POST, format!("{ring}/compact")),
            4 | 5 => self.request(Method::PUT, set).json(json!({"workers": "b", "shards": count})),
            6 => self
                .request(Method::PUT, set)
                .json(json!({"workers": "b", "apps": ["a"], "copies": 2})),
            7 => self
                .request(Method::PUT, "/v1/cluster/evictions")
                .json(json!({"scope": "app", "app": "a", "mode": mode, "expires": "1s"})),
            8 => self.request(Method::DELETE, further),
            _ => self.request(Method::PUT, further).json(json!({"workers": "b", "shards": 1})),
        };
        let token = self.token(if kind < 8 { setup::OPERATOR } else { setup::SMALL });
        self.call_in_order(&Request { token, ..request }).await.ok().map(drop)
    }

    /// Either revokes the [`setup::SMALL`] token or removes the grants from the [`setup::FICKLE`]
    /// token. Then undoes the change.
    pub(super) async fn revoke(&self) -> Option<()> {
        let name = any([setup::SMALL, setup::FICKLE]);
        let request = |method| Request {
            token: Some(setup::OPERATOR),
            ..self.request(method, format!("/v1/tokens/{name}"))
        };
        sleep(any_ms(500..=2_000)).await;
        let mut useless = setup::token_body(name);
        useless["grants"] = json!(["read nothing"]);
        let ending = if name == setup::SMALL {
            request(Method::DELETE).query("delete_persistent", Some(fastrand::bool()))
        } else {
            request(Method::PUT).json(useless)
        };
        drop(self.call_in_order(&ending).await);
        sleep(any_ms(0..=1_000)).await;
        self.call_in_order(&request(Method::PUT).json(setup::token_body(name))).await.ok().map(drop)
    }
}

fn millis(ms: Option<u64>) -> Option<String> {
    ms.map(|ms| format!("{ms}ms"))
}

fn record(it: &Register) -> Value {
    json!({
        "ip": it.ip.map_or_else(|| format!("{}.test", it.key.app), |ip| ip.to_string()),
        // Heartbeats on an instance's behalf are rejected if another app has its address and port.
        "port": it.key.app.bytes().map(u16::from).sum::<u16>(),
        "metadata": it.metadata,
        "health": {"status": it.health},
        "session": it.session.map(|session| session.to_string()),
        "ttl": millis(it.ttl_ms.filter(|ms| *ms != TTL_MS_PERSISTENT)),
        "persistent": (it.ttl_ms == Some(TTL_MS_PERSISTENT)).then_some(true),
    })
}

fn item(write: &Write) -> Value {
    let (op, key, mut item) = match write {
        Write::Register(it) => ("register", &it.key, record(it)),
        Write::Deregister { key, incarnation, .. } => {
            ("deregister", key, json!({"incarnation": incarnation}))
        }
        _ => unreachable!("a batch has no {write:?}"),
    };
    (item["op"], item["app"], item["id"]) = (json!(op), json!(key.app), json!(key.id));
    item
}

fn response_to(write: &Write, result: &CallResult) -> ModelResult {
    let code =
        |code: &Value| serde_json::from_value::<Option<Code>>(code.clone()).expect("a known code");
    let response =
        result.as_ref().map_err(|error| code(&error.problem().body["code"]).expect("a code"))?;
    let body = response.json();
    let created = response.status == 201;
    let number =
        |field: &str| body[field].as_u64().unwrap_or_else(|| panic!("{body} has no field {field}"));
    Ok(match write {
        Write::PutApp { .. } | Write::PutDocument { .. } => Reply::Put { created },
        Write::Register(_) => Reply::Registered { created, incarnation: number("incarnation") },
        Write::Patch(_) | Write::Deregister { .. } => {
            Reply::Changed { incarnation: number("incarnation") }
        }
        Write::Batch(_) => Reply::Each(
            body["results"]
                .as_array()
                .expect("results")
                .iter()
                .map(|it| code(&it["code"]))
                .collect(),
        ),
        Write::OpenSession { .. } => {
            Reply::Opened(super::session_number(body["session"].as_str().expect("a session")))
        }
        Write::Acquire { .. } => Reply::Holds(number("fencing_token")),
        _ => Reply::Done,
    })
}
