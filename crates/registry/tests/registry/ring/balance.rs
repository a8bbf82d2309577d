//! Tests that a ring spreads keys over its workers in proportion to their weights, even after many
//! workers have left and their slots are vacant.

use std::collections::BTreeMap;

use roster_registry::names::InstanceId;
use roster_registry::ring::Ring;

use super::actions::{id, keys};

/// Builds a ring with the workers `0..all`, cycling through `weights`. Then removes each worker `n`
/// for which `stays(n)` is false.
fn ring(all: usize, weights: &[u16], stays: impl Fn(usize) -> bool) -> Ring {
    let mut ring = Ring::new(7, 1);
    for number in 0..all {
        ring.join(&id(&format!("w{number}")), weights[number % weights.len()]);
    }
    for number in (0..all).filter(|number| !stays(*number)) {
        ring.leave(&id(&format!("w{number}")));
    }
    ring
}

fn loads(ring: &Ring, count: usize) -> BTreeMap<InstanceId, u32> {
    let mut loads: BTreeMap<_, _> = ring.workers().map(|(id, _)| (id.clone(), 0)).collect();
    for key in keys(count) {
        let owner = ring.owner(&key).expect("there are workers");
        *loads.get_mut(owner).expect("owners are workers") += 1;
    }
    loads
}

/// Returns how far the workers' loads are from their weighted shares, in standard deviations: the
/// chi-squared statistic minus its expected value, divided by its standard deviation.
fn deviation(ring: &Ring, count: usize) -> f64 {
    let total: u64 = ring.workers().map(|(_, weight)| u64::from(weight)).sum();
    let loads = loads(ring, count);
    let statistic: f64 = ring
        .workers()
        .map(|(id, weight)| {
            let share = count as f64 * f64::from(weight) / total as f64;
            (f64::from(loads[id]) - share).powi(2) / share
        })
        .sum();
    let freedom = (ring.len() - 1) as f64;
    (statistic - freedom) / (2.0 * freedom).sqrt()
}

/// This test is statistical, but its keys are fixed, so it is not flaky.
#[test]
fn loads_differ_from_the_weights_only_by_chance() {
    let cases: [(&str, Ring); 8] = [
        ("10 alike", ring(10, &[1], |_| true)),
        ("100 alike", ring(100, &[1], |_| true)),
        ("99 of weights 1, 2, 4", ring(99, &[1, 2, 4], |_| true)),
        ("half vacant", ring(40, &[1], |number| number % 2 == 0)),
        ("60 % vacant, weights 1, 2, 4", ring(150, &[1, 2, 4], |number| number % 5 < 2)),
        ("90 % vacant", ring(200, &[1], |number| number % 10 == 3)),
        ("95 % vacant", ring(400, &[1], |number| number >= 380)),
        ("95 % vacant, weights 1, 2, 4", ring(600, &[1, 2, 4], |number| number < 30)),
    ];
    for (name, ring) in cases {
        let deviation = deviation(&ring, 30_000);
        assert!(deviation.abs() < 4.0, "{name}: {deviation:.1} deviations");
    }
}
