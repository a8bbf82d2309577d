//! How an app's split, zones, weights and warm-up give each instance its share of the calls.
//!
//! docs/reference/balancing.md is the specification. Its test vectors, in
//! `crates/registry/tests/vectors/balancing.json`, are shared by the agent and all clients.

use std::collections::BTreeMap;

use smol_str::SmolStr;

/// The percentage of an app's calls that each version gets. It is empty, or adds up to 100.
pub type Split = BTreeMap<SmolStr, u8>;

/// The warmth of an instance that has just come into service.
pub const WARMTH_MIN: f64 = 0.1;

/// The sum of the weights that one percent of a split stands for. It is large enough for them to be
/// rounded to integers.
const WEIGHT_PER_PERCENT: f64 = 1_000.0;

/// An instance that is in service, and that the caller can use.
#[derive(Clone, Copy, Debug)]
pub struct Candidate<'a> {
    pub version: &'a str,
    pub zone: &'a str,
    /// False for a suspect.
    pub is_up: bool,
    pub weight: u16,
    /// How much of its warm-up has passed, from [`WARMTH_MIN`] to 1.
    pub warmth: f64,
}

impl Candidate<'_> {
    fn warm_weight(&self) -> f64 {
        f64::from(self.weight) * self.warmth
    }
}

/// The parts of an app's policy that decide the shares, and the zone of a caller.
#[derive(Clone, Copy, Debug)]
pub struct Rules<'a> {
    pub split: &'a Split,
    pub own_zone_first: Option<u16>,
    /// The caller's zone, or an empty string if it has none.
    pub zone: &'a str,
}

impl Rules<'_> {
    /// Returns a weight for each candidate, to which its share of the calls is proportional. It is 0
    /// for one that gets no calls. Without a split, the others have their weight times their warmth.
    pub fn weights(&self, candidates: &[Candidate]) -> Vec<f64> {
        let mut weights = vec![0.0; candidates.len()];
        let mut is_split = false;
        for (version, percent) in self.split.iter().filter(|(_, percent)| **percent > 0) {
            let group = self.near(candidates, |it| it.version == version);
            let total: f64 = group.iter().map(|(_, it)| it.warm_weight()).sum();
            let warmth = group.iter().map(|(_, it)| it.warmth).fold(0.0, f64::max);
            let of_version = f64::from(*percent) * WEIGHT_PER_PERCENT * warmth;
            for (index, candidate) in group {
                weights[index] = of_version * candidate.warm_weight() / total;
                is_split = true;
            }
        }
        if !is_split {
            for (index, candidate) in self.near(candidates, |_| true) {
                weights[index] = candidate.warm_weight();
            }
        }
        weights
    }

    /// Returns the members of a group with their indexes. If enough of them are up in the caller's
    /// zone, returns only those in that zone.
    fn near<'c>(
        &self,
        candidates: &[Candidate<'c>],
        is_member: impl Fn(&Candidate) -> bool,
    ) -> Vec<(usize, Candidate<'c>)> {
        let numbered = candidates.iter().copied().enumerate();
        let mut group = Vec::from_iter(numbered.filter(|(_, it)| is_member(it)));
        if let Some(needed) = self.own_zone_first.filter(|_| !self.zone.is_empty()) {
            let up = group.iter().filter(|(_, it)| it.is_up && it.zone == self.zone);
            if up.count() >= usize::from(needed) {
                group.retain(|(_, it)| it.zone == self.zone);
            }
        }
        group
    }
}

/// Returns false for a version that gets calls only as a last resort, because `split` gives it 0 or
/// does not name it.
pub fn has_share(split: &Split, version: &str) -> bool {
    split.is_empty() || split.get(version).is_some_and(|percent| *percent > 0)
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Deserialize)]
    struct Case {
        name: String,
        zone: String,
        own_zone_first: Option<u16>,
        split: Split,
        instances: Vec<Instance>,
    }

    #[derive(Deserialize)]
    struct Instance {
        version: String,
        zone: String,
        state: String,
        weight: u16,
        warmth: f64,
        share: f64,
    }

    #[test]
    fn shares_match_the_vectors() {
        let cases = include_str!("../../registry/tests/vectors/balancing.json");
        for case in serde_json::from_str::<Vec<Case>>(cases).expect("cases") {
            let Case { name, zone, own_zone_first, split, mut instances } = case;
            instances.retain(|it| ["up", "suspect"].contains(&it.state.as_str()));
            let candidates = Vec::from_iter(instances.iter().map(|it| Candidate {
                version: &it.version,
                zone: &it.zone,
                is_up: it.state == "up",
                weight: it.weight,
                warmth: it.warmth,
            }));
            let weights = Rules { split: &split, own_zone_first, zone: &zone }.weights(&candidates);
            let total: f64 = weights.iter().sum();
            for (instance, weight) in instances.iter().zip(&weights) {
                assert!((weight / total - instance.share).abs() < 1e-4, "{name}: {weights:?}");
            }
        }
    }
}
