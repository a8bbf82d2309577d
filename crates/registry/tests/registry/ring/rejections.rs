//! Invalid rings are rejected with an error that names the faulty field, worker or slot.

use proptest::prelude::*;
use roster_registry::ring::{Description, Ring, View};
use serde_json::{Value, json};

use super::actions::{any_ring, id};

fn good() -> Value {
    json!({"v": 1, "kind": "jump-probe-1", "group": "g", "epoch": 42, "seed": 0, "replicas": 2,
        "workers": [["a", 1], ["b", 2]], "slots": [0, 1, -1, 1]})
}

/// Returns the error message for a description that is valid except for `value` in `field`.
fn rejection(field: &str, value: Value) -> String {
    let mut description = good();
    description[field] = value;
    let read =
        serde_json::from_value::<Description>(description).map_err(|error| error.to_string());
    match read.and_then(|read| View::try_from(read).map_err(|error| error.to_string())) {
        Ok(_) => "accepted".to_owned(),
        Err(error) => error,
    }
}

#[test]
fn each_error_says_what_is_wrong_and_where() {
    let rejections = [
        ("v", json!(2)),
        ("kind", json!("maglev")),
        ("epoch", json!(1_u64 << 53)),
        ("seed", json!(1_u64 << 53)),
        ("replicas", json!(0)),
        ("workers", json!([["", 1], ["b", 2]])),
        ("workers", json!([["b", 1], ["a", 2]])),
        ("workers", json!([["a", 1], ["a", 2]])),
        ("workers", json!([["a", 0], ["b", 2]])),
        ("workers", json!([["a", 1], ["b", 1025]])),
        ("workers", json!([["a", 1], ["b", 1]])),
        ("slots", json!([0, 1, -2, 1])),
        ("slots", json!([0, 1, 2, 1])),
        ("slots", json!([0, 0, -1, 1])),
        ("slots", json!([0, 1, -1, 1.5])),
        ("slots", Value::Array(vec![json!(-1); (1 << 20) + 1])),
    ];
    let errors: Vec<_> =
        rejections.into_iter().map(|(field, value)| rejection(field, value)).collect();
    insta::assert_snapshot!(errors.join("\n"), @r#"
    the ring's description has version 2, but this binary reads version 1; upgrade the binary
    the ring is of kind "maglev"; this binary only supports "jump-probe-1"; upgrade the binary
    the ring's epoch must be 0 to 9007199254740991, not 9007199254740992
    the ring's seed must be 0 to 9007199254740991, not 9007199254740992
    the ring's replicas must be 1 to 16, not 0
    the ring's worker 0 is invalid: its id must not be empty
    worker "a" of the ring is out of order: ids must be unique and sorted bytewise
    worker "a" of the ring is out of order: ids must be unique and sorted bytewise
    worker "a" of the ring has weight 0; it must be 1 to 1024
    worker "b" of the ring has weight 1025; it must be 1 to 1024
    worker "b" of the ring holds 2 slots, but its weight is 1
    slot 2 of the ring has holder -2; it must be -1 or the index of one of 2 workers
    slot 2 of the ring has holder 2; it must be -1 or the index of one of 2 workers
    worker "a" of the ring holds 2 slots, but its weight is 1
    invalid type: floating point `1.5`, expected i64
    the ring has 1048577 slots; the limit is 1048576
    "#);
}

#[test]
fn unknown_fields_are_ignored() {
    assert_eq!(rejection("later_field", json!(41)), "accepted");
    assert_eq!(rejection("addresses", json!({"a": ["10.0.0.1", 80]})), "accepted");
}

/// Returns the error message for a ring in a snapshot that is valid except for `value` in `field`.
fn state_rejection(field: &str, value: Value) -> String {
    let mut ring = Ring::new(0, 1);
    for name in ["a", "b", "c"] {
        ring.join(&id(name), 1);
    }
    ring.leave(&id("b"));
    ring.leave(&id("a"));
    let mut state = serde_json::to_value(&ring).expect("encodes");
    match field {
        "vacant" => state[field] = value,
        _ => state["ring"][field] = value,
    }
    match serde_json::from_value::<Ring>(state) {
        Ok(_) => "accepted".to_owned(),
        Err(error) => error.to_string(),
    }
}

#[test]
fn an_invalid_ring_in_a_snapshot_is_rejected() {
    assert_eq!(state_rejection("epoch", json!(7)), "accepted");
    let rejections = [
        ("seed", json!(1_u64 << 53)),
        ("replicas", json!(17)),
        ("workers", json!([["c", 2]])),
        ("workers", json!([["", 1]])),
        ("slots", json!([-1, -1, 1])),
        ("vacant", json!([[1, "b"]])),
        ("vacant", json!([[1, "b"], [1, "a"]])),
        ("vacant", json!([[1, "b"], [2, "a"]])),
        ("vacant", json!([[1, "b"], [0, "a"], [3, "a"]])),
    ];
    let rejections = rejections.into_iter().map(|(field, value)| state_rejection(field, value));
    insta::assert_snapshot!(rejections.collect::<Vec<_>>().join("\n"), @r#"
    the ring's seed must be 0 to 9007199254740991, not 9007199254740992
    the ring's replicas must be 1 to 16, not 17
    worker "c" of the ring holds 1 slots, but its weight is 2
    the ring's worker 0 is invalid: its id must not be empty
    slot 2 of the ring has holder 1; it must be -1 or the index of one of 1 workers
    the ring has 2 vacant slots, but only 1 are listed
    slot 1 is listed as vacant, but it is held, does not exist, or is listed twice
    slot 2 is listed as vacant, but it is held, does not exist, or is listed twice
    slot 3 is listed as vacant, but it is held, does not exist, or is listed twice
    "#);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, ..ProptestConfig::default() })]

    #[test]
    fn a_description_with_one_slot_changed_is_rejected(
        ring in any_ring(),
        at in any::<prop::sample::Index>(),
        holder in -3_i64..10,
    ) {
        let mut description = ring.description("g");
        prop_assume!(!description.slots.is_empty());
        let slot = at.get_mut(&mut description.slots);
        prop_assume!(*slot != holder);
        *slot = holder;
        prop_assert!(View::try_from(description).is_err());
    }

    #[test]
    fn a_description_with_workers_in_another_order_is_rejected(
        ring in any_ring(),
        at in any::<prop::sample::Index>(),
    ) {
        let mut description = ring.description("g");
        prop_assume!(description.workers.len() > 1);
        let one = at.index(description.workers.len() - 1);
        description.workers.swap(one, one + 1);
        prop_assert!(View::try_from(description).is_err());
    }

    /// Reading a ring's description gives a ring or an error, never a panic, whatever values its
    /// numeric fields have.
    #[test]
    fn any_description_is_read_or_rejected(
        numbers in prop::array::uniform3(prop_oneof![0_u64..20, any::<u64>()]),
        workers in prop::collection::vec(("[a-c]{0,2}", prop_oneof![0_u64..3, any::<u64>()]), 0..4),
        slots in prop::collection::vec(prop_oneof![-2_i64..5, any::<i64>()], 0..5),
    ) {
        let [epoch, seed, replicas] = numbers;
        let mut description = Ring::new(seed, 1).description("g");
        description.epoch.0 = epoch;
        description.seed = seed;
        description.replicas = replicas;
        description.workers = workers.into_iter().map(|(id, weight)| (id.into(), weight)).collect();
        description.slots = slots;
        if let Ok(view) = View::try_from(description) {
            prop_assert_eq!(view.owner(b"key").is_none(), view.workers().len() == 0);
        }
    }
}
