//! Registrations that are kept alive.

use std::sync::Arc;
use std::time::Duration;

use roster_client::{Code, Ended, Incarnation, Options, Outcome, Registration, Status};
use serde_json::json;
use simulator::{apply, simulated};
use tokio::sync::Notify;

use scripted_node::{Action, Scripted, client, endpoints, fast_options, problem, within};

/// Builds the response to a registration, with a heartbeat interval that is short enough for tests.
fn registered(incarnation: u64) -> Action {
    let body = json!({
        "app": "pay", "id": "a", "incarnation": incarnation, "session": "1",
        "ttl": "30ms", "heartbeat_interval": "10ms", "revision": incarnation,
    });
    Action::ApiResponse(201, body)
}

fn renewed() -> Action {
    Action::ApiResponse(200, json!({"ttl": "30ms", "heartbeat_interval": "10ms", "revision": 9}))
}

fn gone(code: &str) -> Action {
    problem(404, code, "none")
}

const REGISTER: &str = "PUT /v1/apps/pay/instances/a";

fn heartbeat(incarnation: u64) -> String {
    format!("PUT /v1/apps/pay/instances/a/heartbeat?incarnation={incarnation}")
}

#[apply(simulated)]
async fn heartbeats_name_the_incarnation_and_share_one_connection() {
    let node = Scripted::start([registered(7), renewed(), renewed(), renewed()]).await;
    let alive = client(&[&node]).keep_alive("pay", "a", Registration::default()).await;
    let alive = alive.expect("registered");
    node.wait_for_requests(4).await;
    drop(alive);
    let received = node.received();
    assert_eq!(node.lines()[..4], [REGISTER.to_owned(), heartbeat(7), heartbeat(7), heartbeat(7)]);
    assert!(received.iter().all(|one| one.from == received[0].from), "{received:?}");
}

#[apply(simulated)]
async fn a_heartbeat_that_one_node_rejects_goes_to_the_next_one() {
    let first = [registered(7), renewed(), problem(503, "no-leader", "none")];
    let first = Scripted::start(first).await;
    let second = Scripted::start([renewed(), renewed()]).await;
    let alive = client(&[&first, &second]).keep_alive("pay", "a", Registration::default()).await;
    let alive = alive.expect("registered");
    second.wait_for_requests(2).await;
    assert_eq!(second.lines()[..2], [heartbeat(7), heartbeat(7)]);
    drop(alive);
}

#[apply(simulated)]
async fn a_process_takes_over_from_the_one_that_has_its_id() {
    let rejected = |code| problem(412, code, "none");
    let read = |revision| Action::ApiResponse(200, record(5, revision));
    let script = [
        rejected("instance-exists"),
        read(5),
        rejected("precondition-failed"),
        read(6),
        // The connection breaks during the second takeover request. The client retries with the
        // same `If-Match`, so that the retry cannot replace a newer registration.
        Action::Broken,
        registered(7),
    ];
    let node = Scripted::start(script).await;
    let registration = Registration { takeover: true, ..Registration::default() };
    let alive = client(&[&node]).keep_alive("pay", "a", registration).await;
    drop(alive.expect("registered"));
    let read = "GET /v1/apps/pay/instances/a";
    let takeover = "PUT /v1/apps/pay/instances/a?takeover=true";
    assert_eq!(node.lines()[..6], [REGISTER, read, takeover, read, takeover, takeover]);
    let conditions = ["", "", "\"r5\"", "", "\"r6\"", "\"r6\""];
    for (request, condition) in node.received().iter().zip(conditions) {
        let given = request.headers.get("if-match").map(|value| value.to_str().expect("text"));
        assert_eq!(given.unwrap_or_default(), condition, "{request:?}");
    }
}

#[apply(simulated)]
async fn a_process_does_not_take_over_if_that_is_not_wanted() {
    let node = Scripted::start([problem(412, "instance-exists", "none")]).await;
    let registration = Registration { only_if_absent: true, ..Registration::default() };
    let alive = client(&[&node]).keep_alive("pay", "a", registration).await;
    assert_eq!(alive.expect_err("the id is taken").code(), Some(&Code::InstanceExists));
    assert_eq!(node.lines(), [REGISTER]);
}

