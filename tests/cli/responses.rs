//! Builds complete responses for scripted nodes. Each function takes the fields that matter to a
//! test, and fills in the remaining fields that a node sends.

use roster_client::{Incarnation, Revision};
use roster_registry::names::SessionId;
use roster_wire::app::CountsView;
use roster_wire::cluster::{ClusterView, MemberView, NodeView, Role};
use roster_wire::instance::InstanceView;
use roster_wire::metadata::Metadata;
use roster_wire::scalar::{Base64, Hex, Millis, Moment, Text};
use roster_wire::session::SessionView;
use serde_json::{Value, json};

fn with(defaults: Value, fields: Value) -> Value {
    let (Value::Object(mut all), Value::Object(fields)) = (defaults, fields) else {
        panic!("responses must be JSON objects");
    };
    all.extend(fields);
    all.into()
}

pub fn cluster(fields: Value) -> Value {
    let defaults = ClusterView {
        cluster_id: Some("01J".into()),
        leader: Some("1".into()),
        term: 7,
        cluster_version: 1,
        can_upgrade: false,
        voters: 1,
        nodes: Vec::new(),
        alarms: Vec::new(),
        self_preservation: None,
        counts: CountsView::default(),
        heartbeats_per_second: None,
    };
    with(json!(defaults), fields)
}

pub fn member(id: &str, fields: Value) -> Value {
    let defaults = MemberView {
        id: id.into(),
        api: format!("10.0.0.{id}:7400"),
        peer: format!("10.0.0.{id}:7500"),
        role: Some(Role::Leader),
        votes: true,
        drained: false,
        may_stop: false,
        commit: None,
        applied: None,
        lag: None,
        state_hash: None,
        state_hash_at: None,
        version: None,
        last_backup: None,
    };
    with(json!(defaults), fields)
}

pub fn node(id: &str, fields: Value) -> Value {
    let defaults = NodeView {
        certificate_expires_at: None,
        id: id.into(),
        cluster_id: Some("01J".into()),
        role: Role::Follower,
        leader: Some("1".into()),
        term: 7,
        commit: 9,
        applied: 9,
        state_hash: Hex(0),
        state_hashes: Vec::new(),
        version: "0.1.0".into(),
        cpu_seconds: 0.0,
        memory_bytes: 0,
        loading: None,
    };
    with(json!(defaults), fields)
}

pub fn instance(fields: Value) -> Value {
    let defaults = InstanceView {
        app: "pay".into(),
        id: "a".into(),
        incarnation: Incarnation(7),
        ip: "10.0.0.1".into(),
        port: 8719,
        hostname: "h".into(),
        version: "1.0".into(),
        zone: "".into(),
        weight: 1,
        metadata: Metadata::default(),
        tags: Vec::new(),
        payload: Base64::default(),
        state: "up".into(),
        overridden: None,
        health: None,
        checks: None,
        persistent: false,
        ttl: Millis(30_000),
        session: Text(SessionId(4)),
        registered_at: Moment(0),
        revision: Revision(7),
        last_heartbeat: None,
        observed: None,
    };
    with(json!(defaults), fields)
}

pub fn session(fields: Value) -> Value {
    let defaults = SessionView {
        host: None,
        session: Text(SessionId(4)),
        name: String::new(),
        ttl: Millis(600_000),
        instances: Vec::new(),
        locks: Vec::new(),
        elections: Vec::new(),
        held_keys: None,
        omitted: None,
    };
    with(json!(defaults), fields)
}
