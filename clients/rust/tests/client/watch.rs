//! Watches across broken connections.

use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use futures::FutureExt;
use roster_client::{Client, Code, Error, Item, Options, Revision, Watch, WatchRequest};
use roster_wire::subscriber::LEASE;
use serde_json::json;
use simulator::{apply, simulated};
use tokio::time::Instant;

use scripted_node::{
    Action, HungServer, Scripted, Then, client, endpoints, fast_options, problem, stream,
    unused_address, within,
};

const BEGIN: &str = r#"{"event":"initial-state-begin","revision":4}"#;
const END: &str = r#"{"event":"initial-state-end","revision":4,"began_after":0}"#;

fn put(revision: u64, id: &str) -> String {
    format!(r#"{{"event":"put","kind":"instance","revision":{revision},"app":"pay","id":"{id}"}}"#)
}

/// Builds an event that is followed by another one of the same revision.
fn put_and_more(revision: u64, id: &str) -> String {
    put(revision, id).replace('}', r#","more":true}"#)
}

fn from(revision: u64) -> WatchRequest {
    WatchRequest { from: Some(Revision(revision)), ..WatchRequest::default() }
}

fn describe(item: &Item) -> String {
    match item {
        Item::InitialStateBegin { revision, .. } => format!("begin {revision}"),
        Item::Listed(event) => format!("listed {}", event.id),
        Item::InitialStateEnd { revision, .. } => format!("end {revision}"),
        Item::Changed(event) => format!("{} {}", event.revision, event.id),
        Item::Bookmark { revision, .. } => format!("bookmark {revision}"),
        Item::Compacted { restart_from, .. } => format!("compacted {restart_from}"),
        Item::Interrupted { .. } => "interrupted".into(),
        Item::AccessChanged => "access changed".into(),
        Item::AckRequested { revision, .. } => format!("acknowledge {revision}"),
        Item::Resumed { from: Some(from), .. } => format!("resumed {from}"),
        Item::Resumed { from: None, .. } => "resumed with a snapshot".into(),
    }
}

async fn next(watch: &mut Watch) -> Result<Item, Error> {
    within("the next item", watch.next()).await
}

/// Returns the items up to and including `last`.
async fn items_until(watch: &mut Watch, last: &str) -> Vec<String> {
    let mut items = Vec::new();
    loop {
        let item = next(watch).await.expect("an item");
        items.push(describe(&item));
        if items.last().is_some_and(|item| item == last) {
            return items;
        }
    }
}

#[apply(simulated)]
async fn a_broken_watch_resumes_on_the_next_node_after_the_last_revision() {
    let first = stream(&[BEGIN, &put(3, "a"), END, &put(5, "b")], Then::Break);
    let first = Scripted::start([first]).await;
    let second = Scripted::start([stream(&[&put(6, "c")], Then::Stay)]).await;
    let mut watch = client(&[&first, &second]).watch(WatchRequest::default());
    assert_eq!(
        items_until(&mut watch, "6 c").await,
        ["begin 4", "listed a", "end 4", "5 b", "interrupted", "resumed 5", "6 c"]
    );
    assert_eq!(first.lines(), ["GET /v1/watch"]);
    assert_eq!(second.lines(), ["GET /v1/watch?from=5&wait=5s"]);
    assert_eq!(watch.position(), Some(Revision(6)));
}

#[apply(simulated)]
async fn an_interrupted_revision_is_delivered_once_and_complete() {
    let half = [put(5, "a"), put_and_more(6, "b"), put_and_more(6, "c")];
    let half = half.each_ref().map(String::as_str);
    let first = Scripted::start([stream(&half, Then::Break)]).await;
    let whole = [put_and_more(6, "b"), put_and_more(6, "c"), put(6, "d")];
    let whole = whole.each_ref().map(String::as_str);
    let second = Scripted::start([stream(&whole, Then::Stay)]).await;
    let mut watch = client(&[&first, &second]).watch(from(4));
    assert_eq!(
        items_until(&mut watch, "6 d").await,
        ["5 a", "interrupted", "resumed 5", "6 b", "6 c", "6 d"]
    );
    assert_eq!(second.lines(), ["GET /v1/watch?from=5&wait=5s"]);
}

#[apply(simulated)]
async fn an_incomplete_line_is_ignored() {
    let body = format!("{}\n{}", put(5, "a"), put(6, "b"));
    let first = Scripted::start([Action::Stream(body, Then::Close)]).await;
    let second = Scripted::start([stream(&[&put(6, "b")], Then::Stay)]).await;
    let mut watch = client(&[&first, &second]).watch(from(4));
    assert_eq!(items_until(&mut watch, "6 b").await, ["5 a", "interrupted", "resumed 5", "6 b"]);
}

#[apply(simulated)]
async fn an_interrupted_initial_state_starts_over() {
    let first = Scripted::start([stream(&[BEGIN, &put(3, "a")], Then::Break)]).await;
    let again = stream(&[BEGIN, &put(3, "a"), &put(4, "b"), END], Then::Stay);
    let second = Scripted::start([again]).await;
    let mut watch = client(&[&first, &second]).watch(WatchRequest::default());
    assert_eq!(
        items_until(&mut watch, "end 4").await,
        [
            "begin 4",
            "listed a",
            "interrupted",
            "resumed with a snapshot",
            "begin 4",
            "listed a",
            "listed b",
            "end 4"
        ]
    );
    assert_eq!(second.lines(), ["GET /v1/watch"]);
}

#[apply(simulated)]
async fn a_lagging_watch_resumes_on_the_same_node() {
    let lagging = r#"{"event":"lagging","revision":8,"detail":"too slow"}"#;
    let script =
        [stream(&[&put(5, "a"), lagging], Then::Close), stream(&[&put(9, "b")], Then::Stay)];
    let first = Scripted::start(script).await;
    let second = Scripted::start([]).await;
    let mut watch = client(&[&first, &second]).watch(from(4));
    assert_eq!(items_until(&mut watch, "9 b").await, ["5 a", "interrupted", "resumed 8", "9 b"]);
    assert_eq!(first.lines()[1], "GET /v1/watch?from=8&wait=5s");
    assert!(second.lines().is_empty());
}

#[apply(simulated)]
async fn a_watch_moves_on_from_a_node_that_shuts_down() {
    let bye = r#"{"event":"bye","revision":7,"detail":"the node stops"}"#;
    let first = Scripted::start([stream(&[&put(5, "a"), bye], Then::Stay)]).await;
    let second = Scripted::start([stream(&[&put(8, "b")], Then::Stay)]).await;
    let mut watch = client(&[&first, &second]).watch(from(4));
    items_until(&mut watch, "8 b").await;
    assert_eq!(second.lines(), ["GET /v1/watch?from=7&wait=5s"]);
}

#[apply(simulated)]
async fn a_watch_moves_on_from_a_silent_node() {
    let first = Scripted::start([stream(&[&put(5, "a")], Then::Stay)]).await;
    let second = Scripted::start([stream(&[&put(6, "b")], Then::Stay)]).await;
    let options = Options { idle_timeout: Duration::from_secs(1), ..fast_options() };
    let client = Client::with(&endpoints(&[&first, &second]), options).expect("a client");
    let mut watch = client.watch(from(4));
    let items = items_until(&mut watch, "6 b").await;
    assert_eq!(items, ["5 a", "interrupted", "resumed 5", "6 b"]);
}

#[apply(simulated)]
async fn a_watch_survives_nodes_that_are_down_or_cannot_serve() {
    let first = Scripted::start([stream(&[&put(5, "a")], Then::Break)]).await;
    let script = [
        problem(503, "no-leader", "none"),
        problem(504, "timeout", "none"),
        Action::Broken,
        stream(&[&put(6, "b")], Then::Stay),
    ];
    let second = Scripted::start(script).await;
    let list = format!("{},{},{}", first.address, unused_address(), second.address);
    let mut watch = Client::with(&list, fast_options()).expect("a client").watch(from(4));
    let mut items = items_until(&mut watch, "6 b").await;
    items.retain(|item| item != "interrupted");
    assert_eq!(items, ["5 a", "resumed 5", "6 b"]);
    assert!(second.lines().iter().all(|line| line == "GET /v1/watch?from=5&wait=5s"));
}

#[apply(simulated)]
async fn changes_compacted_on_one_node_are_read_from_another() {
    let gone = || {
        Action::ApiResponse(
            410,
            json!({"code": "compacted", "outcome": "none", "retryable": false, "restart_from": 90}),
        )
    };
    let first = Scripted::start([gone()]).await;
    let second = Scripted::start([stream(&[&put(5, "a")], Then::Stay)]).await;
    let mut watch = client(&[&first, &second]).watch(from(4));
    assert_eq!(items_until(&mut watch, "5 a").await, ["5 a"]);
}

#[apply(simulated)]
async fn changes_compacted_on_every_node_end_the_watch() {
    let line = r#"{"event":"compacted","restart_from":90,"detail":"too old"}"#;
    let first = Scripted::start([stream(&[line], Then::Close)]).await;
    let gone = Action::ApiResponse(
        410,
        json!({"code": "compacted", "detail": "gone", "outcome": "none", "retryable": false, "restart_from": 95}),
    );
    let second = Scripted::start([gone]).await;
    let mut watch = client(&[&first, &second]).watch(from(4));
    let error = loop {
        match next(&mut watch).await {
            Ok(Item::Interrupted { .. }) => {}
            Ok(item) => panic!("{}", describe(&item)),
            Err(error) => break error,
        }
    };
    assert!(matches!(error, Error::Compacted { restart_from: Revision(95), .. }), "{error}");
    let again = next(&mut watch).await.expect_err("it has ended");
    assert_eq!(again.to_string(), error.to_string());
}

#[apply(simulated)]
async fn an_interrupted_restart_starts_over_without_the_old_revision() {
    let compacted = r#"{"event":"compacted","restart_from":4,"detail":"too old"}"#;
    for broken in [vec![compacted], vec![compacted, BEGIN]] {
        let first = Scripted::start([stream(&broken, Then::Break)]).await;
        let second = Scripted::start([stream(&[BEGIN, END], Then::Stay)]).await;
        let request = WatchRequest { restart: true, ..from(1) };
        let mut watch = client(&[&first, &second]).watch(request);
        items_until(&mut watch, "end 4").await;
        assert_eq!(second.lines(), ["GET /v1/watch?restart=initial-state"]);
    }
}

#[apply(simulated)]
async fn an_invalid_request_ends_the_watch_immediately() {
    let first = Scripted::start([problem(400, "invalid-kind", "none")]).await;
    let second = Scripted::start([]).await;
    let mut watch = client(&[&first, &second]).watch(WatchRequest::default());
    let error = next(&mut watch).await.expect_err("a rejection");
    assert_eq!(error.code(), Some(&Code::invalid("kind")));
    assert!(second.lines().is_empty());
}

#[apply(simulated)]
async fn a_watch_starts_and_resumes_despite_a_hanging_node() {
    let hung = HungServer::start().await;
    let script = [stream(&[&put(5, "a")], Then::Break), stream(&[&put(6, "b")], Then::Stay)];
    let second = Scripted::start(script).await;
    let options = Options { retry_timeout: Duration::ZERO, ..fast_options() };
    let client = Client::with(&hung.before(&[&second]), options).expect("a client");
    let mut watch = client.watch(WatchRequest { wait: Some(Duration::ZERO), ..from(4) });
    let mut items = items_until(&mut watch, "6 b").await;
    items.retain(|item| item != "interrupted");
    assert_eq!(items, ["5 a", "resumed 5", "6 b"]);
}

/// Builds a stream with revision 5, and a revision 6 that is too large to buffer.
fn too_large() -> Action {
    let pad = "x".repeat(3 * 1024 * 1024);
    let large = put_and_more(6, "b").replace('}', &format!(r#","pad":"{pad}"}}"#));
    let mut lines = vec![large.as_str(); 22];
    let before = put(5, "a");
    lines.insert(0, &before);
    stream(&lines, Then::Stay)
}

#[apply(simulated)]
async fn a_revision_too_large_to_buffer_restarts_a_watch_that_may_restart() {
    let begin = BEGIN.replace('4', "6");
    let end = END.replace('4', "6");
    let state = stream(&[&begin, &put(6, "b"), &end], Then::Stay);
    let node = Scripted::start([too_large(), state]).await;
    let mut watch = client(&[&node]).watch(WatchRequest { restart: true, ..from(4) });
    let items = items_until(&mut watch, "end 6").await;
    assert_eq!(items, ["5 a", "compacted 6", "begin 6", "listed b", "end 6"]);
    assert_eq!(node.lines()[1], "GET /v1/watch?restart=initial-state");
}

#[apply(simulated)]
async fn a_revision_too_large_to_buffer_ends_other_watches() {
    let first = Scripted::start([too_large()]).await;
    let second = Scripted::start([]).await;
    let mut watch = client(&[&first, &second]).watch(from(4));
    items_until(&mut watch, "5 a").await;
    let error = next(&mut watch).await.expect_err("it cannot get past it");
    assert!(matches!(error, Error::TooLarge { revision: Revision(6), .. }), "{error}");
    assert_eq!((first.lines().len(), second.lines().len()), (1, 0), "it would come again");
    assert_eq!(watch.position(), Some(Revision(5)));
}

#[apply(simulated)]
async fn a_watch_that_cannot_start_in_time_returns_the_last_error() {
    let options = Options { retry_timeout: Duration::from_millis(50), ..fast_options() };
    let list = format!("{},{}", unused_address(), unused_address());
    let mut watch = Client::with(&list, options).expect("a client").watch(WatchRequest::default());
    let error = next(&mut watch).await.expect_err("no node is reachable").to_string();
    assert!(error.contains("refused") && error.contains(&list.replace(',', ", ")), "{error}");
}

#[apply(simulated)]
async fn a_watch_sends_all_request_parameters() {
    let node = Scripted::start([stream(&[BEGIN], Then::Stay)]).await;
    let mut watch = client(&[&node]).watch(WatchRequest {
        apps: vec!["a&b".into(), "c d".into()],
        kinds: vec!["instance".into(), "shard".into()],
        filter: Some("zone=a".into()),
        wait: Some(Duration::from_millis(1_500)),
        stale: true,
        ..from(7)
    });
    items_until(&mut watch, "begin 4").await;
    assert_eq!(
        node.lines(),
        ["GET /v1/watch?app=a%26b&app=c+d&kind=instance%2Cshard&filter=zone%3Da\
          &from=7&wait=1s500ms&consistency=stale"]
    );
    assert_eq!(node.received()[0].headers["accept"], "application/x-ndjson");
}

#[apply(simulated)]
async fn cancelling_the_wait_for_an_item_loses_nothing() {
    let node = Scripted::start([stream(&[&put(5, "a"), &put(6, "b")], Then::Stay)]).await;
    let mut watch = client(&[&node]).watch(from(4));
    let mut items = Vec::new();
    let mut cancelled = 0;
    while items.len() < 2 {
        // Each wait is polled once and then dropped, while simulated time goes on in between.
        match watch.next().now_or_never() {
            Some(item) => items.push(describe(&item.expect("an item"))),
            None => cancelled += 1,
        }
        assert!(cancelled < 1_000, "an item was lost: {items:?}");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert!(cancelled > 0, "no wait was cancelled");
    assert_eq!(items, ["5 a", "6 b"]);
    assert_eq!(node.lines().len(), 1, "one connection, however often the waiting was given up");
}

#[apply(simulated)]
async fn a_subscriber_is_back_within_its_lease_whatever_a_proxy_asks() {
    let later = || {
        let rejection = Response::builder().status(503).header("retry-after", "20");
        Action::Raw(rejection.body(Body::empty()).expect("a response"))
    };
    let first = stream(&[BEGIN, END], Then::Break);
    let last = stream(&[&put(5, "a")], Then::Stay);
    let node = Scripted::start([first, later(), later(), later(), later(), last]).await;
    let request = WatchRequest { subscriber: Some("s".into()), ..WatchRequest::default() };
    let began = Instant::now();
    items_until(&mut client(&[&node]).watch(request), "5 a").await;
    assert!(began.elapsed() < LEASE, "it was back after {:?}", began.elapsed());
}
