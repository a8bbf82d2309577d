//! Instances in the format of Eureka, as JSON and as XML.
//!
//! Eureka's clients reject a whole list if it has a single unknown field, status or type, so
//! answers contain only what Eureka's own server writes.

use std::collections::BTreeMap;
use std::sync::Arc;

use roster_registry::catalog::State;
use roster_registry::command::Profile;
use roster_registry::limits::{HEARTBEATS_PER_TTL, PAYLOAD_BYTES_MAX, TTL_MS_MAX, TTL_MS_MIN};
use roster_registry::names::{AppName, InstanceId, InstanceKey};
use serde_json::{Map, Value, json};
use smol_str::{SmolStr, ToSmolStr};

use super::scalar::{address, metadata_within, short_text};
use crate::discovery::{Member, OWN_STATUS, own_status};
use crate::error::Invalid;

/// Fields of a Eureka registration that Roster's instance record lacks. They are stored as JSON in
/// the instance's payload, together with `securePort`, so that lists can return them.
const KEPT: [&str; 7] = [
    "hostName",
    "vipAddress",
    "secureVipAddress",
    "homePageUrl",
    "statusPageUrl",
    "healthCheckUrl",
    "secureHealthCheckUrl",
];

/// The default TTL of Eureka's clients, for registrations without `durationInSecs`.
const LEASE_SECONDS: u64 = 90;

/// A registration by one of Eureka's clients.
pub(crate) struct Registration {
    pub key: InstanceKey,
    pub profile: Profile,
    pub ttl_ms: u64,
}

/// Returns a value as text. Some clients write numbers and booleans as strings, others do not.
fn text(value: &Value) -> SmolStr {
    match value {
        Value::String(text) => text.into(),
        Value::Number(_) | Value::Bool(_) => value.to_smolstr(),
        Value::Null | Value::Array(_) | Value::Object(_) => SmolStr::default(),
    }
}

/// Returns a port, or 0 if it is not enabled.
fn port(value: &Value) -> Result<u16, Invalid> {
    let number = text(&value["$"]);
    match (text(&value["@enabled"]).as_str(), number.as_str()) {
        ("false", _) | (_, "") => Ok(0),
        (_, number) => number.parse().map_err(|_| Invalid::new("port", "is not a port")),
    }
}

impl Registration {
    /// Parses a registration body, `{"instance":{…}}`. Fields that Roster does not use are ignored.
    pub fn read(app: AppName, body: &Value) -> Result<Self, Invalid> {
        let info = &body["instance"];
        let field = |name: &str| text(&info[name]);
        let id = Some(field("instanceId")).filter(|id| !id.is_empty()).unwrap_or(field("hostName"));
        let id = InstanceId::new(id).map_err(Invalid::name("instanceId"))?;
        let (plain, secure) = (port(&info["port"])?, port(&info["securePort"])?);
        let given = info["metadata"].as_object().into_iter().flatten();
        // Java clients add an entry `@class` with the type of the map.
        let given = given.filter(|(key, _)| !key.starts_with('@'));
        let mut metadata: BTreeMap<SmolStr, SmolStr> =
            given.map(|(key, value)| (key.into(), text(value))).collect();
        let status = field("status");
        if let Some(status) = own_status(&status) {
            metadata.insert(OWN_STATUS.into(), status.into());
        }
        metadata_within(metadata.iter().map(|(key, value)| (key.as_str(), value.as_str())))?;
        let mut kept: Map<String, Value> = KEPT
            .iter()
            .map(|name| (name.to_string(), Value::from(field(name).as_str())))
            .filter(|(_, value)| value != "")
            .collect();
        if secure > 0 {
            kept.insert("securePort".into(), secure.into());
        }
        let payload = serde_json::to_vec(&kept).unwrap_or_default();
        if payload.len() > PAYLOAD_BYTES_MAX {
            let why = "has host names, VIP addresses or URLs that are too long in total";
            return Err(Invalid::new("instance", why));
        }
        let lease = text(&info["leaseInfo"]["durationInSecs"]).parse().unwrap_or(LEASE_SECONDS);
        Ok(Self {
            key: InstanceKey::new(app, id),
            ttl_ms: lease.saturating_mul(1000).clamp(TTL_MS_MIN, TTL_MS_MAX),
            profile: Profile {
                ip: address(&field("ipAddr"))?.into(),
                port: if plain > 0 { plain } else { secure }.into(),
                hostname: short_text("hostName", field("hostName"))?,
                zone: short_text("zone", metadata.get("zone").cloned().unwrap_or_default())?,
                weight: 1,
                metadata: Arc::new(metadata),
                payload,
                ..Profile::default()
            },
        })
    }
}

