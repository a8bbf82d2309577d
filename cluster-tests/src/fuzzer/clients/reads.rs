//! Jobs that read and watch over plain HTTP. Every result must match the model's records.

use std::time::Duration;

use reqwest::Method;
use serde_json::{Value, json};
use simulator::{log, now};
use tokio::time::{sleep, timeout};

use super::plain::Request;
use super::writes::{any_key, any_lock};
use super::{FuzzClient, Job};
use crate::client::{ApiResponse, instance};
use crate::fuzzer::model::{Lock, Record, Records, is_serving};
use crate::fuzzer::setup::{FICKLE, PLAIN};
use crate::fuzzer::{any, any_ms, one_in};
use crate::watch::{Form, Interest, Line, Listener, Stream};

/// The time after which a node closes a watch whose client is not reading, plus a margin.
const LAGS_AFTER: Duration = Duration::from_secs(12);

/// The number of large registrations used to flood a watch whose client is not reading. This many
/// registrations produce enough events to fill all of the connection's buffers.
const FLOOD: usize = 8;

fn views<'a>(list: &'a Value, field: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
    list[field].as_array().unwrap_or_else(|| panic!("{list} has no field {field}")).iter()
}

fn instances(list: &Value) -> Records {
    let string = |view: &Value, field: &str| view[field].as_str().expect("a string").to_owned();
    views(list, "instances")
        .filter_map(|it| Record::of_view("instance", &string(it, "app"), &string(it, "id"), it))
        .collect()
}

impl FuzzClient {
    pub(super) async fn read_any(&self) -> Option<()> {
        let key = any_key();
        let lock = any_lock().name;
        let app = any([&*key.app, &*key.app, "pay"]);
        let one = |kind| {
            let key = &key;
            (
                move |it: &Record| *it == Record::new(kind, &key.app, &key.id),
                move |view: &Value| {
                    Record::of_view(kind, &key.app, &key.id, view).into_iter().collect()
                },
            )
        };
        match fastrand::u8(..14) {
            0..=2 => {
                let path = format!("/v1/apps/{app}/instances");
                self.read(path, |it| it.kind == "instance" && it.scope == app, instances).await
            }
            3 => {
                let (wanted, parse) = one("instance");
                self.read(instance(&key.app, &key.id), wanted, parse).await
            }
            4 => {
                let (wanted, parse) = one("document");
                self.read(format!("/v1/apps/{}/documents/{}", key.app, key.id), wanted, parse).await
            }
            5 => {
                // The API lists only a lock's holders, not its waiters.
                let holders = |view: &Value| {
                    views(view, "holders")
                        .filter_map(|it| Record::of_view("lock", &lock, "", it))
                        .collect()
                };
                let is_request = |it: &Record| it.kind == "lock" && it.scope == lock;
                let (request, revision, found) =
                    self.read_once(format!("/v1/locks/{lock}"), is_request, holders).await?;
                let records = self.checker.records(revision)?;
                let holds = |it: &Record| {
                    is_request(it) && records.get(it).is_some_and(|token| token != "None")
                };
                self.checker.read(&request, revision, holds, &found);
                Some(())
            }
            6 => {
                let path = format!("/v1/apps/{app}/instances?state=up,suspect");
                let (request, revision, found) = self.read_once(path, |_| false, instances).await?;
                let records = self.checker.records(revision)?;
                let serves = |it: &Record| it.scope == app && is_serving(&records, it);
                self.checker.read(&request, revision, serves, &found);
                Some(())
            }
            7 => self.read_changes(app).await,
            8 | 9 => {
                let interest = any([Interest::all(), Interest::app(any([app, &lock]))]);
                self.read_history(interest, "asc", self.recent_revision()?, any([5, 100])).await
            }
            10 => self.check_lock(any_lock()).await,
            11 => self.use_consul().await,
            _ => self.read_pages(app).await,
        }
    }

    pub(super) async fn read(
        &self,
        path: String,
        wanted: impl Fn(&Record) -> bool,
        parse: impl Fn(&Value) -> Records,
    ) -> Option<()> {
        let (request, revision, found) = self.read_once(path, &wanted, parse).await?;
        self.checker.read(&request, revision, wanted, &found);
        Some(())
    }

