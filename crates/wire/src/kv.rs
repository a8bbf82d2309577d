//! The key-value store.

use roster_types::names::{Revision, SessionId};
use serde::{Deserialize, Serialize};

use crate::scalar::{Base64, Moment, Text};

#[cfg(feature = "openapi")]
use crate::schemas::SessionText;

/// A key with its value.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KeyValueView {
    pub key: String,
    /// In base64. Absent in a list with `values=false`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub value: Option<Base64>,
    /// The size of the value in bytes.
    pub size: usize,
    /// The number that the writer stored with the value, from 0 to 2^64 - 1.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub flags: Text<u64>,
    /// The number of the session that holds the key, without its secret.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<SessionText>))]
    pub session: Option<Text<SessionId>>,
    /// The revision at which that session acquired the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub fencing_token: Option<Revision>,
    /// The token that last wrote the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    pub changed_at: Moment,
    /// The revision at which the key was created.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub created: Revision,
    /// The revision of the last change.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

/// The response to writing or deleting a key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KeyChanged {
    pub key: String,
    /// The revision at which the key's holder acquired it, if it is held now.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub fencing_token: Option<Revision>,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

/// The response to deleting all keys with a prefix.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KeysDeleted {
    /// The number of keys that were deleted.
    pub deleted: u64,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}