/// Returns the status that Eureka's clients see.
pub(crate) fn status(member: &Member<'_>) -> &'static str {
    match member.state {
        State::Draining | State::Maintenance => "OUT_OF_SERVICE",
        State::Up | State::Suspect => member.own_status().unwrap_or("UP"),
    }
}

/// Returns an instance in Eureka's JSON format. `action` is Eureka's `actionType`: `ADDED` or
/// `DELETED`.
pub(crate) fn instance(member: &Member<'_>, ttl_ms: u64, action: &str) -> Value {
    let Member { app, id, instance, endpoint, .. } = member;
    let profile = &instance.profile;
    // Eureka registrations store their extra fields as JSON in the payload. Other instances may
    // have any payload, so a parse error just means that there are no such fields.
    let kept: Map<String, Value> = serde_json::from_slice(profile.payload()).unwrap_or_default();
    let secure = kept.get("securePort").and_then(Value::as_u64);
    let secure = secure.and_then(|port| u16::try_from(port).ok()).unwrap_or_default();
    let is_plain = endpoint.port != secure;
    let metadata =
        profile.metadata().filter(|(key, _)| !key.starts_with('@') && *key != OWN_STATUS);
    let metadata: Map<String, Value> =
        metadata.map(|(key, value)| (key.to_owned(), value.into())).collect();
    let at_ms = instance.registered_at_ms;
    let mut info = json!({
        "instanceId": id.as_str(),
        "app": app.as_str(),
        "hostName": endpoint.host,
        "ipAddr": endpoint.host,
        "status": status(member),
        "overriddenstatus": "UNKNOWN",
        "port": {"$": endpoint.port, "@enabled": is_plain.to_string()},
        "securePort": {"$": secure, "@enabled": (secure > 0).to_string()},
        "countryId": 1,
        "dataCenterInfo": {
            "@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo",
            "name": "MyOwn",
        },
        "leaseInfo": {
            "renewalIntervalInSecs": ttl_ms / HEARTBEATS_PER_TTL / 1000,
            "durationInSecs": ttl_ms / 1000,
            "registrationTimestamp": at_ms,
            "lastRenewalTimestamp": at_ms,
            "evictionTimestamp": 0,
            "serviceUpTimestamp": at_ms,
        },
        "metadata": metadata,
        // Spring finds services by `vipAddress`, not by the name of the app.
        "vipAddress": app.as_str().to_lowercase(),
        "isCoordinatingDiscoveryServer": "false",
        "lastUpdatedTimestamp": at_ms.to_string(),
        "lastDirtyTimestamp": at_ms.to_string(),
        "actionType": action,
    });
    for name in KEPT {
        if let Some(text) = kept.get(name).filter(|value| value.is_string()) {
            info[name] = text.clone();
        }
    }
    info
}

/// Writes a JSON value as an XML element. As in Eureka, members whose names begin with `@` become
/// attributes, the member `$` becomes the text of the element, and each item of an array becomes an
/// element of its own.
pub(crate) fn write_xml(xml: &mut String, name: &str, value: &Value) {
    if let Value::Array(items) = value {
        return items.iter().for_each(|item| write_xml(xml, name, item));
    }
    let name = element_name(name);
    xml.extend(["<", &name]);
    for (key, value) in value.as_object().into_iter().flatten() {
        if let Some(key) = key.strip_prefix('@') {
            xml.extend([" ", key, "=\""]);
            escape(xml, &text(value));
            xml.push('"');
        }
    }
    xml.push('>');
    match value {
        Value::Object(members) => {
            for (key, value) in members.iter().filter(|(key, _)| !key.starts_with('@')) {
                match key.as_str() {
                    "$" => escape(xml, &text(value)),
                    key => write_xml(xml, key, value),
                }
            }
        }
        scalar => escape(xml, &text(scalar)),
    }
    xml.extend(["</", &name, ">"]);
}

/// Replaces characters that XML does not allow in the name of an element. Keys of metadata become
/// such names.
fn element_name(key: &str) -> String {
    let is_known = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.');
    let name: String = key.chars().map(|c| if is_known(c) { c } else { '_' }).collect();
    let begins_well = name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
    if begins_well { name } else { format!("_{name}") }
}

/// Appends text with XML escapes, and drops the characters that XML does not allow.
fn escape(xml: &mut String, text: &str) {
    for c in text.chars() {
        match c {
            '&' => xml.push_str("&amp;"),
            '<' => xml.push_str("&lt;"),
            '>' => xml.push_str("&gt;"),
            '"' => xml.push_str("&quot;"),
            '\t' | '\n' | '\r' => xml.push(c),
            '\0'..' ' | '\u{fffe}' | '\u{ffff}' => {}
            c => xml.push(c),
        }
    }
}
