//! Output of `roster ring` and `roster shards`, as text and as JSON.

use serde_json::{Value, json};

use crate::commands::output;
use scripted_node::{Action, Scripted, problem};

fn ring() -> Value {
    json!({
        "v": 1, "kind": "jump-probe-1", "group": "fetchers", "epoch": 42, "seed": 0, "replicas": 2,
        "workers": [["f1", 1], ["f2", 3]], "slots": [0, 1, -1, 1, 1],
    })
}

/// Runs a command against a scripted node that sends the given responses. Returns the exit code,
/// standard output, standard error and the requests that the node received.
async fn run(
    arguments: &[&str],
    responses: Vec<Action>,
) -> (Option<i32>, String, String, Vec<(String, Value)>) {
    let node = Scripted::start(responses).await;
    let (code, out, error) = output(arguments, &[&node]).await;
    let received = node.received().into_iter();
    let received =
        received.map(|one| (one.line, serde_json::from_str(&one.body).unwrap_or_default()));
    (code, out, error, received.collect())
}

fn respond(body: Value) -> Vec<Action> {
    vec![Action::ApiResponse(200, body)]
}

#[tokio::test]
async fn a_ring_is_shown_as_a_table_or_as_json() {
    let (code, out, error, received) = run(&["ring", "get", "fetchers"], respond(ring())).await;
    assert_eq!(code, Some(0), "{error}");
    let lines = [
        "ring fetchers: epoch 42, 2 workers, 5 slots, 1 vacant, seed 0, replicas 2",
        "WORKER  WEIGHT    SHARE",
        "f1           1  25.00 %",
        "f2           3  75.00 %",
        "",
    ];
    assert_eq!(out, lines.join("\n"));
    assert_eq!(received[0].0, "GET /v1/apps/fetchers/ring");
    let (_, out, _, _) = run(&["ring", "get", "fetchers", "-o", "json"], respond(ring())).await;
    assert_eq!(out, format!("{}\n", ring()));
}

#[tokio::test]
async fn owners_look_the_same_whether_a_node_or_the_client_computes_them() {
    let found =
        json!({"epoch": 42, "results": [{"owners": ["f2", "f1"]}, {"owners": ["f1", "f2"]}]});
    let lookup = ["ring", "lookup", "fetchers", "disk-1", "disk-2", "--replicas", "2"];
    let (code, out, error, received) = run(&lookup, respond(found)).await;
    assert_eq!(code, Some(0), "{error}");
    assert_eq!(out, "epoch 42\nKEY     OWNERS\ndisk-1  f2, f1\ndisk-2  f1, f2\n");
    assert_eq!(received[0].1, json!({"keys": ["disk-1", "disk-2"], "replicas": 2}));

    let local = [&lookup[..], &["--local", "-o", "json"]].concat();
    let (code, out, error, received) = run(&local, respond(ring())).await;
    assert_eq!((code, received[0].0.as_str()), (Some(0), "GET /v1/apps/fetchers/ring"), "{error}");
    let computed: Value = serde_json::from_str(&out).expect("JSON");
    assert_eq!(computed["epoch"], 42);
    assert_eq!(computed["results"].as_array().expect("results").len(), 2);
}

#[tokio::test]
async fn no_table_has_a_header_with_no_headers() {
    let found = json!({"epoch": 42, "results": [{"owners": ["f2"]}]});
    let plan = json!({"epoch": 5, "moves": [{"shard": "pay/a", "from": "f1", "to": "f2"}],
        "moves_omitted": 0, "voluntary": 0, "fewest": 0, "loads": [{"worker": "f1", "before": 1, "after": 0,
        "cost_before": 2.5, "cost_after": 0}]});
    for (command, body, expected) in [
        (&["ring", "lookup", "fetchers", "disk-1"][..], found, "epoch 42\ndisk-1  f2\n"),
        (
            &["shards", "plan", "polling", "--leave", "f1"],
            plan,
            "\n\nf1  1  0  2.5  0\n\npay/a  f1  f2\n",
        ),
    ] {
        let (_, out, error, _) = run(&[command, &["--no-headers"]].concat(), respond(body)).await;
        assert!(out.ends_with(expected), "{out:?} {error}");
    }
}

