//! `POST /v1/instances:batch`: many registrations and deregistrations, each with its own result.

use roster_types::names::{AppName, InstanceId, Revision};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::check::CheckBody;
use crate::error::{Code, Outcome};
use crate::instance::{ChangedView, HealthBody, RegisteredView};
use crate::metadata::Metadata;
use crate::scalar::{Integer, Millis};

#[cfg(feature = "openapi")]
use crate::schemas::{Address, Name, Payload, Port, SessionText, ShortText, Tags, Weight};

/// Up to 5,000 registrations and deregistrations. An invalid item does not affect the others.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", schema(examples(json!({"items": [
    {"op": "register", "app": "pay", "id": "10.0.0.1:8719", "ip": "10.0.0.1", "port": 8719, "ttl": "30s"},
    {"op": "deregister", "app": "pay", "id": "10.0.0.2:8719"},
]}))))]
#[cfg_attr(feature = "openapi", schema(bound = ""))]
pub struct BatchBody<I = Vec<ItemBody>> {
    // A node parses the items one by one, so that an invalid one does not affect the others.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<ItemBody>))]
    pub items: I,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum Op {
    Register,
    Deregister,
}

/// One operation in a batch, and the instance that it applies to. A registration also includes the
/// instance's data.
//
// Duplicates the fields of `InstanceBody`, since serde cannot reject unknown fields of a flattened
// struct.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ItemBody {
    pub op: Op,
    #[cfg_attr(feature = "openapi", schema(value_type = Name))]
    pub app: AppName,
    #[cfg_attr(feature = "openapi", schema(value_type = Name))]
    pub id: InstanceId,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub incarnation: Option<Integer<u64>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub takeover: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub create_app: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Address>))]
    pub ip: Option<SmolStr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Port>))]
    pub port: Option<Integer<u16>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<ShortText>))]
    pub hostname: Option<SmolStr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<ShortText>))]
    pub version: Option<SmolStr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<ShortText>))]
    pub zone: Option<SmolStr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Weight>))]
    pub weight: Option<Integer<u64>>,
    /// The instance's metadata. Keys with a null value are ignored.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<BTreeMap<String, Option<String>>>))]
    pub metadata: Option<Metadata>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Tags>))]
    pub tags: Option<Vec<SmolStr>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Payload>))]
    pub payload: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Millis>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<SessionText>))]
    pub session: Option<SmolStr>,
    /// The instance's initial health. Defaults to healthy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthBody>,
    /// The results of the instance's named checks, at most 64.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(max_items = 64))]
    pub checks: Option<Vec<CheckBody>>,
    /// If true, the instance needs no heartbeats and stays registered until it is deregistered.
    /// Cannot be combined with `ttl` or `session`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub persistent: Option<bool>,
}

impl ItemBody {
    /// Creates an item with all optional fields unset.
    pub fn new(op: Op, app: AppName, id: InstanceId) -> Self {
        Self {
            op,
            app,
            id,
            incarnation: None,
            takeover: None,
            create_app: None,
            ip: None,
            port: None,
            hostname: None,
            version: None,
            zone: None,
            weight: None,
            metadata: None,
            tags: None,
            payload: None,
            ttl: None,
            session: None,
            health: None,
            checks: None,
            persistent: None,
        }
    }
}

/// The results of a batch, in the order of its items.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BatchView {
    pub results: Vec<ItemView>,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(untagged)]
pub enum ItemView {
    Registered(RegisteredView),
    Deregistered(ChangedView),
    Failed(ItemFailed),
}

/// The error for a failed batch item. The item either had no effect, or its outcome is unknown.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ItemFailed {
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub code: Code,
    pub detail: String,
    pub outcome: Outcome,
}

impl ItemFailed {
    /// Sets the outcome to `none`, which tells the client that the item had no effect. Use this for
    /// an item that was never proposed to Raft.
    ///
    /// A large batch is split into several log entries. If proposing one entry fails, the later
    /// entries are not proposed, and their items get a copy of the failed entry's error.
    pub fn never_sent(self) -> Self {
        Self { outcome: Outcome::Nothing, ..self }
    }

    /// Creates the error for an item for which the leader returned no result, which indicates a
    /// bug.
    pub fn missing() -> Self {
        let detail = "the leader returned no result for this item".to_owned();
        Self { code: Code::Timeout, detail, outcome: Outcome::Unknown }
    }
}
