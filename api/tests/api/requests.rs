//! Tracing spans, log lines and counters of requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::support::Server;
use roster_api::ApiOptions;
use roster_api::traffic::{RequestOutcome, Traffic};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Dispatch, Event, Metadata, Subscriber};

/// A `tracing` subscriber that counts the spans and log lines that the log level `level` enables.
#[derive(Clone)]
struct Counting {
    level: LevelFilter,
    spans: Arc<AtomicU64>,
    lines: Arc<AtomicU64>,
}

impl Counting {
    fn at(level: LevelFilter) -> Self {
        Self { level, spans: Arc::default(), lines: Arc::default() }
    }

    fn seen(&self) -> (u64, u64) {
        (self.spans.load(Ordering::Relaxed), self.lines.load(Ordering::Relaxed))
    }
}

impl Subscriber for Counting {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= self.level
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(self.level)
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(self.spans.fetch_add(1, Ordering::Relaxed) + 1)
    }

    fn event(&self, _: &Event<'_>) {
        self.lines.fetch_add(1, Ordering::Relaxed);
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

const HEARTBEATS: [(&str, &str); 3] = [
    ("PUT /v1/apps/pay/instances/a/heartbeat", ""),
    ("PUT /v1/sessions/1/heartbeat", ""),
    ("POST /registry/machine?app=pay&ip=192.0.2.1&port=1", ""),
];

#[tokio::test(start_paused = true)]
async fn heartbeats_have_no_span_unless_the_access_log_is_enabled() {
    let server = Server::new();
    // With a single subscriber, `tracing` asks only the calling thread's subscriber whether a call
    // site is enabled, and caches the response for all threads. Another test's thread could then
    // disable it for this test. With a second subscriber, `tracing` asks all of them.
    let _second = Dispatch::new(Counting::at(LevelFilter::OFF));
    for (level, of_heartbeats, of_others) in
        [(LevelFilter::INFO, (0, 0), (1, 0)), (LevelFilter::DEBUG, (3, 3), (1, 1))]
    {
        let counting = Counting::at(level);
        let _here = tracing::subscriber::set_default(counting.clone());
        for (line, body) in HEARTBEATS {
            server.call(line, body).await;
        }
        assert_eq!(counting.seen(), of_heartbeats, "{level}");
        let others = Counting::at(level);
        let _here = tracing::subscriber::set_default(others.clone());
        server.get("/v1/apps").await;
        assert_eq!(others.seen(), of_others, "{level}");
    }
}

#[tokio::test(start_paused = true)]
async fn requests_are_counted_by_route_even_if_the_client_disconnects() {
    let traffic = Traffic::default();
    let server = Server::with(ApiOptions { traffic: traffic.clone(), ..ApiOptions::default() });
    server.get("/v1/apps/one").await;
    server.get("/v1/apps/two").await;
    server.get("/v1/nothing").await;
    server.call("POST /v1/apps/one", "{}").await;
    {
        // This client disconnects before the response.
        let waits = server.get("/v1/changes?index=0&wait=1m");
        tokio::pin!(waits);
        assert!(futures::poll!(&mut waits).is_pending(), "there is no change");
        assert_eq!(traffic.in_flight(), 1);
    }
    assert_eq!(traffic.in_flight(), 0);
    let requests = traffic.requests();
    // Skips the request for the OpenAPI document, which the test helpers send themselves.
    let asked_here = requests.iter().filter(|r| r.route != "/openapi.json");
    let seen: Vec<_> = asked_here.map(|r| (&*r.route, r.method, &*r.outcomes)).collect();
    let rejected = |count| vec![(RequestOutcome::ClientError, count)];
    assert_eq!(
        seen,
        [
            ("/v1/apps/{app}", "GET", &*rejected(2)),
            ("/v1/apps/{app}", "POST", &*rejected(1)),
            ("/v1/changes", "GET", &*vec![(RequestOutcome::ClientClosed, 1)]),
            ("unmatched", "GET", &*rejected(1)),
        ]
    );
}
