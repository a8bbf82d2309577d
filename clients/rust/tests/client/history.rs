//! Reading past events page by page.

use roster_client::{Code, Event, EventsRequest, Order, Page, Revision};
use serde_json::json;
use simulator::{apply, simulated};

use scripted_node::{Action, Scripted, client, problem};

fn page(revisions: &[u64], next: Option<&str>) -> Action {
    let events: Vec<_> = revisions
        .iter()
        .map(|revision| json!({"event": "put", "kind": "app", "revision": revision, "app": "pay", "id": "pay"}))
        .collect();
    Action::ApiResponse(
        200,
        json!({"events": events, "next_cursor": next, "covered": [[1, 4], [6, 9]], "first_revision": 1}),
    )
}

fn revisions(page: &Page) -> Vec<u64> {
    page.events.iter().map(|event: &Event| event.revision.0).collect()
}

#[apply(simulated)]
async fn pages_follow_one_another_up_to_the_limit() {
    let node = Scripted::start([page(&[9, 8], Some("c&1")), page(&[7, 6], Some("c2"))]).await;
    let mut events = client(&[&node]).events(EventsRequest {
        app: Some("pay".into()),
        instance: Some("a b".into()),
        by: Some("ops".into()),
        kinds: vec!["app".into(), "lock".into()],
        reasons: vec!["expired".into(), "operator".into()],
        locks: vec!["a/b".into()],
        elections: vec!["e".into()],
        since: Some("2".into()),
        until: Some("2026-11-21T20:36:17Z".into()),
        limit: Some(3),
        order: Order::Asc,
    });
    let first = events.next_page().await.expect("a page").expect("a first one");
    assert_eq!(revisions(&first), [9, 8]);
    assert_eq!(first.covered, [(Revision(1), Revision(4)), (Revision(6), Revision(9))]);
    let second = events.next_page().await.expect("a page").expect("a second one");
    assert_eq!(revisions(&second), [7]);
    assert!(events.next_page().await.expect("the end").is_none());
    let received = |limit, cursor| {
        format!(
            "GET /v1/events?limit={limit}{cursor}&app=pay&kind=app%2Clock&lock=a%2Fb&election=e\
             &instance=a+b&since=2&until=2026-11-21T20%3A36%3A17Z&by=ops&reason=expired%2Coperator\
             &order=asc"
        )
    };
    assert_eq!(node.lines(), [received(3, ""), received(1, "&cursor=c%261")]);
}

#[apply(simulated)]
async fn an_empty_history_has_one_empty_page() {
    let node = Scripted::start([page(&[], None)]).await;
    let mut events = client(&[&node]).events(EventsRequest::default());
    let first = events.next_page().await.expect("a page").expect("a first one");
    assert!(first.events.is_empty());
    assert!(events.next_page().await.expect("the end").is_none());
}

#[apply(simulated)]
async fn every_page_lists_missing_revisions_even_without_events() {
    let node = Scripted::start([page(&[9], Some("c1")), page(&[], Some("c2")), page(&[], None)]);
    let node = node.await;
    let since = Some("2".into());
    let mut events = client(&[&node]).events(EventsRequest { since, ..Default::default() });
    for _ in 0..3 {
        let page = events.next_page().await.expect("a page").expect("not the end");
        assert_eq!(page.missing, [(Revision(5), Revision(5))]);
    }
    assert!(events.next_page().await.expect("the end").is_none());
}

#[apply(simulated)]
async fn a_failed_page_can_be_retried() {
    let gone = problem(410, "compacted", "none");
    let node = Scripted::start([page(&[9], Some("c")), gone, page(&[8], None)]).await;
    let mut events = client(&[&node]).events(EventsRequest::default());
    events.next_page().await.expect("a page");
    assert_eq!(events.next_page().await.expect_err("gone").code(), Some(&Code::Compacted));
    let again = events.next_page().await.expect("a page").expect("a second one");
    assert_eq!(revisions(&again), [8]);
}

#[apply(simulated)]
async fn a_cursor_that_does_not_advance_is_an_error() {
    let node = Scripted::start([page(&[9], Some("c")), page(&[9], Some("c"))]).await;
    let mut events = client(&[&node]).events(EventsRequest::default());
    events.next_page().await.expect("a page");
    let error = events.next_page().await.expect_err("it goes in a circle");
    assert!(error.to_string().contains("cursor"), "{error}");
}
