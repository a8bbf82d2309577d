//! Validation of the prefixes and values of keys.

use bytes::Bytes;
use roster_registry::kv::{KeyRange, Value};
use roster_registry::limits::VALUE_BYTES_MAX;
use roster_registry::names::{InvalidName, KeyName};

use crate::error::{ApiError, Invalid};

/// Parses a prefix of keys, which may be empty. `field` names it in the error.
pub fn key_prefix(field: &'static str, prefix: &str) -> Result<KeyRange, Invalid> {
    match KeyName::check(prefix) {
        Ok(()) | Err(InvalidName::Empty | InvalidName::Dots) => Ok(KeyRange::Prefix(prefix.into())),
        Err(why) => Err(Invalid::name(field)(why)),
    }
}

/// Checks the size of a key's value.
pub fn key_value(bytes: Bytes) -> Result<Value, ApiError> {
    if bytes.len() > VALUE_BYTES_MAX {
        // OpenTofu looks for the words "too large", and then splits its state.
        return Err(ApiError::too_large(format!(
            "the value is too large: it has {} bytes, and the limit is {VALUE_BYTES_MAX}",
            bytes.len()
        )));
    }
    Ok(Value(bytes))
}
