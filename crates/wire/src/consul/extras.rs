//! What a service of Consul has, and the record of an instance has no field for. It travels in the
//! instance's payload, as `{"consul":{…}}`.

use std::collections::BTreeMap;

use roster_registry::limits::WEIGHT_MAX;
use serde::{Deserialize, Serialize};

const BEFORE: &[u8] = br#"{"consul":"#;
const AFTER: &[u8] = b"}";

/// The default has nothing that the record does not tell, and takes no payload.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Extras {
    /// The address of the service's host, if the service has another.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_address: Option<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub tagged_addresses: BTreeMap<String, TaggedAddress>,
    /// `None` if both are the weight of the instance.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weights: Option<Weights>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub enable_tag_override: bool,
    /// Only a service that came by `catalog/register` has the last two.
    #[serde(skip_serializing_if = "OutsideNode::is_empty")]
    pub node: OutsideNode,
    /// The texts of its checks that fail, by their ids.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub failing: BTreeMap<String, String>,
}

/// A node without an agent. Each of its services has a copy.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct OutsideNode {
    pub id: String,
    pub meta: BTreeMap<String, String>,
    pub tagged_addresses: BTreeMap<String, String>,
    /// The texts of the checks that fail for all its services, by their ids.
    pub failing: BTreeMap<String, String>,
}

impl OutsideNode {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// A further address of a service. It may be any text: Kratos has URLs there.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "PascalCase")]
pub struct TaggedAddress {
    pub address: String,
    pub port: u16,
}

/// The weights of a service while its checks pass, and while one has a warning.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "PascalCase")]
pub struct Weights {
    pub passing: u16,
    pub warning: u16,
}

impl Weights {
    /// Returns the weight of the instance, which has a lower limit than Consul's.
    pub fn of_instance(self) -> u16 {
        self.passing.clamp(1, WEIGHT_MAX)
    }
}

impl Extras {
    /// Returns whether a payload is one with extras.
    pub fn are_in(payload: &[u8]) -> bool {
        payload.starts_with(BEFORE)
    }

    /// Reads the extras in a payload; the default for any other payload.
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

    /// Returns the weights of the instance that has these extras and `weight`. If somebody has changed that
    /// since, it counts.
    pub fn weights_at(&self, weight: u16) -> Weights {
        let given = self.weights.filter(|given| given.of_instance() == weight);
        given.unwrap_or(Weights { passing: weight, warning: weight })
    }
}
