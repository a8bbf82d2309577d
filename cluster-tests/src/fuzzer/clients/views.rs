//! A fuzzer job that sends every kind of GET request before and after a write, and compares the
//! responses. The job writes only to objects that no other job changes. Its checks do not depend on
//! the fuzzer's reference model of the registry.
//!
//! All responses to the same request at the same revision must be equal, regardless of the node and
//! of how long the request waited. A long poll must return when its result changes, and must not
//! return before anything has changed.

use std::time::Duration;

use futures::FutureExt;
use futures::future::{abortable, join_all};
use reqwest::Method;
use serde_json::Value;
use simulator::now;
use tokio::time::sleep;

use super::FuzzClient;
use super::plain::Request;
use crate::client::instance;
use crate::fuzzer::model::{Key, Lock, Model, Write};
use crate::fuzzer::setup::QUIET;
use crate::fuzzer::{any, any_ms, one_in};

const WAIT: Duration = Duration::from_secs(2);

/// The number of consecutive writes that `compare_views` makes if no faults are active. It makes
/// extra writes in that case because more properties can be checked without faults.
const CALM_WRITES: usize = 10;

struct View {
    path: String,
    can_wait: bool,
}

#[derive(Debug)]
struct Shown {
    revision: u64,
    /// The value to pass as the `index` parameter of a long poll that waits for the next change.
    index: String,
    content: Result<Value, String>,
}

impl Shown {
    /// Returns the part of the response that a long poll monitors. The poll returns when this part
    /// changes.
    fn result(&self) -> Option<Value> {
        let mut content = self.content.clone().ok()?;
        if let Some(fields) = content.as_object_mut() {
            fields.retain(|name, _| !["revision", "epoch", "ttl"].contains(&&**name));
        }
        Some(content)
    }
}

/// Returns the API paths to read when checking a write. The result contains a few paths that the
/// write may affect. It also contains one random path that does not support long polling.
fn views_of(write: &Write, key: &Key, model: &Model) -> Vec<View> {
    let app = format!("/v1/apps/{QUIET}");
    let id = &key.id;
    let set = format!("/v1/shard-sets/{QUIET}");
    let live = model.instances.get(key);
    let of_session = |number| format!("/v1/sessions/{number}");
    let mut waiting = match write {
        Write::Acquire { by, .. }
        | Write::Leave { by, .. }
        | Write::Release { by: Some(by), .. } => {
            vec![format!("/v1/locks/{QUIET}"), of_session(by.session)]
        }
        Write::Release { .. } | Write::Break { .. } => vec![format!("/v1/locks/{QUIET}")],
        Write::CloseSession(number) => vec![format!("/v1/locks/{QUIET}"), of_session(*number)],
        Write::PutDocument { .. } | Write::DeleteDocument { .. } => {
            vec![format!("{app}/documents"), format!("{app}/documents/{id}")]
        }
        _ => vec![
            instance(QUIET, id),
            format!("{app}/instances{}", any(["", "?state=up,suspect", "?filter=more"])),
            format!("{app}/ring"),
            format!("{set}/workers/{id}?incarnation={}", live.map_or(1, |it| it.incarnation)),
            format!("/v1/{}/{QUIET}", any(["health/service", "health/checks", "catalog/service"])),
            any([app.clone(), of_session(live.map_or(1, |it| it.session))]),
        ],
    };
    fastrand::shuffle(&mut waiting);
    let other = any([
        "/v1/apps".into(),
        format!("/v1/instances?q={QUIET}"),
        format!("{}/override", instance(QUIET, id)),
        format!("{app}/ring/owners?key=k"),
        format!("{set}/shards?standbys=true"),
        format!("{set}/workers"),
        set,
        "/v1/sessions".into(),
        "/v1/locks".into(),
        "/v1/elections".into(),
        "/v1/catalog/services".into(),
        format!("/v1/prometheus/targets?app={QUIET}"),
    ]);
    let waiting = waiting.into_iter().take(3).map(|path| View { path, can_wait: true });
    waiting.chain([View { path: other, can_wait: false }]).collect()
}

