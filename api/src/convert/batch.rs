//! `POST /v1/instances:batch`: many registrations and deregistrations, each with its own result.

use std::fmt;

use roster_registry::catalog::Catalog;
use roster_registry::command::{BatchItem, Condition, Deregister, ItemReply};
use roster_registry::limits::BATCH_ITEMS_MAX;
use roster_registry::names::{Incarnation, InstanceKey, Revision};
use roster_wire::batch::{BatchBody, ItemBody, ItemFailed, ItemView, Op};
use roster_wire::instance::{ChangedView, InstanceBody};
use roster_wire::scalar::Integer;
use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;
use smol_str::SmolStr;

use super::instance::{RegisterHow, register, registered_view};
use super::scalar::Object;
use crate::error::{ApiError, Invalid};
use crate::http::access::SessionIds;
use crate::http::extract::{Content, item_from_json};

/// A deserialized list that stores at most [`BATCH_ITEMS_MAX`] items and only counts the rest.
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
            let detail = format!("the batch has {count} items; the limit is {BATCH_ITEMS_MAX}");
            return Err(ApiError::too_large(detail));
        }
        Ok(self.0.into_iter())
    }
}

/// Parses the items of a batch, in order. An invalid item yields an error in its position and does
/// not affect the other items.
pub(crate) fn items(
    content: &Content,
    session_ids: SessionIds,
) -> Result<Vec<Result<BatchItem, ItemFailed>>, ApiError> {
    // In the common case that all items are valid, they are parsed in one pass.
    if let Some(Object(BatchBody::<Items<_>> { items })) = content.json_if_valid() {
        let read = |Object(body)| into_item(body, session_ids).map_err(|why| (&why).into());
        return Ok(items.all()?.map(read).collect());
    }
    let body: BatchBody<Items<&RawValue>> = content.json()?;
    Ok(body.items.all()?.map(|raw| item(raw, session_ids)).collect())
}

fn item(raw: &RawValue, session_ids: SessionIds) -> Result<BatchItem, ItemFailed> {
    let item = item_from_json(raw.get()).and_then(|body| into_item(body, session_ids));
    item.map_err(|why| (&why).into())
}

fn into_item(body: ItemBody, session_ids: SessionIds) -> Result<BatchItem, ApiError> {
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
            let why = "is assigned by Roster when the instance is registered; omit this field";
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
                tags: body.tags,
                payload: body.payload,
                ttl: body.ttl,
                session: body.session,
                health: body.health,
                checks: body.checks,
                persistent: body.persistent,
            };
            register(record, key, how, session_ids).map(BatchItem::Register)
        }
    }
}

impl From<&ApiError> for ItemFailed {
    fn from(error: &ApiError) -> Self {
        Self {
            code: error.code().clone(),
            detail: error.detail().to_owned(),
            outcome: error.outcome(),
        }
    }
}

/// Builds one item of the batch's response from the state machine's result for that item.
pub(crate) fn item_view(
    key: &InstanceKey,
    revision: Revision,
    result: Result<ItemReply, ApiError>,
    session_ids: SessionIds,
    catalog: &Catalog,
) -> ItemView {
    match result {
        Ok(ItemReply::Registered(registered)) => {
            ItemView::Registered(registered_view(key, registered, revision, session_ids, catalog))
        }
        Ok(ItemReply::Deregistered(incarnation)) => {
            ItemView::Deregistered(ChangedView::new(key, incarnation, revision))
        }
        Err(rejected) => ItemView::Failed((&rejected).into()),
    }
}
