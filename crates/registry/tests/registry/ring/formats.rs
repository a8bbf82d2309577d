//! Pins the encodings of a ring, in snapshots and for clients. Any change to the expected bytes
//! here is a change of that format.

use roster_registry::names::Revision;
use roster_registry::ring::Ring;

use super::actions::id;

/// Creates a ring whose workers have different weights. A worker holds one slot per unit of weight.
/// Two slots are vacant: one because a worker left, and one because a worker lowered its weight.
fn ring() -> Ring {
    let mut ring = Ring::new(5, 2);
    ring.join(&id("é"), 1);
    ring.join(&id("b"), 3);
    ring.join(&id("a"), 1);
    ring.leave(&id("é"));
    ring.join(&id("b"), 2);
    ring.set_epoch(Revision(42));
    ring
}

#[test]
fn the_description_of_a_ring() {
    let json = serde_json::to_string(&ring().description("fetchers")).expect("encodes");
    insta::assert_snapshot!(json, @r#"{"v":1,"kind":"jump-probe-1","group":"fetchers","epoch":42,"seed":5,"replicas":2,"workers":[["a",1],["b",2]],"slots":[-1,1,1,-1,0]}"#);
}

#[test]
fn the_description_of_a_ring_as_msgpack() {
    let bytes = rmp_serde::to_vec_named(&ring().description("fetchers")).expect("encodes");
    insta::assert_snapshot!(bytes.escape_ascii().to_string(), @r#"\x88\xa1v\x01\xa4kind\xacjump-probe-1\xa5group\xa8fetchers\xa5epoch*\xa4seed\x05\xa8replicas\x02\xa7workers\x92\x92\xa1a\x01\x92\xa1b\x02\xa5slots\x95\xff\x01\x01\xff\x00"#);
}

#[test]
fn the_bytes_of_a_ring_in_a_snapshot() {
    let bytes = rmp_serde::to_vec_named(&ring()).expect("encodes");
    insta::assert_snapshot!(bytes.escape_ascii().to_string(), @r"\x82\xa4ring\x88\xa1v\x01\xa4kind\xacjump-probe-1\xa5group\xa0\xa5epoch*\xa4seed\x05\xa8replicas\x02\xa7workers\x92\x92\xa1a\x01\x92\xa1b\x02\xa5slots\x95\xff\x01\x01\xff\x00\xa6vacant\x92\x92\x00\xa2\xc3\xa9\x92\x03\xa1b");
    let json = serde_json::to_string(&ring()).expect("encodes");
    insta::assert_snapshot!(json, @r#"{"ring":{"v":1,"kind":"jump-probe-1","group":"","epoch":42,"seed":5,"replicas":2,"workers":[["a",1],["b",2]],"slots":[-1,1,1,-1,0]},"vacant":[[0,"é"],[3,"b"]]}"#);
}

#[test]
fn a_snapshot_stores_a_departed_workers_id_once_however_many_slots_it_held() {
    let mut ring = Ring::new(5, 2);
    let long = "x".repeat(1_000);
    ring.join(&id(&long), 1_000);
    ring.join(&id("a"), 1);
    ring.leave(&id(&long));
    let json = serde_json::to_string(&ring).expect("encodes");
    assert_eq!(json.matches(&long).count(), 1);
    let read: Ring = serde_json::from_str(&json).expect("decodes");
    assert_eq!(read.fingerprint(), ring.fingerprint());
}

/// The fingerprint must be the same on every node and in every version, because it is part of the
/// state hash that nodes compare.
#[test]
fn the_fingerprint_of_a_ring() {
    insta::assert_snapshot!(format!("{:016x}", ring().fingerprint()), @r#"809b40c07e3faec7"#);
}
