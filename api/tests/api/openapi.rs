//! Checks that the OpenAPI document matches the served API. In addition, `support/document.rs`
//! validates every response in the other tests of this directory against the document.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::support::Server;
use crate::support::document::{Document, Operation};
use crate::support::schema::validate;
use axum::body::Body;
use http::Request;
use roster_api::ApiOptions;
use serde_json::{Value, json};
use tokio::time::timeout;

const HTTP_API: &str = include_str!("../../../docs/reference/http-api.md");

#[test]
fn the_checked_in_document_is_current() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("openapi.json");
    let current = format!("{:#}\n", roster_compat::openapi_document());
    if fs::read_to_string(&path).is_ok_and(|known| known == current) {
        return;
    }
    assert!(
        std::env::var_os("UPDATE_OPENAPI").is_some(),
        "api/openapi.json is outdated; renew it with `cargo xtask openapi`"
    );
    fs::write(path, current).expect("the file is written");
}

#[test]
fn the_document_has_exactly_the_routes_that_are_served() {
    let document = Document::get();
    let described: BTreeSet<_> =
        document.operations().map(|it| (it.method.to_uppercase(), it.path.to_owned())).collect();
    let mut served = BTreeSet::new();
    for (method, path) in roster_compat::routes().operations() {
        // For a route that accepts all methods, the document describes only the methods that
        // clients use.
        for method in method.map_or(vec!["GET", "POST"], |method| vec![method.as_str()]) {
            served.insert((method.to_owned(), path.replace("{*", "{")));
        }
    }
    let differing = Vec::from_iter(served.symmetric_difference(&described));
    assert!(differing.is_empty(), "only served or only described: {differing:?}");
}

#[test]
fn operations_have_unique_ids_and_descriptions() {
    let document = Document::get();
    let mut ids = BTreeSet::new();
    for operation in document.operations() {
        let id = operation.id();
        let described = operation.described;
        assert!(ids.insert(id), "{id} is there twice");
        assert!(described["summary"].as_str().is_some_and(|text| text.len() > 5), "{id}");
        assert_eq!(described["tags"].as_array().map(Vec::len), Some(1), "{id}");
        for status in operation.statuses() {
            let response = document.resolved(&described["responses"][status]);
            assert!(
                response["description"].as_str().is_some_and(|d| !d.is_empty()),
                "{id} {status}"
            );
        }
    }
}

#[test]
fn the_document_names_the_api_and_its_version() {
    let document = Document::get();
    let info = &document.0["info"];
    assert_eq!(document.0["openapi"], "3.1.0");
    assert_eq!(info["title"], "Roster");
    assert_eq!(info["version"], env!("CARGO_PKG_VERSION"));
    assert_eq!(info["license"]["name"], "Apache-2.0");
}

#[tokio::test(start_paused = true)]
async fn a_cached_document_returns_304() {
    let server = Server::new();
    let served = server.get("/openapi.json").await;
    assert_eq!(served.header("content-type"), "application/json");
    assert_eq!(served.body, include_bytes!("../../openapi.json")[..]);
    let tag = served.header("etag");
    let again = server.call_with("GET /openapi.json", &[("if-none-match", tag)], "").await;
    assert_eq!((again.status.as_u16(), again.body.len()), (304, 0));
}

/// Calls each operation with every query parameter of the whole API. The operation must return
/// `unknown-field` for exactly the parameters that its description does not list.
#[tokio::test(start_paused = true)]
async fn operations_accept_exactly_the_described_query_parameters() {
    let server = Server::with_eureka(ApiOptions::default());
    let document = Document::get();
    let all: BTreeSet<_> = document.operations().flat_map(names).collect();
    for operation in document.operations() {
        // Skip the operations that ignore unknown parameters: the APIs that imitate Sentinel,
        // Consul and Eureka, the static files, and `/livez`.
        let takes_any = ["sentinel", "consul", "eureka", "dashboard"].contains(&tag(&operation))
            || ["livez", "readOpenApi"].contains(&operation.id());
        if takes_any {
            continue;
        }
        let known: BTreeSet<_> = names(operation).collect();
        for name in &all {
            let line = line(&operation, name);
            // Other errors, such as a missing parameter, do not matter here.
            let reply = server.problem_at(&line).await;
            let rejected = reply.is_some_and(|problem| {
                problem["code"] == "unknown-field"
                    && problem["errors"][0]["field"].as_str() == Some(*name)
            });
            assert_eq!(rejected, !known.contains(name), "{line}");
        }
    }
}