    /// Sends a read with a random consistency level. Returns the request path, the response's
    /// revision and the returned records.
    ///
    /// Some reads are sent as long polls. A long poll must return as soon as a relevant record
    /// changes. The `waking` argument is a predicate that decides which records are relevant.
    async fn read_once(
        &self,
        path: String,
        waking: impl Fn(&Record) -> bool,
        parse: impl Fn(&Value) -> Records,
    ) -> Option<(String, u64, Records)> {
        let known = self.checker.newest();
        let is_stale = one_in(3);
        let least = (is_stale && fastrand::bool()).then_some(known);
        let index = (known > 0 && one_in(4)).then(|| known - fastrand::u64(..3));
        let request = Request { token: self.any_token(), ..self.request(Method::GET, path) }
            .query("consistency", is_stale.then_some("stale"))
            .query("min_revision", least)
            .query("index", index)
            .query("wait", index.map(|_| any(["500ms", "2s"])));
        let sent = now();
        let result = self.call(&request).await;
        let revision = request.revision_of(&result)?;
        index.inspect(|index| self.checker.waited(&request.path, sent, *index, waking));
        self.checker.responded(
            &request.path,
            if is_stale { least.unwrap_or(0) } else { known },
            revision,
        );
        if let Ok(response) = &result {
            let consistency = if is_stale { "stale" } else { "linearizable" };
            assert_eq!(response.consistency.as_deref(), Some(consistency), "S3: {}", request.path);
        }
        request.token.inspect(|token| self.checker.served(&request.path, token, revision));
        Some((
            request.path,
            revision,
            result.map(|response| parse(&response.json())).unwrap_or_default(),
        ))
    }

    /// Asks whether a fencing token is still held, as an external store would, and checks the
    /// result.
    async fn check_lock(&self, lock: Lock) -> Option<()> {
        let model = self.checker.model();
        let known = model.locks.get(&lock).and_then(fastrand::choice).and_then(|it| it.token);
        let token = known.unwrap_or(model.revision);
        let path = format!("/v1/locks/{}/check?fencing_token={token}", lock.name);
        sleep(any_ms(0..=100)).await;
        let response = self.call_in_order(&self.request(Method::GET, &path)).await.ok()?;
        let records = self.checker.records(response.revision)?;
        let held = format!("{:?}", Some(token));
        let holds = records.iter().any(|(it, value)| it.scope == lock.name && *value == held);
        assert_eq!(
            response.json()["holds"],
            holds,
            "S12: {path} at revision {}",
            response.revision
        );
        Some(())
    }

    /// Returns a random recent revision.
    pub(super) fn recent_revision(&self) -> Option<u64> {
        self.checker.newest().checked_sub(fastrand::u64(1..=any([5, 200, 500])))
    }

    async fn read_changes(&self, app: &str) -> Option<()> {
        let index = self.recent_revision()?;
        let path = format!("/v1/changes?app={app}&kind=instance&index={index}");
        let request = self.request(Method::GET, path).query("wait", one_in(2).then_some("2s"));
        let sent = now();
        let response = self.call_in_order(&request).await.ok()?;
        let id = |it: &Value| it["id"].as_str().expect("an id").to_owned();
        let found = views(&response.json(), "changed")
            .map(|it| Record::new("instance", app, id(it)))
            .collect();
        let wanted = |it: &Record| it.kind == "instance" && it.scope == app;
        self.checker.read_changes(&request.path, (index, response.revision), wanted, &found);
        self.checker.waited(&request.path, sent, index, wanted);
        Some(())
    }

    /// Reads one page of the event history, starting after the given revision.
    pub(super) async fn read_history(
        &self,
        interest: Interest,
        order: &str,
        since: u64,
        limit: u32,
    ) -> Option<()> {
        let path =
            format!("/v1/events?order={order}&since={since}&limit={limit}{}", interest.query());
        let response = self.call_in_order(&self.request(Method::GET, &path)).await.ok()?;
        let page = response.json();
        let mut events = Vec::from_iter(views(&page, "events").cloned());
        events.iter_mut().filter_map(Value::as_object_mut).for_each(|it| drop(it.remove("more")));
        let number = |it: &Value| it.as_u64().expect("a revision");
        // A page may end within a revision.
        let mut first = since + 1;
        let mut last = response.revision;
        if !page["next_cursor"].is_null() {
            let cut = number(&events.last()?["revision"]);
            (first, last) = if order == "asc" { (first, cut - 1) } else { (cut + 1, last) };
        }
        if order == "desc" {
            events.reverse();
        }
        for range in views(&page, "covered") {
            let revisions = number(&range[0]).max(first)..=number(&range[1]).min(last);
            self.checker.read_history(&path, &interest, revisions, &events);
        }
        Some(())
    }

