//! `POST /v1/instances:batch`: many registrations and deregistrations, each with its own result.

use std::fmt;

use roster_registry::catalog::Catalog;
use roster_registry::command::{BatchItem, Condition, Deregister, Reply};
use roster_registry::limits::BATCH_ITEMS_MAX;
use roster_registry::names::{AppName, Incarnation, InstanceId, InstanceKey, Revision};
use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;
use smol_str::SmolStr;
use utoipa::ToSchema;

use super::entries::Entries;
use super::instance::{ChangedView, InstanceBody, RegisterHow, RegisteredView};
use super::scalar::{Integer, Millis, Object};
use crate::error::{ApiError, Invalid};
use crate::http::access::SessionIds;
use crate::http::extract::{Content, item_from_json};
use crate::openapi::schemas::{
    Address, Name, Payload, Port, SessionText, ShortText, Weight, WriteOutcome,
};

/// Up to 5,000 registrations and deregistrations. An invalid item does not affect the others.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({"items": [
    {"op": "register", "app": "pay", "id": "10.0.0.1:8719", "ip": "10.0.0.1", "port": 8719, "ttl": "30s"},
    {"op": "deregister", "app": "pay", "id": "10.0.0.2:8719"},
]})))]
pub(crate) struct BatchBody<'a> {
    #[schema(value_type = Vec<ItemBody>)]
    // Items are parsed one by one, so that an invalid one does not affect the others.
    #[serde(borrow)]
    items: Items<&'a RawValue>,
}

/// Same as [`BatchBody`], for the common case that all items are valid: parsed in one pass.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ValidBatchBody<'a> {
    #[serde(borrow)]
    items: Items<Object<ItemBody<'a>>>,
}

/// The first [`BATCH_ITEMS_MAX`] items of a list, and the number of the others.
#[derive(Debug)]
struct Items<T>(Vec<T>, usize);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Items<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(Self(Vec::new(), 0))
    }
}

impl<'de, T: Deserialize<'de>> Visitor<'de> for Items<T> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a sequence")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut list: A) -> Result<Self, A::Error> {
        while let Some(item) = list.next_element()? {
            match self.0.len() {
                BATCH_ITEMS_MAX => self.1 += 1,
                _ => self.0.push(item),
            }
        }
        Ok(self)
    }
}

impl<T> Items<T> {
    fn all(self) -> Result<impl Iterator<Item = T>, ApiError> {
        let count = self.0.len() + self.1;
        if count > BATCH_ITEMS_MAX {
            let detail = format!("{count} items are over the limit of {BATCH_ITEMS_MAX}");
            return Err(ApiError::too_large(detail));
        }
        Ok(self.0.into_iter())
    }
}

/// Parses the items of a batch, in order. Each invalid one becomes an error.
pub(crate) fn items(
    content: &Content,
    session_ids: SessionIds,
) -> Result<Vec<Result<BatchItem, ItemFailed>>, ApiError> {
    if let Some(Object(ValidBatchBody { items })) = content.json_if_valid() {
        let read = |Object(body)| into_item(body, session_ids).map_err(|why| (&why).into());
        return Ok(items.all()?.map(read).collect());
    }
    let body: BatchBody<'_> = content.json()?;
    Ok(body.items.all()?.map(|raw| item(raw, session_ids)).collect())
}

#[derive(Clone, Copy, Debug, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum Op {
    Register,
    Deregister,
}

/// An item of a batch: the operation, the instance, and for registrations its record.
//
// Repeats the fields of `InstanceBody`, since serde cannot reject unknown fields of a flattened
// struct.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ItemBody<'a> {
    op: Op,
    #[schema(value_type = Name)]
    app: AppName,
    #[schema(value_type = Name)]
    id: InstanceId,
    #[schema(value_type = Option<u64>)]
    incarnation: Option<Integer<u64>>,
    takeover: Option<bool>,
    create_app: Option<bool>,
    #[schema(value_type = Option<Address>)]
    ip: Option<SmolStr>,
    #[schema(value_type = Option<Port>)]
    port: Option<Integer<u16>>,
    #[schema(value_type = Option<ShortText>)]
    hostname: Option<SmolStr>,
    #[schema(value_type = Option<ShortText>)]
    version: Option<SmolStr>,
    #[schema(value_type = Option<ShortText>)]
    zone: Option<SmolStr>,
    #[schema(value_type = Option<Weight>)]
    weight: Option<Integer<u64>>,
    /// A key whose value is null counts as absent.
    #[serde(borrow)]
    #[schema(value_type = Option<BTreeMap<String, Option<String>>>)]
    metadata: Option<Entries<'a>>,
    #[schema(value_type = Option<Payload>)]
    payload: Option<String>,
    ttl: Option<Millis>,
    #[schema(value_type = Option<SessionText>)]
    session: Option<SmolStr>,
}

