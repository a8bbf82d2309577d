//! Arbitrary requests never cause a 5xx response or a panic.

use std::cell::Cell;

use axum::body::Body;
use http::{HeaderValue, Request, Uri};
use proptest::prelude::*;
use roster_api::ApiOptions;
use tokio::runtime::Builder;

use crate::support::{Reply, Server};

const PATHS: [&str; 52] = [
    "/v1/apps",
    "/v1/apps/{}",
    "/v1/apps/{}/instances",
    "/v1/apps/{}/instances/{}",
    "/v1/apps/{}/instances/{}/heartbeat",
    "/v1/apps/{}/instances/{}/override",
    "/v1/apps/{}/documents",
    "/v1/apps/{}/documents/{}",
    "/v1/apps/{}/ring",
    "/v1/apps/{}/ring/compact",
    "/v1/apps/{}/ring/owners",
    "/v1/apps/{}/ring/simulate",
    "/v1/shard-sets",
    "/v1/shard-sets/{}",
    "/v1/shard-sets/{}/shards",
    "/v1/shard-sets/{}/workers",
    "/v1/shard-sets/{}/workers/{}",
    "/v1/shard-sets/{}/workers/{}/release",
    "/v1/shard-sets/{}/release",
    "/v1/shard-sets/{}/plan",
    "/v1/shard-sets/{}/scaling",
    "/v1/instances",
    "/v1/instances:batch",
    "/v1/sessions",
    "/v1/sessions/{}",
    "/v1/sessions/{}/heartbeat",
    "/v1/overrides",
    "/v1/locks",
    "/v1/locks/{}",
    "/v1/locks/{}/acquire",
    "/v1/locks/{}/release",
    "/v1/locks/{}/check",
    "/v1/elections",
    "/v1/elections/{}",
    "/v1/elections/{}/campaign",
    "/v1/elections/{}/resign",
    "/v1/elections/{}/check",
    "/v1/changes",
    "/v1/events",
    "/registry/machine",
    "/app/{}/machines.json",
    "/app/{}/machine/remove.json",
    "/v1/prometheus/targets",
    "/v1/health/service/{}",
    "/v1/catalog/services",
    "/eureka/apps",
    "/eureka/apps/{}",
    "/eureka/apps/{}/{}",
    "/eureka/apps/{}/{}/status",
    "/eureka/apps/{}/{}/metadata",
    "/eureka/vips/{}",
    "/eureka/instances/{}",
];

const METHODS: [&str; 6] = ["GET", "PUT", "POST", "PATCH", "DELETE", "HEAD"];

/// Percent-encodes every byte.
fn escaped(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("%{byte:02X}")).collect()
}

fn query() -> impl Strategy<Value = String> {
    let name = prop::sample::select(vec![
        "limit",
        "cursor",
        "filter",
        "q",
        "consistency",
        "min_revision",
        "incarnation",
        "app",
        "ip",
        "port",
        "version",
        "heartbeats",
        "verbose",
        "by",
        "create_app",
        "key",
        "replicas",
        "epoch",
        "worker",
        "gone",
        "standbys",
        "fencing_token",
        "session",
        "owner",
        "lock",
        "election",
        "kind",
        "other",
    ]);
    let value = prop_oneof![
        prop::collection::vec(any::<u8>(), 0..12).prop_map(|bytes| escaped(&bytes)),
        any::<i64>().prop_map(|number| number.to_string()),
        Just("true".to_owned()),
        Just("%zz%".to_owned()),
    ];
    prop::collection::vec((name, value), 0..4).prop_map(|pairs| {
        pairs
            .into_iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect::<Vec<_>>()
            .join("&")
    })
}