/// Builds the JSON that a node returns for the instance `pay/a`. Fields such as the zone differ
/// from what the tests register, as if another client had changed them.
fn record(incarnation: u64, revision: u64) -> serde_json::Value {
    json!({
        "app": "pay", "id": "a", "incarnation": incarnation, "ip": "10.0.0.1", "port": 8719,
        "hostname": "h", "version": "2", "zone": "z", "weight": 5, "metadata": {"built": "later"},
        "payload": "AAE=", "state": "up", "ttl": "30ms", "session": "1", "revision": revision,
        "registered_at": "2026-11-21T20:36:17.351Z",
    })
}

fn page(revision: u64, next: Option<&str>) -> Action {
    Action::ApiResponse(
        200,
        json!({"instances": [record(7, revision)], "next_cursor": next, "revision": revision}),
    )
}

#[apply(simulated)]
async fn a_list_of_instances_has_all_pages() {
    let node = Scripted::start([page(7, Some("c")), page(8, None)]).await;
    let listed = client(&[&node]).instances("pay", &["up", "suspect"]).await.expect("a list");
    assert_eq!(listed.iter().map(|one| one.revision.0).collect::<Vec<_>>(), [7, 8]);
    let first = "GET /v1/apps/pay/instances?limit=10000&state=up%2Csuspect";
    let second = "GET /v1/apps/pay/instances?limit=10000&cursor=c&state=up%2Csuspect";
    assert_eq!(node.lines(), [first, second]);
}

#[apply(simulated)]
async fn a_list_is_read_again_if_another_node_is_asked_for_its_next_page() {
    let compacted = problem(410, "compacted", "none");
    let script = [page(7, Some("c")), compacted, page(8, Some("d")), page(9, None)];
    let node = Scripted::start(script).await;
    let listed = client(&[&node]).instances("pay", &[]).await.expect("a list");
    assert_eq!(listed.iter().map(|one| one.revision.0).collect::<Vec<_>>(), [8, 9]);
    let first = "GET /v1/apps/pay/instances?limit=10000";
    let next = |cursor| format!("{first}&cursor={cursor}");
    assert_eq!(node.lines(), [first.to_owned(), next("c"), first.to_owned(), next("d")]);
}

#[apply(simulated)]
async fn changes_by_others_survive_an_expiry() {
    let mut changed = json!({"ttl": "30ms", "heartbeat_interval": "10ms", "revision": 9});
    changed["record_revision"] = json!(8);
    let renewed_with_change = || Action::ApiResponse(200, changed.clone());
    let script = [
        registered(7),
        renewed_with_change(),
        Action::ApiResponse(200, record(6, 6)),
        renewed_with_change(),
        Action::ApiResponse(200, record(7, 8)),
        renewed_with_change(),
        gone("unknown-instance"),
        registered(10),
    ];
    let node = Scripted::start(script).await;
    let registration = Registration { port: 8719, ..Registration::default() };
    let alive = client(&[&node]).keep_alive("pay", "a", registration).await.expect("registered");
    node.wait_for_requests(8).await;
    drop(alive);
    let again: serde_json::Value =
        serde_json::from_str(&node.received()[7].body).expect("a registration");
    let expected = json!({
        "ip": "10.0.0.1", "port": 8719, "hostname": "h", "version": "2", "zone": "z", "weight": 5,
        "metadata": {"built": "later"}, "payload": "AAE=",
    });
    assert_eq!(again, expected, "{:?}", node.lines());
}

#[apply(simulated)]
async fn an_expired_instance_is_registered_again() {
    for code in ["unknown-instance", "unknown-app", "unknown-session"] {
        let node = Scripted::start([registered(7), gone(code), registered(8), renewed()]).await;
        let registration = Registration { port: 8719, ..Registration::default() };
        let alive = client(&[&node]).keep_alive("pay", "a", registration).await;
        let mut alive = alive.expect("registered");
        node.wait_for_requests(4).await;
        let again = || REGISTER.to_owned();
        assert_eq!(node.lines()[..4], [again(), heartbeat(7), again(), heartbeat(8)], "{code}");
        assert_eq!(node.received()[0].body, node.received()[2].body, "{code}");
        let Status::Alive(now) = within("the new life", alive.changed()).await else {
            panic!("{:?}", alive.status())
        };
        assert_eq!(now.incarnation, Incarnation(8), "{code}");
    }
}

