//! Validates values against the JSON schemas of the OpenAPI document.

use std::collections::HashMap;
use std::sync::LazyLock;

use boon::{Compiler, SchemaIndex, Schemas};
use parking_lot::Mutex;
use serde_json::Value;

const DOCUMENT: &str = "http://roster.test/openapi.json";

/// The schemas compiled so far, and a map from each schema's JSON string to its index.
static COMPILED: LazyLock<Mutex<(Schemas, HashMap<String, SchemaIndex>)>> =
    LazyLock::new(Mutex::default);

/// Validates a value against a schema of `document`. The error says what does not match, and where.
pub fn validate(document: &Value, schema: &Value, value: &Value) -> Result<(), String> {
    let (schemas, indexes) = &mut *COMPILED.lock();
    let index = *indexes.entry(schema.to_string()).or_insert_with_key(|text| {
        let url = format!("{DOCUMENT}.{}", schemas.size());
        let text = text.replace(r##""$ref":"#"##, &format!(r#""$ref":"{DOCUMENT}#"#));
        let mut compiler = Compiler::new();
        compiler.add_resource(DOCUMENT, document.clone()).expect("a URL");
        compiler.add_resource(&url, text.parse().expect("JSON")).expect("a URL");
        compiler.compile(&url, schemas).unwrap_or_else(|why| panic!("{schema}: {why:#}"))
    });
    schemas.validate(value, index).map_err(|why| format!("{why:#}"))
}
