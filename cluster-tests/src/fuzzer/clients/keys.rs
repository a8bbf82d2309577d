//! Jobs for the key-value store, through the native API and through Consul's. All clients use the same
//! few keys.

use reqwest::Method;
use roster_client::{Revision, new_idempotency_key};
use roster_wire::consul::Indexes;
use roster_wire::kv::KeyValueView;
use roster_wire::scalar::Base64;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::FuzzClient;
use super::plain::Request;
use super::writes::{Draw, HOSTS};
use crate::client::{CallError, CallResult};
use crate::fuzzer::model::{
    Condition, Found, Operation, Record, Records, Reply, Verb, Write, format_key,
};
use crate::fuzzer::{any, any_ms, one_in};

/// The first key is also a prefix of the next two.
const KEYS: [&str; 4] = ["a", "a/x", "a/y", "b"];

/// The name of the sessions that are opened through Consul's API.
const SESSION_NAME: &str = "keys";

/// Returns a value that no other write is likely to have. It is valid JSON, and always has the same
/// size.
fn any_value() -> String {
    fastrand::u32(100_000_000..1_000_000_000).to_string()
}

fn consul_id(session: u64) -> String {
    format!("726f7374-6572-0000-{:04x}-{:012x}", session >> 48, session & ((1 << 48) - 1))
}

impl Draw {
    fn consul_session(&self) -> Option<u64> {
        let all =
            self.model.sessions.iter().filter(|(_, it)| it.name.as_deref() == Some(SESSION_NAME));
        fastrand::choice(Vec::from_iter(all.map(|(number, _)| *number)))
    }

    /// Returns a random operation. If it needs a session, it uses `session` or else is a plain put.
    fn operation(&self, session: Option<u64>) -> Operation {
        let key = any(KEYS);
        let condition = match self.condition(self.model.keys.get(key).map(|it| it.revision)) {
            // Consul's indexes cannot express an earlier revision.
            Condition::At(revision) => Condition::At(revision.max(self.model.began_after)),
            condition => condition,
        };
        let (verb, condition) = match (fastrand::u8(..16), session) {
            (0, _) => (Verb::Get, Condition::Any),
            (1, _) => (Verb::GetPrefix, Condition::Any),
            (2, _) if condition != Condition::Any => (Verb::Check, condition),
            (3 | 4, _) => (Verb::Delete, condition),
            (5, _) => (Verb::DeletePrefix, Condition::Any),
            (6, Some(session)) => (Verb::CheckHolder(session), Condition::Any),
            (7, Some(session)) => (Verb::Release(session, any_value()), Condition::Any),
            (8..=12, Some(session)) => (Verb::Acquire(session, any_value()), Condition::Any),
            _ => (Verb::Put(any_value()), condition),
        };
        Operation { key: key.into(), verb, condition }
    }
}

impl FuzzClient {
    pub(super) async fn write_keys(&self) -> Option<()> {
        let draw = self.draw();
        match (fastrand::u8(..16), draw.consul_session()) {
            (0, _) => self.write_plainly(draw.open_session()).await,
            (1, _) | (2..=4, None) => self.create_consul_session().await,
            (2 | 3, Some(session)) => {
                let path = format!("/v1/session/destroy/{}", consul_id(session));
                self.call_in_order(&self.request(Method::PUT, path)).await.ok().map(drop)
            }
            (4, Some(_)) | (5..=7, _) => self.put_key(draw.operation(draw.session())).await,
            (_, session) => self.transact(&draw, session).await,
        }
    }

    async fn create_consul_session(&self) -> Option<()> {
        let body = json!({
            "Name": SESSION_NAME,
            "TTL": "10s",
            "Behavior": any(["release", "delete"]),
            "LockDelay": any(["0s", "1s", "3s"]),
            "Node": if one_in(2) { any(HOSTS) } else { "" },
        });
        let request = self.request(Method::PUT, "/v1/session/create").json(body);
        let token = any([request.token, request.token, self.any_token()]);
        self.call_in_order(&Request { token, ..request }).await.ok().map(drop)
    }

    /// Sends an operation through the native API, if it writes a value.
    async fn put_key(&self, operation: Operation) -> Option<()> {
        let Operation { key, verb, condition } = &operation;
        let request = self.request(Method::PUT, format!("/v1/keys/{key}")).condition(*condition);
        let (request, value) = match verb {
            Verb::Put(value) => (request, value),
            Verb::Acquire(session, value) => (request.query("acquire", Some(session)), value),
            Verb::Release(session, value) => (request.query("release", Some(session)), value),
            _ => return None,
        };
        let request =
            Request { token: self.any_token(), ..request.json(value.parse().expect("JSON")) };
        let operations = [operation.clone()];
        let (revision, result) =
            self.send_transaction(&operations, &request, self.checker.newest()).await?;
        let found = Found { key: key.clone(), revision, value: String::new() };
        let reply = if result.is_ok() { Reply::Found(vec![found]) } else { Reply::FailedAt(0) };
        self.checker.transacted(&operations, revision, &reply);
        Some(())
    }

