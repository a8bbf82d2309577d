//! The shard of a key, the cost of a shard, and the choices in the configuration of a shard set.

use std::fmt;
use std::num::NonZeroU32;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::limits::SHARD_COST_MAX;
use crate::ring::arithmetic::xxh64;

/// Returns the number of the shard to which `key` belongs, in a set that routes keys to `shards`
/// shards. Each shard has an equal range of the key's hash; see `docs/reference/keys.md`.
pub fn shard_of_key(key: &[u8], shards: NonZeroU32) -> u32 {
    ((u128::from(xxh64(key, 0)) * u128::from(shards.get())) >> 64) as u32
}

/// How much work a shard is, in a unit that its set chooses. A cost is stored in thousandths, so
/// that all nodes compute with the same integers. It is 0.001 to [`SHARD_COST_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "u32", into = "u32")]
pub struct Cost(NonZeroU32);

/// A number that is negative, not finite, or above [`SHARD_COST_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("must be a number from 0 to {SHARD_COST_MAX}; for higher costs, choose a larger unit")]
pub struct InvalidCost;

impl Cost {
    /// The number of thousandths in a cost of 1.
    pub const UNIT: u64 = 1_000;

    /// Rounds a number to thousandths. Even an idle shard takes some resources, so anything below
    /// 0.001 counts as 0.001.
    pub fn new(number: f64) -> Result<Self, InvalidCost> {
        if !(0.0..=f64::from(SHARD_COST_MAX)).contains(&number) {
            return Err(InvalidCost);
        }
        Ok(Self::saturating((number * Self::UNIT as f64).round() as u64))
    }

    /// Returns the valid cost that is nearest to the given number of thousandths.
    pub fn saturating(thousandths: u64) -> Self {
        let thousandths = thousandths.min(u64::from(SHARD_COST_MAX) * Self::UNIT) as u32;
        Self(NonZeroU32::new(thousandths).unwrap_or(NonZeroU32::MIN))
    }

    pub fn thousandths(self) -> u64 {
        self.0.get().into()
    }

    pub fn as_f64(self) -> f64 {
        from_thousandths(self.thousandths())
    }
}

/// Converts a cost or a sum of costs from thousandths to the unit that users see.
pub fn from_thousandths(thousandths: u64) -> f64 {
    thousandths as f64 / Cost::UNIT as f64
}

impl TryFrom<u32> for Cost {
    type Error = InvalidCost;

    fn try_from(thousandths: u32) -> Result<Self, InvalidCost> {
        let cost = Self::saturating(thousandths.into());
        if u32::from(cost) == thousandths { Ok(cost) } else { Err(InvalidCost) }
    }
}

impl From<Cost> for u32 {
    fn from(cost: Cost) -> Self {
        cost.0.get()
    }
}

impl FromStr for Cost {
    type Err = InvalidCost;

    fn from_str(text: &str) -> Result<Self, InvalidCost> {
        text.parse().map_or(Err(InvalidCost), Self::new)
    }
}

impl fmt::Display for Cost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_f64().fmt(f)
    }
}

/// Where the costs of a set's shards come from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CostSource {
    /// Every shard costs 1.
    #[default]
    Equal,
    /// A shard costs the weight of its instance, or the weight given for a static shard.
    Weight,
    /// Workers measure and report the costs of their shards.
    Reported,
}

impl CostSource {
    pub const ALL: [Self; 3] = [Self::Equal, Self::Weight, Self::Reported];

    /// Returns the name as it is written in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Equal => "equal",
            Self::Weight => "weight",
            Self::Reported => "reported",
        }
    }
}

/// How a shard passes from its holder to the next worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum HandoverMode {
    /// The holder stops. Then the next worker learns of the shard, and starts it.
    #[default]
    StopFirst,
    /// The next worker loads what it needs. Then the holder stops, and the next worker starts.
    Prepare,
    /// The next worker starts. Then the holder stops, so the shard runs twice for a moment.
    Overlap,
}

impl HandoverMode {
    pub const ALL: [Self; 3] = [Self::StopFirst, Self::Prepare, Self::Overlap];

    /// Returns the name as it is written in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::StopFirst => "stop-first",
            Self::Prepare => "prepare",
            Self::Overlap => "overlap",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cost_is_rounded_to_thousandths_and_is_never_zero() {
        let thousandths = |number| Cost::new(number).map(Cost::thousandths);
        assert_eq!(thousandths(1.2346), Ok(1_235));
        assert_eq!(thousandths(0.0), Ok(1));
        assert_eq!(thousandths(1e6), Ok(1_000_000_000));
    }

    #[test]
    fn a_negative_non_finite_or_huge_cost_is_rejected() {
        for number in [-0.001, f64::NAN, f64::INFINITY, 1e6 + 1.0] {
            assert_eq!(Cost::new(number), Err(InvalidCost), "{number}");
        }
        assert_eq!(Cost::try_from(0), Err(InvalidCost));
        assert_eq!(Cost::try_from(u32::MAX), Err(InvalidCost));
    }
}