/// A node may apply further entries between reading the state and responding. The response, even a
/// 404, must carry the revision that was read, or a client that watches from that revision would
/// miss those entries.
#[tokio::test(start_paused = true)]
async fn every_read_response_has_the_revision_that_was_read() {
    let server = Server::new();
    let document = Document::get();
    server.registry.busy_writer.store(true, Ordering::Relaxed);
    let mut statuses = BTreeSet::new();
    for objects in [&[][..], &NAMED_7] {
        for (line, body) in objects {
            let reply = server.call(line, body).await;
            assert!(reply.status.is_success(), "{line}: {}", reply.text());
        }
        for operation in document.operations() {
            let reads = names(operation).any(|name| name == "consistency");
            let line = match reads {
                true => line(&operation, "min_revision"),
                false if operation.method == "get" => format!("GET {}", named_7(operation.path)),
                false => continue,
            };
            *server.registry.read_at.lock() = None;
            let (status, headers) = match line.strip_prefix("GET ") {
                // A watch never ends, so only the start of its response is read.
                Some(path) => {
                    let stream = server.stream(path, &[]).await;
                    (stream.status, stream.headers)
                }
                None if operation.id() == "watchNames" => {
                    let request = Request::post(line.trim_start_matches("POST "));
                    let request = request.body(Body::from(r#"{"sequence":1}"#));
                    let stream = server.open(request.expect("a request")).await;
                    (stream.status, stream.headers)
                }
                None => {
                    let keys = if line.contains("/ring/") { r#"{"keys":["k"]}"# } else { "" };
                    let reply = server.call(&line, keys).await;
                    (reply.status, reply.headers)
                }
            };
            let Some(read_at) = server.registry.read_at.lock().take() else {
                assert!(!reads, "{line} read nothing: {status}");
                continue;
            };
            statuses.insert((operation.id(), status.as_u16()));
            let revision: u64 =
                headers["roster-revision"].to_str().expect("a string").parse().expect(&line);
            // `listChanges` may report a newer revision: the one up to which it lists changes.
            let fits =
                revision == read_at.0 || (operation.id() == "listChanges" && revision > read_at.0);
            assert!(fits, "{line}: {status} at {revision}, but read at {read_at}");
            assert!(headers.contains_key("roster-consistency"), "{line}: {status}");
        }
    }
    for id in ["readInstance", "readRing", "readLock", "readSession", "planShards", "simulateRing"]
    {
        assert!(
            statuses.contains(&(id, 404)) && statuses.contains(&(id, 200)),
            "{id}: {statuses:?}"
        );
    }
}

/// Requests that create one object of each kind, all named `7`, as in the paths from [`line`].
const NAMED_7: [(&str, &str); 12] = [
    ("PUT /v1/apps/7/instances/7", "{}"),
    ("PUT /v1/apps/7/documents/7", "{}"),
    ("PUT /v1/apps/7/ring", "{}"),
    (
        "PUT /v1/shard-sets/7",
        r#"{"workers":"7","apps":["7"],"scaling":{"shards_per_worker":1,"max":1}}"#,
    ),
    ("POST /v1/sessions", "{}"),
    ("POST /v1/sessions", "{}"),
    ("POST /v1/sessions", "{}"),
    ("POST /v1/sessions", "{}"),
    ("POST /v1/sessions", "{}"),
    // Session ids are consecutive. The instance above got session 1, and the five requests before
    // this one only use up 2 to 6, so that this session gets the id 7.
    ("POST /v1/sessions", "{}"),
    ("POST /v1/locks/7/acquire", r#"{"session":"7"}"#),
    ("POST /v1/elections/7/campaign", r#"{"session":"7"}"#),
];

/// Many libraries write null for fields without a value, and write all numbers with a decimal
/// point.
#[tokio::test(start_paused = true)]
async fn every_body_may_have_null_for_optional_fields_and_a_decimal_point_in_integers() {
    let server = Server::new();
    let document = Document::get();
    let mut fields = 0;
    for operation in document.operations() {
        let body = document.resolved(&operation.described["requestBody"]);
        for probe in probes(document, &body["content"]["application/json"]["schema"]) {
            let line = format!("{} {}", operation.method.to_uppercase(), named_7(operation.path));
            // A watch that is accepted never ends.
            let reply =
                timeout(Duration::from_secs(60), server.call(&line, &probe.to_string())).await;
            assert!(reply.is_ok() || operation.id() == "watchNames", "{line} {probe}: no response");
            // The body is incomplete, so the node may reject it, but never for a wrong type.
            let text = reply.map(|it| it.text()).unwrap_or_default();
            assert!(!text.contains("invalid type"), "{line} {probe}: {text}");
            fields += 1;
        }
    }
    assert!(fields > 50, "only {fields} fields were tried");
}

/// Returns JSON values that each test one field of `schema`: they set an optional field to null, or
/// an integer field to `1.0`.
fn probes(document: &Document, schema: &Value) -> Vec<Value> {
    let schema = document.resolved(schema);
    let among = |name: &str| schema[name].as_array().into_iter().flatten();
    let mut found: Vec<_> = among("oneOf").flat_map(|shape| probes(document, shape)).collect();
    if schema["type"] == "integer" || among("type").any(|word| word == "integer") {
        found.push(json!(1.0));
    }
    if let Some(items) = schema.get("items") {
        found.extend(probes(document, items).into_iter().map(|probe| json!([probe])));
    }
    let keys = schema.get("additionalProperties").map(|value| (String::from("key"), value));
    let fields = schema["properties"].as_object().into_iter().flatten();
    for (name, field) in fields.map(|(name, field)| (name.clone(), field)).chain(keys) {
        found.extend(probes(document, field).into_iter().map(|probe| json!({&name: probe})));
        // A value in a map of numbers is left out by leaving out its key.
        let is_in_map = name == "key"
            && matches!(document.resolved(field)["type"].as_str(), Some("number" | "integer"));
        if field.is_object() && !is_in_map && !among("required").any(|required| *required == *name)
        {
            let fits = validate(&document.0, field, &Value::Null);
            fits.unwrap_or_else(|why| panic!("{name} is optional, but not null: {why}"));
            found.push(json!({name: null}));
        }
    }
    found
}

fn names<'a>(operation: Operation<'a>) -> impl Iterator<Item = &'a str> {
    operation.parameters("query").map(|parameter| parameter["name"].as_str().expect("a name"))
}

fn tag<'a>(operation: &Operation<'a>) -> &'a str {
    operation.described["tags"][0].as_str().unwrap_or_default()
}

/// Fills in the path of an operation, with `7` for each parameter.
fn named_7(path: &str) -> String {
    ["{app}", "{id}", "{name}", "{set}", "{session}", "{file}", "{node}", "{state}"]
        .into_iter()
        .fold(path.replace("{vip}", "7"), |path, parameter| path.replace(parameter, "7"))
}

/// Builds a request line for `operation`, with the query parameter `name` and all required query
/// parameters.
fn line(operation: &Operation<'_>, name: &str) -> String {
    let path = named_7(operation.path);
    let value = |name: &str| match name {
        "consistency" => "stale",
        "wait" => "1ms",
        "state" => "up",
        "kind" => "instance",
        "order" => "asc",
        "scope" => "all",
        "restart" => "initial-state",
        "create_app" | "takeover" | "cascade" | "deleted" | "standbys" | "heartbeats"
        | "shrink" | "force" => "true",
        "filter" => "id",
        "cursor" => "",
        _ => "1",
    };
    let mut query = format!("{name}={}", value(name));
    if name == "index" && names(*operation).any(|known| known == "wait") {
        query += "&wait=1ms";
    }
    let required = operation.parameters("query").filter(|parameter| parameter["required"] == true);
    for other in required.filter_map(|parameter| parameter["name"].as_str()) {
        if other != name {
            query += &format!("&{other}={}", value(other));
        }
    }
    format!("{} {path}?{query}", operation.method.to_uppercase())
}

/// Request line, body schema and expected status of common requests. Later requests use the objects
/// that earlier ones create.
const BODIES_WITH_EXAMPLES: [(&str, &str, u16); 9] = [
    ("POST /v1/sessions", "SessionBody", 201),
    ("PUT /v1/apps/pay", "PolicyBody", 201),
    ("PUT /v1/apps/pay/instances/10.0.0.1:8719", "InstanceBody", 201),
    ("PUT /v1/apps/pay/instances/10.0.0.1:8719/heartbeat", "InstanceBody", 200),
    ("POST /v1/instances:batch", "BatchBody", 200),
    ("POST /v1/locks/nightly/acquire", "AcquireBody", 200),
    ("PUT /v1/apps/fetchers", "PolicyBody", 201),
    ("PUT /v1/shard-sets/poll", "ShardSetBody", 201),
    ("PUT /v1/apps/pay/ring", "RingBody", 201),
];

fn example<'a>(document: &'a Document, shape: &str) -> &'a Value {
    let example = &document.0["components"]["schemas"][shape]["examples"][0];
    assert!(!example.is_null(), "{shape} has no example");
    example
}

