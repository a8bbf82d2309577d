//! `roster-bench lock`: free locks, and one lock contended by many clients.

use std::sync::Arc;

use http::Method;
use roster_cli::output::{CommandError, note};
use roster_client::session_number;
use roster_wire::session::SessionOpened;

use crate::MANY;
use crate::connection::Request;
use crate::load::{Job, Load};
use crate::runner::{Runner, line};

/// Time limit for acquiring the contended lock, far above what is needed.
const WAIT: &str = "1m";

/// Opens a session, runs all loads, and closes the session, which releases its locks.
pub async fn run(runner: &Runner) -> Result<(), CommandError> {
    let node = &runner.nodes[0];
    let opening = Request::new(Method::POST, "/v1/sessions")
        .json(br#"{"ttl":"1h","name":"roster-bench lock"}"#.as_slice());
    let opened = node.send(opening).await;
    let opened = opened.map_err(|e| format!("cannot open a session for the locks: {e}"))?;
    let SessionOpened { session, .. } = opened.json()?;
    let result = match runner.print_header() {
        Ok(()) => runner.run(loads(&session), line).await,
        closed => closed,
    };
    let closing = Request::new(Method::DELETE, format!("/v1/sessions/{session}"));
    if let Err(e) = node.send(closing).await {
        note(&format!("cannot close session {session}, it expires within an hour: {e}"));
    }
    result
}

/// Returns the benchmark's workloads, in the order in which they run.
fn loads(session: &str) -> Vec<Load> {
    let uncontended = |connections: usize| Load {
        name: format!(
            "acquire, then release a free lock, {connections} connection{}",
            if connections == 1 { "" } else { "s" }
        ),
        connections,
        per_call: 1,
        round: 2,
        job: take_and_release(session, |worker| format!("of-{worker}")),
    };
    let contended = Load {
        name: format!("one lock, {MANY} connections in turn"),
        connections: MANY,
        per_call: 1,
        round: 2,
        job: take_and_release(session, |_| "of-all".into()),
    };
    vec![uncontended(1), uncontended(MANY), contended]
}

/// Returns a job that alternately acquires and releases a lock. Each connection acts as a separate
/// lock owner. `lock` chooses a connection's lock: it maps the connection's index to the suffix of
/// the lock's name.
fn take_and_release(session: &str, lock: impl Fn(usize) -> String + Send + Sync + 'static) -> Job {
    let session = session.to_owned();
    Arc::new(move |worker, call| {
        let path = format!("/v1/locks/bench-{}-{}", session_number(&session), lock(worker));
        let (path, wait) = match call % 2 {
            0 => (format!("{path}/acquire"), format!(r#","wait":"{WAIT}""#)),
            _ => (format!("{path}/release"), String::new()),
        };
        let body = format!(r#"{{"session":"{session}","owner":"{worker}"{wait}}}"#);
        Request::new(Method::POST, path).json(body)
    })
}
