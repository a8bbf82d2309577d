//! Adds the parts that all operations have in common to the OpenAPI document.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};
use utoipa::openapi::OpenApi;

use super::rejections::codes_of;
use crate::error::Code;

/// The HTTP methods of operations in the OpenAPI document. A route that accepts several methods has
/// one operation for each.
const METHODS: [&str; 5] = ["get", "put", "post", "patch", "delete"];

/// Completes the OpenAPI document: adds common headers and error responses, and moves shared
/// parameters to its `components`.
pub(super) fn finished(description: OpenApi) -> Value {
    let mut document = serde_json::to_value(description).expect("a description is JSON");
    plain_paths(&mut document);
    distinct_operation_ids(&mut document);
    alternatives(&mut document);
    rejections(&mut document);
    headers(&mut document);
    limits_of_http(&mut document);
    share_parameters(&mut document);
    document
}

/// Replaces the router's wildcard syntax `{*file}` with OpenAPI's `{file}` in all paths.
fn plain_paths(document: &mut Value) {
    let Some(paths) = object(document, "paths") else { return };
    let named: Map<String, Value> =
        paths.iter().map(|(path, item)| (path.replace("{*", "{"), item.clone())).collect();
    *paths = named;
}

/// Replaces `oneOf` with `anyOf`, since a value of an untagged enum may match several variants. A
/// nullable type keeps its `oneOf`.
fn alternatives(value: &mut Value) {
    match value {
        Value::Object(members) => {
            let null = json!({"type": "null"});
            let of_shapes =
                |one_of: &Value| one_of.as_array().is_some_and(|of| !of.contains(&null));
            if members.get("oneOf").is_some_and(of_shapes)
                && let Some(shapes) = members.remove("oneOf")
            {
                members.insert("anyOf".to_owned(), shapes);
            }
            // utoipa labels `u64` as `int64`, which is too small for its range. Unsigned types are
            // recognizable by their `minimum`.
            if members.get("format") == Some(&json!("int64")) && members.contains_key("minimum") {
                members.insert("format".to_owned(), "uint64".into());
            }
            members.values_mut().for_each(alternatives);
        }
        Value::Array(items) => items.iter_mut().for_each(alternatives),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

fn distinct_operation_ids(document: &mut Value) {
    let mut seen = BTreeSet::new();
    each_operation(document, |method, operation| {
        let Some(id) = operation.get("operationId").and_then(Value::as_str) else { return };
        let id =
            if seen.contains(id) { format!("{id}By{}", capital(method)) } else { id.to_owned() };
        operation["operationId"] = id.clone().into();
        seen.insert(id);
    });
}

fn capital(word: &str) -> String {
    let (first, rest) = word.split_at(1);
    first.to_uppercase() + rest
}

/// Adds a definition to `components.responses` for each error response that an operation refers to.
/// Each definition is derived from the name in the `$ref`. That name consists of the response's
/// error codes, joined by dots, as in `no-leader.not-ready`.
fn rejections(document: &mut Value) {
    let mut named = BTreeMap::new();
    each_response(document, |_, response| {
        let name =
            response.get("$ref").and_then(Value::as_str).and_then(|to| to.rsplit('/').next());
        if let Some(name) = name {
            named.insert(name.to_owned(), rejection(name));
        }
    });
    let responses: Map<_, _> = named.into_iter().collect();
    document["components"]["responses"] = responses.into();
    document["components"]["schemas"]["Code"] = all_codes();
}

/// Builds the OpenAPI definition of an error response. `name` consists of the response's error
/// codes, joined by dots.
fn rejection(name: &str) -> Value {
    let codes: Vec<_> = codes_of(name).collect();
    let meanings: Vec<_> =
        codes.iter().map(|code| format!("`{}`: {}", code.as_str(), code.meaning())).collect();
    let status = codes.first().map_or(0, |code| code.status().as_u16());
    let one = json!({
        "type": "object",
        "properties": {"status": {"const": status}, "code": code_schema(&codes)},
    });
    let schema = json!({"allOf": [{"$ref": "#/components/schemas/Problem"}, one]});
    json!({
        "description": meanings.join(" "),
        "content": {"application/problem+json": {"schema": schema}},
    })
}

/// Returns the schema for an error's `code` field. The schema is an enum of the given `codes`. If
/// they include `invalid-<field>`, that code is matched by a pattern instead.
fn code_schema(codes: &[Code]) -> Value {
    let words: Vec<_> =
        codes.iter().filter(|code| !matches!(code, Code::Invalid(_))).map(Code::as_str).collect();
    let any = json!({"type": "string", "pattern": "^invalid-."});
    match (words.len() < codes.len(), words.is_empty()) {
        (false, _) => json!({"type": "string", "enum": words}),
        (true, true) => any,
        (true, false) => json!({"anyOf": [{"type": "string", "enum": words}, any]}),
    }
}

fn all_codes() -> Value {
    let describe = |code: &Code| {
        format!("- `{}` ({}): {}", code.as_str(), code.status().as_u16(), code.meaning())
    };
    let lines: Vec<_> = Code::ALL.iter().map(describe).collect();
    let mut schema = code_schema(Code::ALL);
    schema["description"] =
        format!("The machine-readable code of an error.\n\n{}", lines.join("\n")).into();
    schema
}

/// Documents the headers that every response has, and `Roster-Consistency` on successful reads.
fn headers(document: &mut Value) {
    document["components"]["headers"] = json!({
        "Roster-Revision": header("The revision of this response. It never decreases between consecutive requests of a client.", json!({"$ref": "#/components/schemas/Number"})),
        "Roster-Node": header("The node that served the request.", json!({"$ref": "#/components/schemas/Number"})),
        "Roster-Term": header("The Raft term in which the node served the request.", json!({"$ref": "#/components/schemas/Number"})),
        "Request-Id": header("The request's id: the client's own if it is printable and at most 128 bytes long, else a generated one.", json!({"type": "string"})),
        "Roster-Consistency": header("The consistency of the read.", json!({"type": "string", "enum": ["linearizable", "stale"]})),
        "Retry-After": header("The number of seconds to wait before retrying. The value varies so that clients do not all retry at the same time.", json!({"type": "integer", "minimum": 1})),
    });
    let mut reads = Vec::new();
    each_operation(document, |_, operation| {
        let parameters = operation.get("parameters").and_then(Value::as_array);
        let mut parameters = parameters.into_iter().flatten();
        if parameters.any(|parameter| parameter["name"] == "consistency") {
            reads.push(operation["operationId"].clone());
        }
    });
    each_operation(document, |_, operation| {
        let read = reads.contains(&operation["operationId"]);
        for (status, response) in members(operation, "responses") {
            if response.get("$ref").is_none() {
                add_headers(response, status, read && status.starts_with('2'));
            }
        }
    });
    for (name, response) in members(&mut document["components"], "responses") {
        let code = codes_of(name).next().expect("problems are named by their codes");
        add_headers(response, code.status().as_str(), false);
    }
}

fn header(description: &str, schema: Value) -> Value {
    json!({"description": description, "schema": schema})
}

fn add_headers(response: &mut Value, status: &str, read: bool) {
    let mut names = vec!["Roster-Revision", "Roster-Node", "Roster-Term", "Request-Id"];
    if read {
        names.push("Roster-Consistency");
    }
    if ["429", "503"].contains(&status) {
        names.push("Retry-After");
    }
    for name in names {
        response["headers"][name] = json!({"$ref": format!("#/components/headers/{name}")});
    }
}

/// Adds the errors that the HTTP library returns before Roster sees the request. These responses
/// have neither a body nor Roster's headers.
fn limits_of_http(document: &mut Value) {
    let limits = [
        (
            "414",
            "uri-too-long",
            "The request line is too long: path and query may have at most 65,534 bytes.",
        ),
        ("431", "headers-too-large", "There are too many headers, or they are too long."),
    ];
    for (status, name, description) in limits {
        document["components"]["responses"][name] = json!({"description": description});
        let response = json!({"$ref": format!("#/components/responses/{name}")});
        each_operation(document, |_, operation| operation["responses"][status] = response.clone());
    }
}

/// Moves parameters that several operations share to the `components` section of the OpenAPI
/// document.
fn share_parameters(document: &mut Value) {
    let mut seen: BTreeMap<String, usize> = BTreeMap::new();
    each_parameter(document, |parameter| *seen.entry(parameter.to_string()).or_default() += 1);
    let mut shared: Map<String, Value> = Map::new();
    each_parameter(document, |parameter| {
        if seen.get(&parameter.to_string()).is_none_or(|times| *times < 2) {
            return;
        }
        let name = (1..)
            .map(|n| name_of(parameter, n))
            .find(|name| shared.get(name).is_none_or(|known| known == parameter));
        let name = name.expect("the range is unbounded");
        let reference = json!({"$ref": format!("#/components/parameters/{name}")});
        shared.insert(name, std::mem::replace(parameter, reference));
    });
    document["components"]["parameters"] = shared.into();
}

/// Returns the component name for a shared parameter, such as `query.app`. If several different
/// parameters have the same location and name, the number `n` is appended to tell them apart, as in
/// `query.app.2`.
fn name_of(parameter: &Value, n: usize) -> String {
    let part =
        |member: &str| parameter[member].as_str().expect("a parameter has a place and a name");
    let name = format!("{}.{}", part("in"), part("name"));
    if n == 1 { name } else { format!("{name}.{n}") }
}

fn each_parameter(document: &mut Value, mut visit: impl FnMut(&mut Value)) {
    each_operation(document, |_, operation| {
        let parameters = operation.get_mut("parameters").and_then(Value::as_array_mut);
        parameters.into_iter().flatten().for_each(&mut visit);
    });
}

fn each_response(document: &mut Value, mut visit: impl FnMut(&str, &mut Value)) {
    each_operation(document, |_, operation| {
        for (status, response) in members(operation, "responses") {
            visit(status, response);
        }
    });
}

fn each_operation(document: &mut Value, mut visit: impl FnMut(&str, &mut Value)) {
    for (_, item) in members(document, "paths") {
        for method in METHODS {
            if let Some(operation) = item.get_mut(method) {
                visit(method, operation);
            }
        }
    }
}

fn members<'a>(
    value: &'a mut Value,
    name: &str,
) -> impl Iterator<Item = (&'a String, &'a mut Value)> {
    object(value, name).into_iter().flatten()
}

fn object<'a>(value: &'a mut Value, name: &str) -> Option<&'a mut Map<String, Value>> {
    value.get_mut(name)?.as_object_mut()
}
