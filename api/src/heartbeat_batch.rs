//! Batches of heartbeats: the leader parses the body of `POST /v1/heartbeats` and encodes the
//! answer; other nodes only forward the bytes in both directions.

use std::borrow::Cow;
use std::fmt;

use roster_registry::limits::HEARTBEATS_MAX;
use roster_registry::names::{AppName, Incarnation, InstanceId, InstanceKey, Revision};
use roster_wire::heartbeat::HeartbeatsView;
use roster_wire::instance::heartbeat_interval;
use roster_wire::scalar::Integer;
use serde::de::{Error, Visitor};
use serde::{Deserialize, Deserializer};

use crate::convert::heartbeat::{failed_instance, failed_session};
pub use crate::http::access::{GivenSession, SessionIds};
use crate::http::extract::is_msgpack_array;
use crate::registry::HeartbeatError;
pub use crate::registry::{BodyAnswer, Encoding, HeartbeatBatchBody};

/// Maximum size in bytes of a `POST /v1/heartbeats` body. It fits [`HEARTBEATS_MAX`] instances,
/// each with all fields set and 240 bytes of names. The limit is this low because the leader parses
/// all bodies on the threads that serve heartbeats.
pub(crate) const HEARTBEATS_BYTES_MAX: usize = HEARTBEATS_MAX * 320;

/// The parsed body of a `POST /v1/heartbeats`: the sessions and instances to renew.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Batch<'a> {
    sessions: Option<Vec<SessionText>>,
    #[serde(borrow)]
    instances: Option<Vec<InstanceHeartbeat<'a>>>,
}

/// One instance to renew in a `POST /v1/heartbeats`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InstanceHeartbeat<'a> {
    #[serde(borrow)]
    pub app: Cow<'a, str>,
    #[serde(borrow)]
    pub id: Cow<'a, str>,
    /// The incarnation that the client got when it registered the instance. If given, the heartbeat
    /// does not renew a later registration of the same id.
    #[serde(default, deserialize_with = "incarnation")]
    pub incarnation: Option<Incarnation>,
    /// The newest version (epoch) of the app's hash ring that the instance has applied.
    #[serde(default, deserialize_with = "revision")]
    pub acked_epoch: Option<Revision>,
}

fn incarnation<'de, D: Deserializer<'de>>(d: D) -> Result<Option<Incarnation>, D::Error> {
    Ok(Option::deserialize(d)?.map(|Integer(number)| Incarnation(number)))
}

fn revision<'de, D: Deserializer<'de>>(d: D) -> Result<Option<Revision>, D::Error> {
    Ok(Option::deserialize(d)?.map(|Integer(number)| Revision(number)))
}

impl InstanceHeartbeat<'_> {
    fn is_valid(&self) -> bool {
        AppName::check(&self.app).is_ok() && InstanceId::check(&self.id).is_ok()
    }

    /// Returns the instance's key, or `None` if a name is invalid. That cannot happen in a batch
    /// from [`Batch::read`], which validates all names.
    pub fn key(&self) -> Option<InstanceKey> {
        Some(InstanceKey::new(self.app.parse().ok()?, self.id.parse().ok()?))
    }
}

/// A session id, deserialized from its string form.
#[derive(Debug)]
struct SessionText(GivenSession);

impl<'de> Deserialize<'de> for SessionText {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Text;

        impl Visitor<'_> for Text {
            type Value = SessionText;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("the id of a session")
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<SessionText, E> {
                text.parse().map(SessionText).map_err(E::custom)
            }
        }

        deserializer.deserialize_str(Text)
    }
}

impl<'a> Batch<'a> {
    /// Parses a body. Returns `None` if anything is invalid or over a limit. The node that received
    /// the request then parses the body again to report the error.
    pub fn read(body: &'a HeartbeatBatchBody) -> Option<Self> {
        let batch: Self = match body.encoding {
            // Reject arrays, which serde would accept for a struct by assigning the items to the
            // fields in order.
            Encoding::Json if body.bytes.trim_ascii_start().starts_with(b"[") => return None,
            Encoding::Json => serde_json::from_slice(&body.bytes).ok()?,
            Encoding::Msgpack if is_msgpack_array(&body.bytes) => return None,
            Encoding::Msgpack => whole_msgpack(&body.bytes)?,
        };
        (batch.len() <= HEARTBEATS_MAX && batch.instances().iter().all(InstanceHeartbeat::is_valid))
            .then_some(batch)
    }

    pub fn len(&self) -> usize {
        self.sessions.as_deref().unwrap_or_default().len() + self.instances().len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the sessions of the batch, which are renewed before its instances.
    pub fn sessions(&self) -> impl Iterator<Item = GivenSession> {
        self.sessions.iter().flatten().map(|session| session.0)
    }

    pub fn instances(&self) -> &[InstanceHeartbeat<'a>] {
        self.instances.as_deref().unwrap_or_default()
    }
}

/// Parses a msgpack value; `None` if there is extra data after it.
fn whole_msgpack<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Option<T> {
    let mut reader = rmp_serde::Deserializer::from_read_ref(bytes);
    let value = T::deserialize(&mut reader).ok()?;
    // Reading one more value fails with `InvalidMarkerRead` only at the end of the data.
    let next = bool::deserialize(&mut reader);
    matches!(next, Err(rmp_serde::decode::Error::InvalidMarkerRead(_))).then_some(value)
}

/// Builds the response to a batch of heartbeats from their individual results.
#[derive(Default)]
pub struct Summary {
    view: HeartbeatsView,
    forbidden: Option<String>,
}

impl Summary {
    /// Counts a renewed session, whose TTL as reported to the client is `ttl_ms`. The response
    /// recommends the shortest heartbeat interval of all renewed sessions.
    pub fn renewed(&mut self, ttl_ms: u64) {
        self.view.renewed += 1;
        let interval = heartbeat_interval(ttl_ms);
        let shortest = self.view.heartbeat_interval.get_or_insert(interval);
        *shortest = interval.min(*shortest);
    }

    /// Adds each app's stable epoch to the answer: the newest version of the app's ring that all
    /// its instances have acknowledged. Only heartbeats with an `acked_epoch` ask for one.
    pub fn add_stable_epochs(
        &mut self,
        stable_epochs: impl IntoIterator<Item = (AppName, Revision)>,
    ) {
        self.view.stable_epochs.extend(stable_epochs);
    }

    pub fn session_failed(&mut self, session: GivenSession, why: HeartbeatError) {
        self.view.failed.push(failed_session(session, why));
    }

    pub fn instance_failed(&mut self, app: &str, id: &str, why: HeartbeatError) {
        if let HeartbeatError::Forbidden(missing) = &why {
            self.forbidden.get_or_insert_with(|| missing.clone());
        }
        self.view.failed.push(failed_instance(app, id, why));
    }

    pub fn write(self, encoding: Encoding) -> BodyAnswer {
        BodyAnswer::Renewed { answer: encoding.write(&self.view), forbidden: self.forbidden }
    }
}