#[test]
fn examples_match_their_schemas() {
    let document = Document::get();
    let shapes = document.0["components"]["schemas"].as_object().expect("schemas");
    for (name, schema) in shapes {
        for example in schema["examples"].as_array().into_iter().flatten() {
            let fits = validate(&document.0, schema, example);
            fits.unwrap_or_else(|why| panic!("the example of {name}: {why}"));
        }
    }
    for response in ["Problem", "RegisteredView", "RenewedView"] {
        example(document, response);
    }
}

#[tokio::test(start_paused = true)]
async fn example_requests_are_accepted() {
    let server = Server::new();
    let document = Document::get();
    for (line, shape, status) in BODIES_WITH_EXAMPLES {
        let reply = server.call(line, &example(document, shape).to_string()).await;
        assert_eq!(reply.status.as_u16(), status, "{line}: {}", reply.text());
    }
}

/// The table of error codes in `docs/reference/http-api.md` equals the list in the OpenAPI document.
#[test]
fn the_docs_and_the_openapi_document_list_the_same_error_codes() {
    let document = Document::get();
    let errors = HTTP_API.split("## Errors").nth(1).expect("a chapter");
    let table =
        errors.lines().filter(|line| line.starts_with("| ") && line[2..5].parse::<u16>().is_ok());
    let documented: BTreeSet<_> = table
        .flat_map(|line| line.split('`').skip(1).step_by(2))
        .filter(|word| {
            let plain =
                ["malformed", "compacted", "overloaded", "timeout", "unauthenticated", "forbidden"];
            word.contains('-') || plain.contains(word)
        })
        .filter(|word| !["Retry-After"].contains(word) && !word.contains('_'))
        .collect();
    let of_document = &document.0["components"]["schemas"]["Code"]["anyOf"][0]["enum"];
    let words = of_document.as_array().expect("words").iter();
    let known: BTreeSet<_> = words.filter_map(Value::as_str).chain(["invalid-<field>"]).collect();
    assert_eq!(documented, known);
}

