//! Fields of a Consul service that have no equivalent in an instance record. They are stored in the
//! instance's payload, as `{"consul":{…}}`.

use std::collections::BTreeMap;

use roster_registry::limits::WEIGHT_MAX;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

const BEFORE: &[u8] = br#"{"consul":"#;
const AFTER: &[u8] = b"}";

/// The Consul-specific fields of a service, which are stored in the instance's payload. If all
/// fields have their default values, the payload is empty.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Extras {
    /// The address of the service's host, if it differs from the service's address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_address: Option<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub tagged_addresses: BTreeMap<String, TaggedAddress>,
    /// The service's Consul weights, or `None` if both equal the instance's weight.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weights: Option<Weights>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub enable_tag_override: bool,
    /// True if the service was registered through `catalog/register`. Only such services have the
    /// fields below.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_external: bool,
    /// The `Definition` of each check that has one, keyed by check id. Nobody runs these checks, but
    /// Terraform reads them back.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub definitions: BTreeMap<String, Map<String, Value>>,
    /// The Consul node that the service was registered on.
    #[serde(skip_serializing_if = "OutsideNode::is_empty")]
    pub node: OutsideNode,
    /// The output of the service's failing checks, keyed by check id. Only used in clusters whose
    /// version has no named checks.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub failing: BTreeMap<String, String>,
}

/// An external Consul node, which has no agent. Each of its services stores a copy of this record.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct OutsideNode {
    pub id: String,
    pub meta: BTreeMap<String, String>,
    pub tagged_addresses: BTreeMap<String, String>,
    /// Like [`Extras::failing`], for the node's checks.
    pub failing: BTreeMap<String, String>,
}

impl OutsideNode {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// An additional address of a service. It may be any string; Kratos, for example, stores URLs here.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "PascalCase")]
pub struct TaggedAddress {
    pub address: String,
    pub port: u16,
}

/// The weights of a service when its checks are passing, and when one of them reports a warning.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "PascalCase")]
pub struct Weights {
    pub passing: u16,
    pub warning: u16,
}

impl Weights {
    /// Converts the Consul weights to an instance weight. Uses the `passing` weight, clamped
    /// because Roster's range of weights is smaller than Consul's.
    pub fn of_instance(self) -> u16 {
        self.passing.clamp(1, WEIGHT_MAX)
    }
}

impl Extras {
    /// Returns whether an instance's payload contains Consul-specific service fields.
    pub fn are_in(payload: &[u8]) -> bool {
        payload.starts_with(BEFORE)
    }

    /// Parses the Consul-specific fields that are stored in an instance's payload. Returns the
    /// default value if the payload has no such fields.
    pub fn of(payload: &[u8]) -> Self {
        let json = payload.strip_prefix(BEFORE).and_then(|rest| rest.strip_suffix(AFTER));
        json.and_then(|json| serde_json::from_slice(json).ok()).unwrap_or_default()
    }

    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub fn to_payload(&self) -> Vec<u8> {
        let json = serde_json::to_vec(self).ok().filter(|_| !self.is_empty());
        json.map(|json| [BEFORE, &json, AFTER].concat()).unwrap_or_default()
    }

    /// Returns the weights to report to Consul clients, given the instance's current `weight`.
    /// These are normally the Consul weights stored at registration. If none were stored, or if the
    /// instance's weight has changed since then, `weight` is used for both `passing` and `warning`.
    pub fn weights_at(&self, weight: u16) -> Weights {
        let stored = self.weights.filter(|stored| stored.of_instance() == weight);
        stored.unwrap_or(Weights { passing: weight, warning: weight })
    }
}