fn item(raw: &RawValue, session_ids: SessionIds) -> Result<BatchItem, ItemFailed> {
    let body: ItemBody<'_> = item_from_json(raw.get()).map_err(|(code, detail)| ItemFailed {
        code,
        detail,
        outcome: "none",
    })?;
    into_item(body, session_ids).map_err(|why| (&why).into())
}

fn into_item(body: ItemBody<'_>, session_ids: SessionIds) -> Result<BatchItem, ApiError> {
    let key = InstanceKey::new(body.app, body.id);
    let condition = Condition::Any;
    match body.op {
        Op::Deregister => {
            let incarnation = body.incarnation.map(|Integer(number)| Incarnation(number));
            Ok(BatchItem::Deregister(Deregister {
                key,
                incarnation,
                by_operator: false,
                reason: SmolStr::default(),
                condition,
            }))
        }
        Op::Register if body.incarnation.is_some() => {
            let why = "is assigned by the registration; leave it out";
            Err(Invalid::new("incarnation", why).into())
        }
        Op::Register => {
            let create_app = body.create_app.unwrap_or(true);
            let takeover = body.takeover.unwrap_or(false);
            let how = RegisterHow { create_app, takeover, condition };
            let record = InstanceBody {
                ip: body.ip,
                port: body.port,
                hostname: body.hostname,
                version: body.version,
                zone: body.zone,
                weight: body.weight,
                metadata: body.metadata,
                payload: body.payload,
                ttl: body.ttl,
                session: body.session,
            };
            record.into_register(key, how, session_ids).map(BatchItem::Register)
        }
    }
}

/// The results of a batch, in the order of its items.
#[derive(Serialize, ToSchema)]
pub(crate) struct BatchView<'a> {
    pub results: Vec<ItemView<'a>>,
    pub revision: u64,
}

#[derive(Serialize, ToSchema)]
#[serde(untagged)]
pub(crate) enum ItemView<'a> {
    Registered(RegisteredView<'a>),
    Deregistered(ChangedView<'a>),
    Failed(ItemFailed),
}

/// The error of an item that had no effect, or whose outcome is unknown.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub(crate) struct ItemFailed {
    pub code: String,
    pub detail: String,
    #[schema(value_type = WriteOutcome)]
    pub outcome: &'static str,
}

impl ItemFailed {
    /// Sets the outcome to `none` (no effect), for an item that was never proposed. A large batch
    /// takes several log entries. If one fails, the later entries are not proposed, and their items
    /// get a copy of its error.
    pub fn never_sent(mut self) -> Self {
        self.outcome = "none";
        self
    }

    /// The error for an item without a result from the leader, which would be a bug.
    pub fn missing() -> Self {
        let detail = "the leader returned no result for this item".to_owned();
        Self { code: "timeout".to_owned(), detail, outcome: "unknown" }
    }
}

impl From<&ApiError> for ItemFailed {
    fn from(error: &ApiError) -> Self {
        Self {
            code: error.code().to_owned(),
            detail: error.detail().to_owned(),
            outcome: error.outcome(),
        }
    }
}

impl<'a> ItemView<'a> {
    /// Builds one item of the batch's response from the state machine's result for that item.
    pub fn new(
        key: &'a InstanceKey,
        revision: Revision,
        result: Result<Reply, ApiError>,
        session_ids: SessionIds,
        catalog: &Catalog,
    ) -> Self {
        match result {
            Ok(Reply::Registered(registered)) => Self::Registered(RegisteredView::new(
                key,
                registered,
                revision,
                session_ids,
                catalog,
            )),
            Ok(Reply::Deregistered { incarnation }) => {
                Self::Deregistered(ChangedView::new(key, incarnation, revision))
            }
            Ok(other) => Self::Failed((&ApiError::unexpected(&other)).into()),
            Err(refused) => Self::Failed((&refused).into()),
        }
    }
}