#[apply(simulated)]
async fn an_expired_instance_does_not_replace_a_newer_registration() {
    let taken = problem(412, "instance-exists", "none");
    let node = Scripted::start([registered(7), gone("unknown-instance"), taken]).await;
    let alive = client(&[&node]).keep_alive("pay", "a", Registration::default()).await;
    let mut alive = alive.expect("registered");
    let ended = within("the end", alive.ended()).await;
    assert!(matches!(ended, Ended::Replaced { by: None, .. }), "{ended:?}");
    assert_eq!(node.received()[2].headers["if-none-match"], "*");
    alive.leave().await.expect("there is nothing to leave");
    assert_eq!(node.lines(), [REGISTER.to_owned(), heartbeat(7), REGISTER.to_owned()]);
}

#[apply(simulated)]
async fn a_registration_of_unknown_outcome_is_left_to_expire_and_then_retried() {
    let taken = || problem(412, "instance-exists", "none");
    let script = [
        registered(7),
        gone("unknown-instance"),
        Action::Broken,
        taken(),
        taken(),
        registered(9),
        renewed(),
    ];
    let node = Scripted::start(script).await;
    let alive = client(&[&node]).keep_alive("pay", "a", Registration::default()).await;
    let alive = alive.expect("registered");
    node.wait_for_requests(7).await;
    let again = || REGISTER.to_owned();
    let expected = [again(), heartbeat(7), again(), again(), again(), again(), heartbeat(9)];
    assert_eq!(node.lines()[..7], expected, "no heartbeat for a life that is not surely its own");
    drop(alive);
}

#[apply(simulated)]
async fn a_rejected_instance_stops_and_reports_the_error() {
    let rejected = problem(400, "invalid-ttl", "none");
    let node = Scripted::start([registered(7), gone("unknown-instance"), rejected]).await;
    let alive = client(&[&node]).keep_alive("pay", "a", Registration::default()).await;
    let ended = within("the end", alive.expect("registered").ended()).await;
    assert!(
        matches!(&ended, Ended::Rejected(error) if error.is(Code::invalid("ttl"))),
        "{ended:?}"
    );
}

#[apply(simulated)]
async fn unacknowledged_heartbeats_are_reported_and_continue() {
    let node = Scripted::start([registered(7), problem(503, "no-leader", "none")]).await;
    let alive = client(&[&node]).keep_alive("pay", "a", Registration::default()).await;
    let mut alive = alive.expect("registered");
    let status = within("another status", alive.changed()).await;
    assert!(matches!(&status, Status::Unacknowledged { .. }), "{status:?}");
    node.wait_for_requests(node.lines().len() + 2).await;
}

#[apply(simulated)]
async fn leaving_deregisters_only_this_incarnation() {
    let quiet = Action::ApiResponse(
        201,
        json!({"app": "pay", "id": "a", "incarnation": 7, "session": "1", "ttl": "3h",
            "heartbeat_interval": "1h", "revision": 7}),
    );
    let node = Scripted::start([quiet, Action::ApiResponse(200, json!({}))]).await;
    let alive = client(&[&node]).keep_alive("pay", "a", Registration::default()).await;
    within("the departure", alive.expect("registered").leave()).await.expect("left");
    let leave = "DELETE /v1/apps/pay/instances/a?incarnation=7".to_owned();
    assert_eq!(node.lines(), [REGISTER.to_owned(), leave]);
}

#[apply(simulated)]
async fn leaving_waits_for_a_registration_in_flight() {
    let gate = Arc::new(Notify::new());
    let late = Action::After(gate.clone(), Box::new(registered(8)));
    let left = Action::ApiResponse(200, json!({}));
    let node = Scripted::start([registered(7), gone("unknown-instance"), late, left]).await;
    let alive = client(&[&node]).keep_alive("pay", "a", Registration::default()).await;
    let alive = alive.expect("registered");
    node.wait_for_requests(3).await;
    let leaving = async {
        // Let the node respond to the pending re-registration only once `leave` is waiting for it.
        let (left, ()) = tokio::join!(alive.leave(), async { gate.notify_one() });
        left
    };
    within("the departure", leaving).await.expect("left");
    let leave = "DELETE /v1/apps/pay/instances/a?incarnation=8".to_owned();
    assert_eq!(node.lines().last(), Some(&leave), "{:?}", node.lines());
}

#[apply(simulated)]
async fn a_failed_first_registration_is_returned_as_an_error() {
    let node = Scripted::start([Action::Broken]).await;
    let options = Options { retry_timeout: Duration::ZERO, ..fast_options() };
    let client = roster_client::Client::with(&endpoints(&[&node]), options).expect("a client");
    let error = client.keep_alive("pay", "a", Registration::default()).await.expect_err("broken");
    assert_eq!(error.outcome(), Outcome::Unknown);
}