impl FuzzClient {
    pub(super) async fn compare_views(&self) -> Option<()> {
        for _ in 1..if self.checker.is_calm_since(now()) { CALM_WRITES } else { 1 } {
            self.compare_around_write().await;
        }
        self.compare_around_write().await
    }

    async fn compare_around_write(&self) -> Option<()> {
        let draw = self.draw();
        let key = Key::new(QUIET, any([0, 0, 1]));
        let write = match fastrand::u8(..4) {
            0 => draw.about_lock(Lock { kind: "lock", name: QUIET.into() }),
            1 | 2 if !draw.model.instances.contains_key(&key) => {
                Write::Register(draw.registration(key.clone()))
            }
            _ => draw.about_instance(key.clone()),
        };
        let views = views_of(&write, &key, &draw.model);
        let request = |view: &View| self.request(Method::GET, &view.path);
        let before = join_all(views.iter().map(|view| self.look(request(view)))).await;
        let written = sleep(any_ms(0..=10)).then(|()| self.write_plainly(write)).shared();
        let compare = async |(view, before): (&View, Option<Shown>)| {
            self.compare(view, before?, written.clone().map(drop).shared()).await
        };
        join_all(views.iter().zip(before).map(compare)).await.into_iter().flatten().next()
    }

    /// Reads `view.path` twice from the same node, and checks that the responses are consistent.
    /// The `written` future resolves when a concurrent write has completed. One read is always sent
    /// after that write. The other read, usually a long poll, is randomly sent before or after the
    /// write.
    async fn compare(
        &self,
        view: &View,
        before: Shown,
        written: impl Future<Output = ()> + Clone,
    ) -> Option<()> {
        let path = &view.path;
        let waits = view.can_wait && !one_in(4);
        let request = self.request(Method::GET, path).at(self.any_node_id()).patient();
        let (other, waiting) = abortable(async {
            if fastrand::bool() {
                written.clone().await;
            }
            let poll = request.clone().query("index", waits.then_some(&before.index));
            let sent = now();
            let shown = self.look(poll.query("wait", waits.then_some("2s"))).await?;
            let is_early = waits && now() < sent + WAIT / 2 && self.checker.is_calm_since(sent);
            assert!(
                !is_early || shown.revision > before.revision || before.content.is_err(),
                "L5: a long poll of {path} returned early after revision {}",
                before.revision
            );
            Some((sent, shown))
        });
        let after = async {
            written.clone().await;
            let after = self.look(request.clone()).await;
            if waits && after.as_ref().is_none_or(|it| it.result() == before.result()) {
                waiting.abort();
            }
            after
        };
        let (other, after) = tokio::join!(other, after);
        let (after, Ok(Some((sent, other)))) = (after?, other) else { return Some(()) };
        if waits {
            self.checker.was_woken(path, sent, after.revision);
        }
        let elsewhere = self.look(self.request(Method::GET, path)).await?;
        let all = [before, other, after, elsewhere];
        for one in &all {
            let same = all.iter().find(|it| it.revision == one.revision).expect("it is among them");
            assert_eq!(
                one.content, same.content,
                "S1: different responses for {path} at revision {}",
                one.revision
            );
        }
        Some(())
    }

    /// Sends a read request and returns the result. Returns `None` if the result cannot be checked
    /// against the cluster's state (for example, after a timeout), is stale, or contains only part
    /// of a list.
    async fn look(&self, request: Request) -> Option<Shown> {
        let known = self.checker.newest();
        let result = self.call(&request).await;
        let revision = request.revision_of(&result)?;
        let response = result.as_ref().ok();
        response.is_none_or(|it| it.consistency.as_deref() != Some("stale")).then_some(())?;
        self.checker.responded(&request.path, known, revision);
        let index = response.and_then(|it| it.consul_index.clone()).unwrap_or(revision.to_string());
        let mut content = result.map(|it| it.json()).map_err(|error| error.code().to_owned());
        let mut is_whole = true;
        if let Some(fields) = content.as_mut().ok().and_then(Value::as_object_mut) {
            // Heartbeats change these fields without creating a revision.
            fields.retain(|name, _| !["last_heartbeat", "observed"].contains(&&**name));
            is_whole = fields.get("next_cursor").is_none_or(Value::is_null);
        }
        is_whole.then_some(Shown { revision, index, content })
    }
}