/// `docs/reference/http-api.md` contains every path, complete or shortened with an ellipsis.
#[test]
fn the_docs_cover_every_path() {
    let document = Document::get();
    let paths: BTreeSet<_> = document.operations().map(|operation| operation.path).collect();
    let missing: Vec<_> = paths.iter().filter(|path| !is_documented(path)).collect();
    assert!(missing.is_empty(), "docs/reference/http-api.md is missing {missing:?}");
}

fn is_documented(path: &str) -> bool {
    let ends = path.match_indices('/').skip(1).map(|(at, _)| format!("…{}", &path[at..]));
    let whole = [format!("{path}`"), format!("{path} "), format!("{path}?"), format!("{path}\n")];
    whole.into_iter().chain(ends).any(|text| HTTP_API.contains(&text))
}

/// Every operation named in `docs/reference/http-api.md` exists.
#[test]
fn the_docs_name_no_unknown_operation() {
    let document = Document::get();
    let known: BTreeSet<_> =
        document.operations().map(|o| format!("{} {}", o.method.to_uppercase(), o.path)).collect();
    for method in ["GET", "PUT", "POST", "PATCH", "DELETE"] {
        for (at, found) in HTTP_API.match_indices(&format!("{method} /")) {
            let ends = |c: char| c.is_whitespace() || "`?,;".contains(c);
            let path = HTTP_API[at + found.len() - 1..].split(ends).next().unwrap_or_default();
            let operation = format!("{method} {path}");
            let generic = operation.replace("{s}", "{session}");
            assert!(
                known.contains(&generic),
                "docs/reference/http-api.md names the unknown operation {operation}"
            );
        }
    }
}