#[tokio::test]
async fn a_simulation_shows_the_keys_that_would_move() {
    let mut simulated = json!({
        "epoch": 42, "keys": 1, "moved": 1,
        "moves": [{"key": "k", "from": "f1", "to": "f9"}], "moves_omitted": 0,
        "workers": [
            {"id": "f1", "weight_before": 1, "weight_after": 0, "share_before": 1.0, "share_after": 0.0},
            {"id": "f9", "weight_before": 0, "weight_after": 2, "share_before": 0.0, "share_after": 1.0},
        ],
    });
    let simulate =
        ["ring", "simulate", "fetchers", "--leave", "f1", "--join", "f9=2", "--key", "k"];
    let (code, out, error, received) = run(&simulate, respond(simulated.clone())).await;
    assert_eq!(code, Some(0), "{error}");
    assert!(out.starts_with("epoch 42: 1 of 1 keys would move (100.00 %)\n"), "{out}");
    assert!(out.contains("KEY  FROM  TO\nk    f1    f9\n"), "{out}");
    let body = json!({"leave": ["f1"], "join": [{"id": "f9", "weight": 2}], "keys": ["k"]});
    assert_eq!(received[0], ("POST /v1/apps/fetchers/ring/simulate".into(), body));

    simulated["workers"][1]["weight_after"] = 0.into();
    let (_, out, _, _) = run(&["ring", "simulate", "fetchers"], respond(simulated)).await;
    assert!(out.contains("\nthe keys would have no owner"), "{out}");
}

#[tokio::test]
async fn rings_are_created_compacted_and_deleted() {
    let changed = json!({"app": "fetchers", "epoch": 50, "revision": 51});
    let create = ["ring", "create", "fetchers", "--seed", "7", "--replicas", "3"];
    let (_, out, _, received) = run(&create, vec![Action::ApiResponse(201, changed.clone())]).await;
    assert_eq!(out, "the ring of fetchers was created; epoch 50\n");
    assert_eq!(received[0].1, json!({"seed": 7, "replicas": 3}));
    let (_, _, _, received) = run(&["ring", "compact", "fetchers"], respond(changed.clone())).await;
    assert_eq!(received[0].0, "POST /v1/apps/fetchers/ring/compact");
    let (_, out, _, received) = run(&["ring", "delete", "fetchers"], respond(changed)).await;
    assert_eq!(out, "the ring of fetchers was deleted at revision 51\n");
    assert_eq!(received[0].0, "DELETE /v1/apps/fetchers/ring");
    let no_ring = vec![problem(404, "no-ring", "none")];
    assert_eq!(run(&["ring", "get", "fetchers"], no_ring).await.0, Some(3));
    assert_eq!(run(&["ring", "simulate", "f", "--join", "=2"], vec![]).await.0, Some(2));
}

#[tokio::test]
async fn creating_an_existing_ring_changes_only_the_given_settings() {
    let there = || vec![problem(412, "ring-exists", "none"), Action::ApiResponse(200, ring())];
    let create = ["ring", "create", "fetchers"];
    let (code, out, error, received) = run(&create, there()).await;
    assert_eq!(code, Some(0), "{error}");
    assert_eq!(out, "the ring of fetchers is unchanged, with 2 replicas; epoch 42\n");
    assert_eq!(received.len(), 2, "nothing is written: {received:?}");
    let (_, out, _, _) = run(&[&create[..], &["-o", "json"]].concat(), there()).await;
    let printed: Value = serde_json::from_str(&out).expect("JSON");
    assert_eq!(printed, json!({"app": "fetchers", "epoch": 42, "revision": 42}));

    let changed = json!({"app": "fetchers", "epoch": 50, "revision": 50});
    let responses = there().into_iter().chain(respond(changed)).collect();
    let with = ["--replicas", "3"];
    let (_, out, error, received) = run(&[&create[..], &with].concat(), responses).await;
    assert_eq!(out, "the ring of fetchers was changed from 2 to 3 replicas; epoch 50\n", "{error}");
    assert_eq!(received[2].1, json!({"seed": 0, "replicas": 3}));

    let fixed = vec![problem(400, "invalid-seed", "none")];
    let responses = there().into_iter().chain(fixed).collect();
    let (code, _, error, received) =
        run(&[&create[..], &["--seed", "7"]].concat(), responses).await;
    assert_eq!(code, Some(2), "{error}");
    assert_eq!(received[2].1, json!({"seed": 7, "replicas": 2}));
}

