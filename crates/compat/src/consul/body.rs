//! Request bodies in Consul's JSON, whose field names are matched in any letter case.

use roster_api::error::ApiError;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Parses a body into a type whose field names are in lower case. A null counts as absent.
pub(super) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    let json = serde_json::from_slice(body)
        .map_err(|why| ApiError::malformed(format!("the body is not valid JSON: {why}")))?;
    serde_json::from_value(normalized(json))
        .map_err(|why| ApiError::malformed(format!("the body is not valid: {why}")))
}

fn normalized(json: Value) -> Value {
    match json {
        Value::Object(fields) => {
            let given = fields.into_iter().filter(|(_, value)| !value.is_null());
            given.map(|(name, value)| (name.to_lowercase(), normalized(value))).collect()
        }
        Value::Array(items) => items.into_iter().map(normalized).collect(),
        other => other,
    }
}