/// Generates JSON objects with known field names, but partly invalid values.
fn document() -> impl Strategy<Value = Vec<u8>> {
    let value = prop_oneof![
        Just("null".to_owned()),
        Just("\"10s\"".to_owned()),
        Just("\"1\"".to_owned()),
        Just("\"register\"".to_owned()),
        Just("\"18446744073709551615ms\"".to_owned()),
        Just("\"draining\"".to_owned()),
        Just("\"shared\"".to_owned()),
        Just("\"1ms\"".to_owned()),
        Just("\"9999-12-31T23:59:59Z\"".to_owned()),
        Just("{\"a\":\"b\",\"c\":null}".to_owned()),
        Just("[{\"op\":\"register\",\"app\":\"a\",\"id\":\"b\"},{\"app\":\"a\"},7]".to_owned()),
        Just("[\"a\",\"b\",7]".to_owned()),
        Just("[\"a\"]".to_owned()),
        Just("\"a\"".to_owned()),
        Just("[\"*\"]".to_owned()),
        Just("[{\"id\":\"a\",\"weight\":9},{\"id\":\"b\",\"zone\":\"z\"}]".to_owned()),
        Just(
            "[{\"shard\":\"a/a\",\"fencing_token\":3},{\"shard\":\"b\",\"fencing_token\":0}]"
                .to_owned()
        ),
        Just("{\"shards_per_worker\":1,\"max\":4294967295,\"min\":0}".to_owned()),
        any::<i64>().prop_map(|number| number.to_string()),
    ];
    let name = prop::sample::select(vec![
        "seed",
        "replicas",
        "keys",
        "epoch",
        "leave",
        "join",
        "workers",
        "apps",
        "copies",
        "scaling",
        "shards",
        "ttl",
        "ttl_min",
        "ttl_max",
        "remove_when_empty_after",
        "self_preservation",
        "metrics",
        "kind",
        "session",
        "sessions",
        "instances",
        "items",
        "metadata",
        "payload",
        "weight",
        "port",
        "ip",
        "state",
        "expires",
        "reason",
        "name",
        "fencing_token",
        "owner",
        "mode",
        "value",
        "wait",
    ]);
    prop::collection::vec((name, value), 0..4).prop_map(|fields| {
        let fields: Vec<_> =
            fields.iter().map(|(name, value)| format!("\"{name}\":{value}")).collect();
        format!("{{{}}}", fields.join(",")).into_bytes()
    })
}

/// Returns a server that has objects of all kinds.
async fn filled_server() -> Server {
    let server = Server::with_eureka(ApiOptions::default());
    server.call("PUT /v1/apps/a/instances/a", "{}").await;
    server.call("PUT /v1/apps/a/documents/a", "{}").await;
    server.call("PUT /v1/apps/a/ring", "").await;
    server.call("PUT /v1/apps/b/instances/b", "{}").await;
    let set = r#"{"workers":"a","apps":["b"],"scaling":{"shards_per_worker":1,"max":9}}"#;
    server.call("PUT /v1/shard-sets/a", set).await;
    server.registry.rebalance("a").await;
    server.call("POST /v1/sessions", "{}").await;
    let lock_request = r#"{"session":"3"}"#;
    server.call("POST /v1/locks/a/acquire", lock_request).await;
    server.call("POST /v1/elections/a/campaign", lock_request).await;
    server
}

/// Sends a request to a [`filled_server`]. Creating that server is slow, so it is reused until a
/// request changes its state.
fn send(request: Request<Body>) -> Reply {
    thread_local! { static UNCHANGED: Cell<Option<Server>> = const { Cell::new(None) }; }
    let runtime = Builder::new_current_thread().enable_time().build().expect("a runtime");
    let server = UNCHANGED.take().unwrap_or_else(|| runtime.block_on(filled_server()));
    let commands = || server.registry.commands.lock().len();
    let before = commands();
    let reply = runtime.block_on(server.send(request));
    if commands() == before {
        UNCHANGED.set(Some(server));
    }
    reply
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_500))]

    #[test]
    fn no_request_causes_a_5xx_response_or_a_panic(
        path in prop::sample::select(PATHS.to_vec()),
        method in prop::sample::select(METHODS.to_vec()),
        segment in prop_oneof![
            Just("a".to_owned()),
            Just("1".to_owned()),
            prop::collection::vec(any::<u8>(), 1..8).prop_map(|bytes| escaped(&bytes)),
        ],
        query in query(),
        body in prop_oneof![document(), prop::collection::vec(any::<u8>(), 0..64)],
        kind in prop::sample::select(vec![
            "application/json", "application/msgpack", "application/x-www-form-urlencoded", "",
        ]),
        header in prop::collection::vec(any::<u8>(), 0..16),
        name in prop::sample::select(vec![
            "if-match", "if-none-match", "idempotency-key", "request-id", "content-type", "accept",
        ]),
    ) {
        let uri = format!("{}?{query}", path.replace("{}", &segment));
        let uri: Uri = uri.parse().expect("escaped");
        let mut request = Request::builder().method(method).uri(uri);
        request = request.header("content-type", kind);
        if let Ok(value) = HeaderValue::from_bytes(&header) {
            request = request.header(name, value);
        }
        let request = request.body(Body::from(body)).expect("a request");
        let reply = send(request);
        prop_assert!(reply.status.as_u16() < 500, "{}: {}", reply.status, reply.text());
        prop_assert!(!reply.header("request-id").is_empty());
    }
}
