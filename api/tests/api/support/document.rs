//! Checks responses against the OpenAPI document.

use std::sync::OnceLock;

use http::{HeaderMap, StatusCode};
use serde_json::Value;

use super::schema::validate;

/// The OpenAPI document of this build.
pub struct Document(pub Value);

/// An operation: one method of one path.
#[derive(Clone, Copy)]
pub struct Operation<'a> {
    pub method: &'a str,
    pub path: &'a str,
    pub described: &'a Value,
    document: &'a Document,
}

impl Document {
    pub fn get() -> &'static Self {
        static DOCUMENT: OnceLock<Document> = OnceLock::new();
        DOCUMENT.get_or_init(|| Document(roster_compat::openapi_document()))
    }

    pub fn operations(&self) -> impl Iterator<Item = Operation<'_>> {
        let paths = self.0["paths"].as_object().expect("paths").iter();
        paths.flat_map(move |(path, item)| {
            let methods = item.as_object().expect("methods").iter();
            methods.map(move |(method, described)| Operation {
                method,
                path,
                described,
                document: self,
            })
        })
    }

    /// Follows `$ref` if there is one.
    pub fn resolved<'a>(&'a self, value: &'a Value) -> &'a Value {
        match value["$ref"].as_str() {
            Some(to) => self.0.pointer(to.trim_start_matches('#')).expect("it is there"),
            None => value,
        }
    }

    fn operation(&self, method: &str, path: &str) -> Option<Operation<'_>> {
        let method = if method == "HEAD" { "get".to_owned() } else { method.to_lowercase() };
        let of_path = |o: &Operation<'_>| o.method == method && fits(o.path, path);
        // If several path templates match, the one with the fewest parameters wins.
        self.operations().filter(of_path).min_by_key(|o| o.path.matches('{').count())
    }

    /// Panics if the OpenAPI document does not describe this response.
    pub fn describes(
        &self,
        (method, path): (&str, &str),
        status: StatusCode,
        headers: &HeaderMap,
        body: &[u8],
    ) {
        let path = path.split('?').next().unwrap_or_default();
        // Sentinel's clients may put a path prefix before `/registry/machine`.
        let heartbeat = "/registry/machine";
        let has_context = path.ends_with(heartbeat) && !path.starts_with("/v1/");
        let path = if has_context { heartbeat } else { path };
        // Eureka's clients may add a version and a slash.
        let of_eureka = path.strip_prefix("/eureka/v2/").map(|rest| format!("/eureka/{rest}"));
        let path = of_eureka.as_deref().map_or(path, |path| path.trim_end_matches('/'));
        let Some(operation) = self.operation(method, path) else {
            let undescribed = [StatusCode::NOT_FOUND, StatusCode::METHOD_NOT_ALLOWED];
            let takes_any = path.starts_with("/registry/") || path.ends_with("/remove.json");
            assert!(undescribed.contains(&status) || takes_any, "{method} {path}: {status}");
            return;
        };
        let response = operation.response(status.as_u16());
        for (name, _) in response["headers"].as_object().into_iter().flatten() {
            let later = ["Roster-Consistency", "ETag", "Retry-After"].contains(&name.as_str());
            assert!(later || headers.contains_key(name), "{method} {path}: no {name}");
        }
        let content_type =
            headers.get("content-type").map_or("", |v| v.to_str().expect("a string"));
        let media_type = content_type.split(';').next().unwrap_or_default();
        if body.is_empty() && response["content"].is_null() {
            return;
        }
        let content = &response["content"][media_type];
        assert!(!content.is_null(), "{method} {path}: {status} is not described as {media_type}");
        if media_type == "application/problem+json" && method != "HEAD" {
            let problem: Value = serde_json::from_slice(body).expect("a problem");
            let code = problem["code"].as_str().expect("a code");
            let described = content["schema"].to_string();
            let known = described.contains(&format!("\"{code}\""))
                || (code.starts_with("invalid-") && described.contains("^invalid-."))
                || content["schema"]["$ref"].is_string();
            assert!(known, "{method} {path}: {status} {code} is not described");
        }
        if media_type != "application/x-ndjson" && media_type.ends_with("json") && method != "HEAD"
        {
            let value: Value = serde_json::from_slice(body).expect("JSON");
            let fits = validate(&self.0, &content["schema"], &value);
            fits.unwrap_or_else(|why| {
                panic!("{method} {path}: {status} does not match its description: {why}")
            });
        }
    }
}

impl<'a> Operation<'a> {
    fn response(&self, status: u16) -> &'a Value {
        let responses = &self.described["responses"];
        let response = &responses[status.to_string()];
        let method = self.method;
        let path = self.path;
        assert!(!response.is_null(), "{method} {path}: {status} is not described");
        self.document.resolved(response)
    }

    pub fn id(&self) -> &'a str {
        self.described["operationId"].as_str().expect("an id")
    }

    pub fn statuses(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        let responses = self.described["responses"].as_object().expect("responses");
        responses.keys().map(String::as_str)
    }

    pub fn parameters(&self, location: &'a str) -> impl Iterator<Item = &'a Value> + use<'a> {
        let document = self.document;
        let parameters = self.described["parameters"].as_array().into_iter().flatten();
        let resolved = parameters.map(|parameter| document.resolved(parameter));
        resolved.filter(move |parameter| parameter["in"] == location)
    }
}

/// Returns true if a path matches a template.
fn fits(template: &str, path: &str) -> bool {
    if let Some(dir) = template.strip_suffix("{file}").or(template.strip_suffix("{key}")) {
        return path.len() > dir.len() && path.starts_with(dir);
    }
    let template = template.split('/');
    let path = path.split('/');
    template.clone().count() == path.clone().count()
        && template.zip(path).all(|(part, segment)| {
            if part.starts_with('{') { !segment.is_empty() } else { part == segment }
        })
}