    /// Reads a list in small pages, which must all reflect the same revision.
    async fn read_pages(&self, app: &str) -> Option<()> {
        let path =
            any([format!("/v1/apps/{app}/instances"), format!("/v1/instances?filter=app%3D{app}")]);
        let request = self.request(Method::GET, path).query("limit", Some(fastrand::u8(1..=3)));
        let request = request.at(self.any_node_id());
        let first = self.call_in_order(&request).await.ok()?;
        let mut page = first.json();
        let mut found = Records::new();
        loop {
            for (record, value) in instances(&page) {
                assert!(!found.contains_key(&record), "S1: {} has {record} twice", request.path);
                found.insert(record, value);
            }
            let Some(cursor) = page["next_cursor"].as_str() else { break };
            sleep(any_ms(0..=20)).await;
            let next = self.call(&request.clone().query("cursor", Some(cursor))).await;
            page = next.as_ref().map(ApiResponse::json).ok()?;
        }
        self.checker.read(
            &request.path,
            first.revision,
            |it| it.kind == "instance" && it.scope == app,
            &found,
        );
        Some(())
    }

    /// Opens a watch over plain HTTP and reads events for a random duration. Whenever the stream
    /// ends, resumes the watch on a random node.
    pub(super) async fn watch_plainly(&self) -> Option<()> {
        let mut interest =
            any([Interest::all(), Interest::all(), Interest::app("a"), Interest::app("pay")]);
        interest.kinds.extend(
            one_in(3).then(|| any(["instance", "instance", "lock", "document"]).to_owned()),
        );
        let is_filtered = interest.kinds.contains("instance") && fastrand::bool();
        let filter = if is_filtered { "&filter=state+in+(up,suspect)" } else { "" };
        let mut from = self.recent_revision().filter(|_| !one_in(3));
        // A watch without an app filter is not rejected when its token loses grants. It just shows
        // less.
        let token = self.any_token().filter(|it| *it != FICKLE || !interest.apps.is_empty());
        let token = token.or(self.token(PLAIN));
        let client = self.plain_client(token);
        loop {
            let restart = any(["", "&restart=initial-state"]);
            let query = format!(
                "{}{restart}{}{filter}",
                from.map(|it| format!("from={it}")).unwrap_or_default(),
                interest.query()
            );
            let node = self.any_node_id();
            let form = any([Form::Lines, Form::Sse]);
            let who = format!("the watch {query} of {} at node {node}", self.who);
            log(&who);
            let opened = now();
            let stream = Stream::open(&client.at(node), &query, form).await;
            let mut stream =
                stream.inspect_err(|error| self.check_cause(&who, opened, error)).ok()?;
            let watch = self.checker.add_watch(Listener::new(who, interest.clone(), from), token);
            if is_filtered {
                self.checker.filtered(watch);
            }
            let read = async {
                while let Ok(line) = stream.next().await {
                    let is_sent_away = matches!(line, Line::Bye(_) | Line::Lagging(_));
                    assert!(
                        !(is_sent_away && self.checker.is_calm_since(opened)),
                        "L5: the watch {query} at node {node} has ended with {line:?}"
                    );
                    self.checker.watched(watch, |listener| {
                        listener.take(line);
                        from = listener.upto();
                    });
                    self.progressed(Job::WatchPlainly);
                }
            };
            if timeout(any_ms(100..=4_000), read).await.is_err() {
                self.checker.has_caught_up(watch, opened);
                if one_in(3) {
                    return None;
                }
            }
        }
    }

    /// Simulates a slow watcher. Opens a watch, makes large changes until the watch's buffers are
    /// full, and waits a long time before it reads the events.
    pub(super) async fn dawdle(&self) -> Option<()> {
        let client = self.plain_client(self.token(PLAIN));
        let mut stream =
            Stream::open(&client.at(self.any_node_id()), "app=large", Form::Lines).await.ok()?;
        let watch =
            self.checker.add_watch(Listener::new(&self.who, Interest::app("large"), None), None);
        let record = json!({"ip": "192.0.2.1", "ttl": "1m", "payload": "A".repeat(80_000)});
        for _ in 0..FLOOD {
            drop(
                self.call_in_order(
                    &self.request(Method::PUT, instance("large", "it")).json(record.clone()),
                )
                .await,
            );
        }
        self.progressed(Job::Dawdle);
        sleep(LAGS_AFTER).await;
        while let Some(Ok(line)) = stream.next_within(LAGS_AFTER).await {
            let is_idle = matches!(line, Line::Bookmark(_));
            self.checker.watched(watch, |listener| listener.take(line));
            self.progressed(Job::Dawdle);
            if is_idle {
                break;
            }
        }
        None
    }
}