    /// Sends a transaction through Consul's API. Sometimes repeats it with its idempotency key.
    async fn transact(&self, draw: &Draw, session: Option<u64>) -> Option<()> {
        let operations = Vec::from_iter((0..any([1, 1, 2, 4])).map(|_| draw.operation(session)));
        let indexes = Indexes::new(Revision(draw.model.began_after));
        let body =
            operations.iter().map(|it| json!({"KV": consul_operation(it, indexes)})).collect();
        let mut request =
            Request { token: self.any_token(), ..self.request(Method::PUT, "/v1/txn").json(body) };
        let is_retried = one_in(3) && operations.iter().any(|it| it.verb.is_write());
        if is_retried {
            request = request.header("idempotency-key", new_idempotency_key());
        }
        let attempt = async |known| {
            let (revision, result) = self.send_transaction(&operations, &request, known).await?;
            // After a restore, the indexes in the request mean something else.
            let cluster_of = |revision| self.checker.generation(revision);
            (cluster_of(revision) == cluster_of(draw.model.revision)).then_some(())?;
            self.checker.transacted(&operations, revision, &consul_reply(&result, indexes)?);
            Some(())
        };
        let first = attempt(self.checker.newest()).await;
        if !is_retried {
            return first;
        }
        sleep(any_ms(0..=100)).await;
        attempt(0).await
    }

    /// Sends a transaction once. Returns the response with its revision, which must be at least `known`,
    /// or `None` if the response does not depend on the state.
    async fn send_transaction(
        &self,
        operations: &[Operation],
        request: &Request,
        known: u64,
    ) -> Option<(u64, CallResult)> {
        let name = Write::Transact(operations.to_vec()).name();
        self.checker.sends(&name);
        let result = self.call(request).await;
        if matches!(result, Err(CallError::NotApplied(_))) {
            self.checker
                .must_not_be_applied(&name, "S30: the transaction was reported as not applied");
        }
        let revision = request.revision_of(&result)?;
        self.checker.responded(&request.path, known, revision);
        Some((revision, result))
    }

    pub(super) async fn read_keys(&self) -> Option<()> {
        let key = any(KEYS);
        match fastrand::u8(..3) {
            0 => {
                let wanted = |it: &Record| *it == Record::new("key", "", key);
                self.read(format!("/v1/keys/{key}"), wanted, |view| [record(view)].into()).await
            }
            1 => {
                let wanted = |it: &Record| it.kind == "key" && it.id.starts_with(key);
                let parse = |list: &Value| {
                    Records::from_iter(list["keys"].as_array().expect("keys").iter().map(record))
                };
                self.read(format!("/v1/keys?prefix={key}"), wanted, parse).await
            }
            _ => self.read_as_consul(key).await,
        }
    }

    /// Lists a prefix through Consul's API. Unlike its lists of services, this is never stale.
    async fn read_as_consul(&self, prefix: &str) -> Option<()> {
        let model = self.checker.model();
        let request = self.request(Method::GET, format!("/v1/kv/{prefix}?recurse"));
        let result = self.call_in_order(&request).await;
        let revision = request.revision_of(&result)?;
        (self.checker.generation(revision) == self.checker.generation(model.revision))
            .then_some(())?;
        let entries = result.map_or(json!([]), |response| response.json());
        let indexes = Indexes::new(Revision(model.began_after));
        let found =
            entries.as_array().expect("a list").iter().map(|it| found(it, indexes)).collect();
        let list =
            Operation { key: prefix.into(), verb: Verb::GetPrefix, condition: Condition::Any };
        self.checker.transacted(&[list], revision, &Reply::Found(found));
        Some(())
    }
}

fn consul_operation(Operation { key, verb, condition }: &Operation, indexes: Indexes) -> Value {
    let is_conditional = *condition != Condition::Any;
    let (verb, session, value) = match verb {
        Verb::Get => ("get", None, None),
        Verb::GetPrefix => ("get-tree", None, None),
        Verb::Check if *condition == Condition::Absent => ("check-not-exists", None, None),
        Verb::Check => ("check-index", None, None),
        Verb::CheckHolder(session) => ("check-session", Some(session), None),
        Verb::Put(value) => (if is_conditional { "cas" } else { "set" }, None, Some(value)),
        Verb::Acquire(session, value) => ("lock", Some(session), Some(value)),
        Verb::Release(session, value) => ("unlock", Some(session), Some(value)),
        Verb::Delete => (if is_conditional { "delete-cas" } else { "delete" }, None, None),
        Verb::DeletePrefix => ("delete-tree", None, None),
    };
    let index = if let Condition::At(revision) = condition {
        indexes.index(Revision(*revision))
    } else {
        0
    };
    let value = value.map(|it| Base64(it.clone().into()));
    json!({"Verb": verb, "Key": key, "Value": value, "Index": index, "Session": session.copied().map(consul_id)})
}

fn consul_reply(result: &CallResult, indexes: Indexes) -> Option<Reply> {
    Some(match result {
        Ok(response) => {
            let body = response.json();
            let results = body["Results"].as_array().expect("results");
            Reply::Found(results.iter().map(|it| found(&it["KV"], indexes)).collect())
        }
        Err(error) => {
            Reply::FailedAt(error.problem().body["Errors"][0]["OpIndex"].as_u64()? as usize)
        }
    })
}

fn found(entry: &Value, indexes: Indexes) -> Found {
    let revision = entry["ModifyIndex"].as_u64().and_then(|index| indexes.revision(index));
    let value = serde_json::from_value(entry["Value"].clone()).expect("base64");
    Found {
        key: entry["Key"].as_str().expect("a key").into(),
        revision: revision.expect("an index").0,
        value: text(value),
    }
}

fn record(view: &Value) -> (Record, String) {
    let view: KeyValueView = serde_json::from_value(view.clone()).expect("a key");
    let holder =
        view.session.zip(view.fencing_token).map(|(session, token)| (session.0.0, token.0));
    let value = format_key(view.created.0, view.revision.0, holder, &text(view.value));
    (Record::new("key", "", view.key), value)
}

fn text(value: Option<Base64>) -> String {
    String::from_utf8(value.unwrap_or_default().0).expect("text")
}
