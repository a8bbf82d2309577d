//! Reads of the catalogue and of health, which the nodes answer. While none does, a client gets the
//! last answer to the same question.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{RawPathParams, State};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderName};
use http::{HeaderMap, HeaderValue, StatusCode, Uri};
use parking_lot::Mutex;
use roster_client::{Call, Client, Error};
use roster_registry::duration;
use tokio::time::{Instant, sleep};

use super::{Refusal, bad_request, parameter};
use crate::Agent;

/// The paths that the nodes answer.
const PATHS: [&str; 9] = [
    "/v1/catalog/services",
    "/v1/catalog/service/{name}",
    "/v1/catalog/nodes",
    "/v1/catalog/datacenters",
    "/v1/health/service/{name}",
    "/v1/health/checks/{name}",
    "/v1/health/state/{name}",
    "/v1/status/leader",
    "/v1/status/peers",
];

const INDEX: HeaderName = HeaderName::from_static("x-consul-index");
const KNOWN_LEADER: HeaderName = HeaderName::from_static("x-consul-knownleader");
const LAST_CONTACT: HeaderName = HeaderName::from_static("x-consul-lastcontact");

/// Time for which the nodes are tried before an old answer is given.
const RETRY_TIMEOUT: Duration = Duration::from_millis(500);

/// Longest wait of a blocking query, so that a dead connection is noticed. Consul's may end early,
/// too, and its clients then ask again.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// The wait of a blocking query while no node answers.
const WAIT_WITHOUT_NODES: Duration = Duration::from_secs(2);

/// Maximum size of the kept answers. Beyond it, the oldest are dropped.
const KEPT_BYTES_MAX: usize = 32 << 20;

/// Approximate size of a kept answer without its question and body.
const ANSWER_BYTES: usize = 512;

struct Reads {
    client: Client,
    kept: Mutex<Kept>,
}

/// The last answer to each question.
#[derive(Default)]
struct Kept {
    answers: HashMap<String, KeptAnswer>,
    bytes: usize,
}

#[derive(Clone)]
struct KeptAnswer {
    headers: HeaderMap,
    body: Bytes,
    at: Instant,
}

pub(super) fn router(agent: &Agent) -> Router {
    let reads =
        Reads { client: agent.0.client.retrying_for(RETRY_TIMEOUT), kept: Mutex::default() };
    let router = PATHS.iter().fold(Router::new(), |router, path| router.route(path, get(read)));
    router.with_state(Arc::new(reads))
}

async fn read(
    State(reads): State<Arc<Reads>>,
    names: RawPathParams,
    uri: Uri,
) -> Result<Response, Refusal> {
    // A proxy before the nodes could make another path of these.
    if names.iter().any(|(_, name)| name.split(['/', '\\']).any(|part| [".", ".."].contains(&part)))
    {
        return Err(bad_request("the name cannot be a segment of a path"));
    }
    // A token of Consul means nothing to the nodes, and should not reach their logs. With `stale`, a
    // query would stay at a node that is cut off; without a leader, it gets old data anyway.
    let pairs = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
    let pairs = pairs.filter(|(name, _)| !["index", "wait", "token", "stale"].contains(&&**name));
    let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish();
    let question = format!("{}?{query}", uri.path());
    let (mut call, mut wait) = (Call::get(question.clone()), Duration::ZERO);
    let index = parameter(&uri, "index").filter(|index| !["", "0"].contains(&index.as_str()));
    if let Some(index) = &index {
        let asked = parameter(&uri, "wait").filter(|wait| !wait.is_empty());
        let asked = asked.map(|wait| duration::parse(&wait)).transpose();
        let asked = asked.map_err(|why| bad_request(format!("wait: {why}")))?;
        wait = asked.filter(|wait| !wait.is_zero()).unwrap_or(WAIT_MAX).min(WAIT_MAX);
        call = call.query("index", index).query("wait", format!("{}ms", wait.as_millis().max(1)));
    }
    let why = match reads.client.poll(call, wait).await {
        Ok(answer) => {
            let passed = [CONTENT_TYPE, INDEX, KNOWN_LEADER, LAST_CONTACT].into_iter();
            // A copy, since a header of the answer would keep the connection's whole buffer.
            let copy = |name| HeaderValue::from_bytes(answer.headers.get(name)?.as_bytes()).ok();
            let headers: HeaderMap =
                passed.filter_map(|name| Some((name.clone(), copy(name)?))).collect();
            let kept = KeptAnswer {
                headers: headers.clone(),
                body: answer.body.clone(),
                at: Instant::now(),
            };
            reads.kept.lock().keep(question, kept);
            return Ok((headers, answer.body).into_response());
        }
        Err(Error::Refused(problem)) if problem.status < 500 && !problem.retryable => {
            // Consul's clients know 403 for every problem with a token.
            let status =
                StatusCode::from_u16(if problem.status == 401 { 403 } else { problem.status });
            return Err((
                status.unwrap_or(StatusCode::BAD_REQUEST),
                format!("{}\n", problem.detail),
            ));
        }
        Err(why) => why,
    };
    let kept = reads.kept.lock().answers.get(&question).cloned();
    let Some(mut kept) = kept.filter(|_| parameter(&uri, "consistent").is_none()) else {
        return Err((
            StatusCode::INTERNAL_SERVER_ERROR,
            format!("no node of Roster answers: {why}\n"),
        ));
    };
    if index.is_some_and(|index| kept.headers.get(INDEX).is_some_and(|known| *known == *index)) {
        sleep(wait.min(WAIT_WITHOUT_NODES)).await;
    }
    let age_ms = u64::try_from(kept.at.elapsed().as_millis()).unwrap_or(u64::MAX);
    kept.headers.insert(KNOWN_LEADER, HeaderValue::from_static("false"));
    kept.headers.insert(LAST_CONTACT, age_ms.into());
    Ok((kept.headers, kept.body).into_response())
}

impl Kept {
    fn keep(&mut self, question: String, answer: KeptAnswer) {
        let size =
            |question: &str, answer: &KeptAnswer| ANSWER_BYTES + question.len() + answer.body.len();
        self.bytes += size(&question, &answer);
        if let Some(old) = self.answers.insert(question.clone(), answer) {
            self.bytes -= size(&question, &old);
        }
        while self.bytes > KEPT_BYTES_MAX {
            let oldest =
                self.answers.iter().min_by_key(|(_, answer)| answer.at).map(|(it, _)| it.clone());
            let Some((question, answer)) = oldest.and_then(|it| self.answers.remove_entry(&it))
            else {
                return;
            };
            self.bytes -= size(&question, &answer);
        }
    }
}
