//! Request and response types for hash rings and for looking up which instance owns a key.

use roster_types::names::{Incarnation, InstanceId, Revision};
use roster_types::ring::Description;
use serde::{Deserialize, Serialize};

use crate::keys::{KeyView, Keys};
use crate::scalar::Integer;

#[cfg(feature = "openapi")]
use crate::schemas::{Name, Replicas, Seed, Weight};

/// The settings of a ring. Omitted fields get their default values.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", schema(examples(json!({"seed": 0, "replicas": 2}))))]
pub struct RingBody {
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Seed>))]
    pub seed: Option<Integer<u64>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Replicas>))]
    pub replicas: Option<Integer<u64>>,
}

/// The response to changing or deleting a ring.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RingChanged {
    pub app: String,
    /// The revision of the ring's last change. Absent if the ring was deleted.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub epoch: Option<Revision>,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

/// The description of a hash ring, from which clients compute the owner of each key. All numbers
/// are integers below 2^53.
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[expect(dead_code, reason = "it is the schema of `Description`")]
pub(crate) struct RingDescription {
    /// The version of this format.
    v: u64,
    /// The version of the algorithm that assigns keys.
    kind: String,
    /// The app's name.
    group: String,
    /// The revision of the ring's last change, or 0 if it has never changed.
    epoch: u64,
    /// The seed for hashing keys and ids.
    seed: u64,
    /// The default number of workers that hold a key, including its owner.
    replicas: u64,
    /// Ids and weights of the workers, in the order of ids.
    workers: Vec<(String, u64)>,
    /// The worker in each slot, as an index into `workers`, or -1 for a vacant slot. Keys are
    /// hashed to slots, and a worker holds as many slots as its weight.
    slots: Vec<i64>,
    /// Instances that are up but not on the ring, because adding them would exceed the ring's limit
    /// on total weight.
    #[cfg_attr(feature = "openapi", schema(required = false))]
    omitted_workers: Vec<String>,
}

/// The description of a hash ring, from which clients compute the owner of each key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RingView {
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(value_type = RingDescription))]
    pub description: Description,
    /// Instances that are up but not on the ring, because adding them would exceed the ring's limit
    /// on total weight.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub omitted_workers: Vec<String>,
}

/// The owners of one key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OwnersView {
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub epoch: Revision,
    #[serde(flatten)]
    pub key: KeyView,
    pub owners: Vec<OwnerView>,
}

/// An owner of a key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OwnerView {
    pub id: String,
    pub ip: String,
    pub port: u32,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub incarnation: Incarnation,
}

impl OwnersView {
    pub fn new(epoch: Revision, key: &[u8], owners: Vec<OwnerView>) -> Self {
        Self { epoch, key: KeyView::new(key), owners }
    }
}

/// The keys whose owners are requested.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct OwnersBody {
    pub keys: Keys,
    /// Number of owners per key. Defaults to the ring's `replicas`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Replicas>))]
    pub replicas: Option<Integer<u64>>,
    /// The expected epoch, which is the revision of the ring's last change. If the ring's epoch
    /// differs, the request fails with 409 `stale-epoch`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub epoch: Option<Integer<u64>>,
}

/// The owners of several keys, in the order of the keys.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OwnersList {
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub epoch: Revision,
    pub results: Vec<OwnersOfKey>,
}

/// The owners of one key, in the response to a lookup of several keys.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OwnersOfKey {
    /// Instance ids: the owner, then the workers that hold copies.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub owners: Vec<InstanceId>,
}

/// A request to simulate a ring change: the workers that would leave and join, and the keys to
/// examine. If `keys` is omitted, 10,000 generated keys are used.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SimulateBody {
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<Name>>))]
    pub leave: Option<Vec<InstanceId>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub join: Option<Vec<Joiner>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys: Option<Keys>,
}

/// A worker that joins the ring in a simulation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Joiner {
    #[cfg_attr(feature = "openapi", schema(value_type = Name))]
    pub id: InstanceId,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Weight>))]
    pub weight: Option<Integer<u64>>,
}

/// The result of a dry run: the keys that would move.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SimulatedView {
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub epoch: Revision,
    /// Number of keys examined.
    pub keys: usize,
    /// Number of keys whose owner would change.
    pub moved: usize,
    pub moves: Vec<KeyMoved>,
    /// Number of moved keys omitted from `moves`. That list holds at most 1,000 keys, and is empty
    /// if the request supplied no keys.
    pub moves_omitted: usize,
    pub workers: Vec<WorkerShare>,
}

/// A key whose owner would change.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KeyMoved {
    #[serde(flatten)]
    pub key: KeyView,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub from: Option<String>,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub to: Option<String>,
}

/// A worker's weight and its share of the examined keys, before and after the simulated change. The
/// weight is 0 while the worker is not on the ring.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WorkerShare {
    pub id: String,
    pub weight_before: u16,
    pub weight_after: u16,
    pub share_before: f64,
    pub share_after: f64,
}