#[tokio::test]
async fn a_ring_that_changed_since_it_was_read_is_read_again_before_it_is_changed() {
    let there = || vec![problem(412, "ring-exists", "none"), Action::ApiResponse(200, ring())];
    let mut others = ring();
    (others["epoch"], others["replicas"]) = (json!(43), json!(5));
    let conflict =
        [problem(412, "precondition-failed", "none"), problem(412, "ring-exists", "none")];
    let changed = Action::ApiResponse(200, json!({"app": "fetchers", "epoch": 50, "revision": 50}));
    let responses =
        there().into_iter().chain(conflict).chain([Action::ApiResponse(200, others), changed]);
    let node = Scripted::start(responses).await;
    let create = ["ring", "create", "fetchers", "--replicas", "3"];
    let (_, out, error) = output(&create, &[&node]).await;
    assert_eq!(out, "the ring of fetchers was changed from 5 to 3 replicas; epoch 50\n", "{error}");
    let received = node.received();
    let conditions = [2, 5].map(|write: usize| received[write].headers["if-match"].clone());
    assert_eq!(conditions, [r#""r42""#, r#""r43""#]);
}

#[tokio::test]
async fn local_lookups_check_the_number_of_replicas() {
    for replicas in ["0", "17", "99"] {
        let lookup = ["ring", "lookup", "fetchers", "k", "--local", "--replicas", replicas];
        let (code, out, error, _) = run(&lookup, respond(ring())).await;
        assert_eq!((code, out.as_str()), (Some(2), ""), "{error}");
        assert!(error.contains("must be 1 to 16"), "{error}");
    }
    let most = ["ring", "lookup", "fetchers", "k", "--local", "--replicas", "16"];
    assert_eq!(run(&most, respond(ring())).await.0, Some(0));
}

#[tokio::test]
async fn workers_left_out_of_a_full_ring_are_shown() {
    let mut full = ring();
    full["omitted_workers"] = json!(["f8", "f\u{1b}9"]);
    let (_, out, error, _) = run(&["ring", "get", "fetchers"], respond(full)).await;
    let last = out.lines().last().expect("a line");
    assert_eq!(
        last, r"the ring is full, so these instances are not on it: f8, f\u{1b}9",
        "{error}"
    );
}

fn shard(name: &str, holder: Option<&str>, fencing_token: u64) -> Value {
    json!({"shard": name, "app": "pay", "instance": "a", "ip": "10.0.0.1", "port": 1,
        "holder": holder, "fencing_token": fencing_token, "next": null, "deleted": false})
}

fn page(shards: &[Value], next: Option<&str>) -> Action {
    Action::ApiResponse(200, json!({"shards": shards, "next_cursor": next, "revision": 9}))
}

#[tokio::test]
async fn shards_are_listed_page_by_page() {
    let pages = || {
        let mut moving = shard("pay/b", Some("f1"), 4);
        moving["next"] = json!("f2");
        moving["cost"] = json!(2.5);
        let mut quarantined = shard("pay/c", None, 0);
        quarantined["state"] = json!("quarantined");
        quarantined["cost"] = json!(1);
        quarantined["detail"] = json!("was in 3 crashes, last on f2");
        vec![page(&[moving], Some("c1")), page(&[quarantined], None)]
    };
    let list = ["shards", "list", "polling", "--worker", "f1", "--app", "pay", "--include-deleted"];
    let (code, out, error, received) = run(&list, pages()).await;
    assert_eq!(code, Some(0), "{error}");
    let lines = [
        "SHARD  ADDRESS     HOLDER  TOKEN  NEXT  STATE   COST  DETAIL",
        "pay/b  10.0.0.1:1  f1          4  f2    moving   2.5  -",
        "pay/c  10.0.0.1:1  -           0  -     quarantined     1  was in 3 crashes, last on f2",
        "",
    ];
    assert_eq!(out, lines.join("\n"));
    let first = "GET /v1/shard-sets/polling/shards?app=pay&worker=f1&deleted=true&limit=10000";
    assert_eq!((received[0].0.as_str(), &received[1].0), (first, &format!("{first}&cursor=c1")));
    let (_, out, _, _) = run(&["shards", "list", "polling", "-o", "json"], pages()).await;
    assert_eq!(out.lines().count(), 2, "a document per page: {out}");
}

#[tokio::test]
async fn a_lookup_shows_the_shard_and_the_owner_of_each_key() {
    let found = |shard: &str, state: &str, owner: Value| {
        let body = json!({"set": "rooms", "key": "k", "shard": shard, "key_shards": 64,
            "state": state, "owner": owner, "fencing_token": 7, "epoch": 9});
        Action::ApiResponse(200, body)
    };
    let owner = json!({"id": "w1", "ip": "10.0.0.1", "port": 9000, "incarnation": 5});
    let responses = vec![found("17", "held", owner), found("5", "unassigned", Value::Null)];
    let lookup = ["shards", "lookup", "rooms", "abc", "a b+c"];
    let (code, out, error, received) = run(&lookup, responses).await;
    assert_eq!(code, Some(0), "{error}");
    let lines = [
        "KEY    SHARD  OWNER  ADDRESS        STATE",
        "abc       17  w1     10.0.0.1:9000  held",
        "a b+c      5  -      -              unassigned",
        "",
    ];
    assert_eq!(out, lines.join("\n"));
    assert_eq!(received[1].0, "GET /v1/shard-sets/rooms/owner?key=a+b%2Bc");
}

#[tokio::test]
async fn a_release_reads_the_fencing_tokens_first_and_reports_failures() {
    let results = json!({"results": [
        {"shard": "pay/a"}, {"shard": "pay/b", "code": "stale-fencing-token", "detail": "it moved"},
    ], "revision": 12});
    let held =
        [shard("pay/a", Some("f1"), 4), shard("pay/b", Some("f1"), 5), shard("pay/c", None, 0)];
    let responses = vec![page(&held, None), Action::ApiResponse(200, results)];
    let release = ["shards", "release", "polling", "pay/a", "pay/b", "pay/c"];
    let (code, out, error, received) = run(&release, responses).await;
    let lines = [
        "SHARD  TOKEN  RESULT",
        "pay/a      4  released",
        "pay/b      5  stale-fencing-token: it moved",
        "",
    ];
    assert_eq!(out, lines.join("\n"));
    assert_eq!(code, Some(4), "{error}");
    assert!(error.contains("pay/c has no holder"), "{error}");
    let shards =
        json!([{"shard": "pay/a", "fencing_token": 4}, {"shard": "pay/b", "fencing_token": 5}]);
    let asked_for = ("POST /v1/shard-sets/polling/release".into(), json!({"shards": shards}));
    assert_eq!(received[1], asked_for);

    let nobody = ["shards", "release", "polling", "pay/c"];
    let (code, out, error, _) = run(&nobody, vec![page(&held, None)]).await;
    assert_eq!((code, out.as_str()), (Some(0), ""), "{error}");
    let nobody = [&nobody[..], &["-o", "json"]].concat();
    let (code, out, error, _) = run(&nobody, vec![page(&held, None)]).await;
    assert_eq!((code, out.as_str()), (Some(0), "{\"results\":[]}\n"), "{error}");

    let results = json!({"results": [{"shard": "pay/a"}], "revision": 12});
    let under = ["shards", "release", "polling", "pay/a", "--fencing-token", "4"];
    let (code, _, error, received) = run(&under, respond(results)).await;
    assert_eq!((code, received.len()), (Some(0), 1), "{error}");
}

#[tokio::test]
async fn shard_sets_are_created_shown_and_deleted() {
    let create = [
        "shards",
        "create",
        "polling",
        "--workers",
        "fetchers",
        "--apps",
        "pay,cart",
        "--metadata",
        "app_type",
        "--metadata",
        "tier=gold",
        "--copies",
        "2",
        "--shards-per-worker",
        "50",
        "--max",
        "9",
        "--cooldown",
        "90s",
    ];
    let changed = json!({"set": "polling", "revision": 7});
    let (_, out, error, received) = run(
        &create,
        vec![problem(404, "unknown-shard-set", "none"), Action::ApiResponse(201, changed.clone())],
    )
    .await;
    assert_eq!(out, "shard set polling was created at revision 7\n", "{error}");
    let scaling = json!({"shards_per_worker": 50, "max": 9, "cooldown": "1m30s"});
    let body = json!({"workers": "fetchers", "apps": ["pay", "cart"], "copies": 2,
        "metadata": {"app_type": null, "tier": "gold"}, "scaling": scaling});
    assert_eq!(received[1], ("PUT /v1/shard-sets/polling".into(), body));

    let counts = json!({"shards": 0, "assigned": 0, "pending": 0, "unassigned": 0, "suspect": 0,
        "deleted": 0, "workers": 0, "available_workers": 0, "suspect_workers": 0});
    let set = json!({"set": "polling", "workers": "fetchers", "apps": ["*"], "copies": 1,
        "metadata": {"app_type": null, "tier": "gold"}, "counts": counts, "imbalance": 0,
        "epoch": 5, "revision": 5});
    let (_, out, _, _) = run(&["shards", "get", "polling"], respond(set)).await;
    assert!(out.contains("* with app_type,tier=gold"), "{out}");

    let scaling = json!({"desired": 2, "current": 3, "min": 1, "max": 9, "reason": "too many",
        "victims": ["f3"], "shards": 90, "history": []});
    let (_, out, _, _) = run(&["shards", "scaling", "polling"], respond(scaling)).await;
    assert_eq!(out, "2 workers recommended, 3 running (min 1, max 9): too many\nstop first: f3\n");

    let plan = json!({"epoch": 5, "moves": [{"shard": "pay/a", "from": "f1", "to": "f2"}],
        "moves_omitted": 0, "voluntary": 0, "fewest": 0,
        "loads": [{"worker": "f1", "before": 1, "after": 0}]});
    let planned = ["shards", "plan", "polling", "--leave", "f1", "--join", "f2"];
    let (_, out, _, received) = run(&planned, respond(plan)).await;
    assert!(out.contains("SHARD  FROM  TO\npay/a  f1    f2\n"), "{out}");
    assert_eq!(received[0].1, json!({"join": [{"id": "f2"}], "leave": ["f1"]}));

    let plan = json!({"epoch": 5, "moves": [{"shard": "pay/a", "from": "f1", "to": null}],
        "moves_omitted": 0, "voluntary": 0, "fewest": 0,
        "loads": [{"worker": "f1", "before": 1, "after": 0}]});
    let (_, out, _, _) = run(&["shards", "plan", "polling", "--leave", "f1"], respond(plan)).await;
    assert!(out.contains("\nthese shards would be unassigned"), "{out}");

    let (_, out, _, _) = run(&["shards", "delete", "polling", "--yes"], respond(changed)).await;
    assert_eq!(out, "shard set polling was deleted at revision 7\n");
}

#[tokio::test]
async fn workers_are_shown_with_their_load() {
    let worker = json!({"id": "f1", "ip": "10.0.0.1", "port": 1, "weight": 2, "zone": "", "state": "up",
        "held": 5, "incoming": 1, "revoking": 0, "load": 6, "total_cost": 7.5, "error": "shard 3: no space"});
    let list = json!({"workers": [worker], "next_cursor": null, "revision": 9});
    let (_, out, error, _) = run(&["shards", "workers", "polling"], respond(list)).await;
    let lines = [
        "WORKER  ADDRESS     STATE  ZONE  WEIGHT  HELD  INCOMING  REVOKING  PLANNED  LOAD  ERROR",
        "f1      10.0.0.1:1  up                2     5         1         0        6   7.5  shard 3: no space",
        "",
    ];
    assert_eq!(out, lines.join("\n"), "{error}");
}
