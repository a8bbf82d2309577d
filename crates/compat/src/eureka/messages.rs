//! Converts instances to and from Eureka's JSON and XML formats.
//!
//! Eureka clients reject a whole list if it contains a single unknown field, status or type, so
//! responses contain only what Eureka's own server would send.

use std::collections::BTreeMap;
use std::sync::Arc;

use roster_api::convert::scalar::{address, is_wildcard, metadata_within, short_text};
use roster_api::error::{ApiError, Invalid};
use roster_registry::catalog::{Instance, State};
use roster_registry::command::{MetadataPatch, Profile};
use roster_registry::health::{Health, HealthStatus};
use roster_registry::limits::{HEARTBEATS_PER_TTL, PAYLOAD_BYTES_MAX, TTL_MS_MAX, TTL_MS_MIN};
use roster_registry::names::{AppName, InstanceId, InstanceKey};
use roxmltree::{Document, Node};
use serde_json::{Map, Value, json};
use smol_str::{SmolStr, ToSmolStr};

use crate::discovery::Member;
use crate::eureka::vips::{DIRTY, FIELDS, aliases, vips_in};

/// The string fields of a Eureka registration that have no equivalent in Roster's instance record.
/// They are stored as JSON in the instance's payload, along with a few other fields, so that they
/// can be returned to Eureka clients later.
const STORED_FIELDS: [&str; 9] = [
    "hostName",
    "vipAddress",
    "secureVipAddress",
    "homePageUrl",
    "statusPageUrl",
    "healthCheckUrl",
    "secureHealthCheckUrl",
    "appGroupName",
    "asgName",
];

/// The instance metadata key that stores the status override set through Eureka's `…/status`
/// endpoint.
const OVERRIDE: &str = "eureka.override";

/// Eureka's TTL for registrations without a positive `durationInSecs`.
const LEASE_SECONDS: u64 = 90;

/// Eureka's heartbeat interval for registrations without a positive `renewalIntervalInSecs`.
const RENEWAL_SECONDS: u64 = 30;

/// The default secure port. If an instance does not specify a secure port, Eureka reports this port
/// and marks it as disabled.
const SECURE_PORT: u16 = 7002;

/// Maximum number of XML tags in a registration body. This bounds the cost of parsing the body.
const TAGS_MAX: usize = 500;

/// All instance statuses that Eureka defines.
pub(crate) const STATUSES: [&str; 5] = ["UP", "DOWN", "STARTING", "OUT_OF_SERVICE", "UNKNOWN"];

/// Returns the status with this name.
pub(crate) fn status_named(name: &str) -> Option<&'static str> {
    STATUSES.into_iter().find(|status| *status == name)
}

/// An instance's Eureka status and status override. Both are stored in the instance record (in its
/// health and metadata), so they are removed with the instance. They are independent of any drain
/// or maintenance that an operator sets in Roster.
#[derive(Clone, Copy)]
pub(crate) struct EurekaStatus {
    pub status: &'static str,
    /// The status that was forced through Eureka's override API, if any. The override applies only
    /// when the instance reports its own status as `UP` or `OUT_OF_SERVICE`. If the instance
    /// registers with any other status, the reported status is used.
    pub overridden: Option<&'static str>,
}

impl EurekaStatus {
    pub fn of(instance: &Instance) -> Self {
        let health = instance.profile.health();
        let status = match health.status {
            HealthStatus::Healthy => "UP",
            HealthStatus::Starting => "STARTING",
            HealthStatus::Unhealthy if health.detail == "UNKNOWN" => "UNKNOWN",
            HealthStatus::Unhealthy => "DOWN",
            HealthStatus::Draining | HealthStatus::Maintenance => "OUT_OF_SERVICE",
        };
        Self {
            status,
            overridden: instance.profile.metadata().get(OVERRIDE).and_then(status_named),
        }
    }

    /// Returns the Roster health value that represents this status.
    pub fn health(self) -> Health {
        let status = match self.status {
            "UP" => return Health::default(),
            "STARTING" => HealthStatus::Starting,
            "OUT_OF_SERVICE" => HealthStatus::Draining,
            _ => HealthStatus::Unhealthy,
        };
        Health::new(status, self.status)
    }

    /// Returns an instance's effective status after it registers with the status `self`, following
    /// Eureka's rules. `before` is its previous status, if it was already registered.
    ///
    /// A reported status of `DOWN`, `STARTING` or `UNKNOWN` always takes effect. If the instance
    /// reports `UP` or `OUT_OF_SERVICE`, a status override takes precedence. Without an override, a
    /// previous status of `UP` or `OUT_OF_SERVICE` is kept.
    fn after(self, before: Option<Self>) -> Self {
        let works = |status: &&str| matches!(*status, "UP" | "OUT_OF_SERVICE");
        let overridden = before.and_then(|before| before.overridden).or(self.overridden);
        let settled = overridden.or(before.map(|before| before.status).filter(works));
        Self { status: settled.filter(|_| works(&self.status)).unwrap_or(self.status), overridden }
    }

    /// Returns a metadata patch that stores the status override in the instance.
    pub fn patch(self) -> MetadataPatch {
        let entry = (SmolStr::new_static(OVERRIDE), self.overridden.map(SmolStr::new_static));
        MetadataPatch { clear: false, entries: [entry].into() }
    }
}

/// Returns whether Eureka clients may read and write this metadata key. Keys starting with `@` are
/// excluded because Java clients add an `@class` entry with the type of the map.
pub(crate) fn is_plain_key(key: &str) -> bool {
    !key.starts_with('@') && key != OVERRIDE
}

/// Returns the Eureka fields stored in an instance's payload. Instances that did not register
/// through Eureka can have an arbitrary payload, so a payload that fails to parse is treated as
/// having no such fields.
fn stored_fields(instance: &Instance) -> Value {
    serde_json::from_slice(instance.profile.payload()).unwrap_or_default()
}

/// Returns an instance's `lastDirtyTimestamp` (see [`DIRTY`]), or `None` if the instance did not
/// register through Eureka.
pub(crate) fn dirty_ms(instance: &Instance) -> Option<u64> {
    stored_fields(instance)[DIRTY].as_u64()
}

/// Returns the instance's payload with Eureka's `lastDirtyTimestamp` field set to `at_ms`. Returns
/// `None` if `at_ms` is not later than the stored timestamp.
pub(crate) fn payload_dirtied(instance: &Instance, at_ms: u64) -> Option<Vec<u8>> {
    let mut stored = stored_fields(instance);
    stored[DIRTY].as_u64().filter(|known| *known < at_ms)?;
    stored[DIRTY] = at_ms.into();
    serde_json::to_vec(&stored).ok()
}

/// Returns an instance's `vipAddress` or `secureVipAddress`. The value is a comma-separated list of
/// service names under which Eureka clients can look up the instance.
pub(crate) fn vips(member: &Member<'_>, field: &str) -> Option<String> {
    vips_in(&stored_fields(member.instance), member, field)
}

/// A parsed registration request from a Eureka client.
pub(crate) struct Registration {
    pub key: InstanceKey,
    pub ttl_ms: u64,
    /// The instance's address, metadata and other attributes. The health status and the `payload`
    /// field are filled in later, because they depend on any existing registration.
    profile: Profile,
    stored: Map<String, Value>,
    standing: EurekaStatus,
    dirty_ms: Option<u64>,
}

/// Converts a scalar JSON value to a string. Some clients send numbers and booleans as strings, and
/// others do not.
fn scalar_string(value: &Value) -> SmolStr {
    match value {
        Value::String(string) => string.into(),
        Value::Number(_) | Value::Bool(_) => value.to_smolstr(),
        Value::Null | Value::Array(_) | Value::Object(_) => SmolStr::default(),
    }
}

/// Returns the metadata entries that Eureka clients may read and write.
fn entries(map: &Value) -> BTreeMap<SmolStr, SmolStr> {
    let visible = map.as_object().into_iter().flatten().filter(|(key, _)| is_plain_key(key));
    visible.map(|(key, value)| (key.into(), scalar_string(value))).collect()
}

/// Returns a port and whether it is enabled, or `None` if no port is given.
fn port(value: &Value, is_enabled_by_default: bool) -> Result<Option<(u16, bool)>, Invalid> {
    let is_enabled = scalar_string(&value["@enabled"]).parse().unwrap_or(is_enabled_by_default);
    match scalar_string(value.get("$").unwrap_or(value)).as_str() {
        "" => Ok(None),
        number => match number.parse() {
            Ok(number) => Ok(Some((number, is_enabled))),
            Err(_) if is_enabled => Err(Invalid::new("port", "is not a port")),
            Err(_) => Ok(None),
        },
    }
}

fn port_value((number, is_enabled): (u16, bool)) -> Value {
    json!({"$": number, "@enabled": is_enabled.to_string()})
}

/// Normalizes a `dataCenterInfo` object so that every Eureka client can parse it. The result is
/// either an `Amazon` datacenter with its metadata, or a `MyOwn` datacenter. All other fields are
/// dropped.
fn data_center(info: &Value) -> Value {
    if info["name"] == "Amazon" {
        let metadata = entries(&info["metadata"]);
        json!({"@class": "com.netflix.appinfo.AmazonInfo", "name": "Amazon", "metadata": metadata})
    } else {
        json!({"@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo", "name": "MyOwn"})
    }
}

impl Registration {
    /// Parses a registration body, `{"instance":{…}}`. Fields that Roster does not use are ignored.
    pub fn read(app: AppName, body: &Value) -> Result<Self, Invalid> {
        let info = &body["instance"];
        let field = |name: &str| scalar_string(&info[name]);
        let center = data_center(&info["dataCenterInfo"]);
        let ids = [
            field("instanceId"),
            scalar_string(&center["metadata"]["instance-id"]),
            field("hostName"),
        ];
        let id = ids.into_iter().find(|id| !id.is_empty()).unwrap_or_default();
        let id = InstanceId::new(id).map_err(Invalid::name("instanceId"))?;
        if !["", app.as_str()].contains(&field("app").to_uppercase().as_str()) {
            return Err(Invalid::new("app", format!("must be {app}, as in the path")));
        }
        if field("ipAddr").is_empty() {
            return Err(Invalid::new("ip", "is missing; give it as ipAddr"));
        }
        let plain = port(&info["port"], true)?;
        let secure = port(&info["securePort"], false)?;
        let open = plain.into_iter().chain(secure).find(|(number, is_on)| *is_on && *number > 0);
        let metadata = entries(&info["metadata"]);
        let seconds = |name: &str| {
            scalar_string(&info["leaseInfo"][name]).parse::<u64>().ok().filter(|s| *s > 0)
        };
        let lease = seconds("durationInSecs").unwrap_or(LEASE_SECONDS);
        let renewal = seconds("renewalIntervalInSecs").unwrap_or(RENEWAL_SECONDS);
        let mut stored: Map<String, Value> = STORED_FIELDS
            .iter()
            .map(|name| (name.to_string(), Value::from(field(name).as_str())))
            .filter(|(_, value)| value != "")
            .collect();
        stored.insert("port".into(), port_value(plain.unwrap_or_default()));
        stored.extend(secure.map(|secure| ("securePort".into(), port_value(secure))));
        stored.insert("renewalIntervalInSecs".into(), renewal.into());
        if center["name"] == "Amazon" {
            stored.insert("dataCenterInfo".into(), center);
        }
        let status = |name: &str| {
            let value = Some(field(name).to_uppercase()).filter(|value| !value.is_empty())?;
            Some(status_named(&value).unwrap_or("UNKNOWN"))
        };
        let overridden = status("overriddenStatus").or_else(|| status("overriddenstatus"));
        // Eureka accepts `0.0.0.0`, and its clients then call the instance by its host name.
        let ip = field(if is_wildcard(&field("ipAddr")) { "hostName" } else { "ipAddr" });
        Ok(Self {
            key: InstanceKey::new(app, id),
            ttl_ms: lease.saturating_mul(1000).clamp(TTL_MS_MIN, TTL_MS_MAX),
            profile: Profile {
                ip: address(&ip)?.into(),
                port: open.map_or(0, |(number, _)| number.into()),
                hostname: short_text("hostName", field("hostName"))?,
                zone: short_text("zone", metadata.get("zone").cloned().unwrap_or_default())?,
                weight: 1,
                metadata: Arc::new(metadata),
                ..Profile::default()
            },
            stored,
            standing: EurekaStatus {
                status: status("status").unwrap_or("UP"),
                overridden: overridden.filter(|status| *status != "UNKNOWN"),
            },
            // Java clients parse this timestamp as a signed number, and reject the list if it
            // overflows.
            dirty_ms: field(DIRTY).parse::<i64>().ok().and_then(|ms| ms.try_into().ok()),
        })
    }

    /// Returns whether this registration is outdated, that is, whether its `lastDirtyTimestamp` is
    /// older than that of the registered instance `live`.
    pub fn is_older_than(&self, live: &Instance) -> bool {
        self.dirty_ms.zip(dirty_ms(live)).is_some_and(|(this, live)| this < live)
    }

    /// Builds the instance profile to store for this registration. `live` is the currently
    /// registered instance, if any. If the registration has no `lastDirtyTimestamp`, `now_ms` is
    /// used.
    pub fn profile(&self, live: Option<&Instance>, now_ms: u64) -> Result<Profile, Invalid> {
        let standing = self.standing.after(live.map(EurekaStatus::of));
        let mut metadata = BTreeMap::clone(&self.profile.metadata);
        metadata.extend(standing.overridden.map(|status| (OVERRIDE.into(), status.into())));
        metadata_within(metadata.iter().map(|(key, value)| (key.as_str(), value.as_str())))?;
        let mut stored = self.stored.clone();
        stored.insert(DIRTY.into(), self.dirty_ms.unwrap_or(now_ms).into());
        let payload = serde_json::to_vec(&stored).unwrap_or_default();
        // Leave space for a timestamp with more digits; see `payload_dirtied`.
        if payload.len() + 20 > PAYLOAD_BYTES_MAX {
            let why = "exceeds the size limit; shorten its host names, VIP addresses or URLs";
            return Err(Invalid::new("instance", why));
        }
        let health = standing.health();
        let aliases = aliases(&stored, &self.key.app);
        Ok(Profile {
            metadata: Arc::new(metadata),
            payload,
            health,
            aliases,
            ..self.profile.clone()
        })
    }
}

/// Returns the instance's status as reported to Eureka clients.
pub(crate) fn status(member: &Member<'_>) -> &'static str {
    match member.state {
        State::Draining | State::Maintenance => "OUT_OF_SERVICE",
        State::Up | State::Suspect | State::Starting | State::Unhealthy => {
            EurekaStatus::of(member.instance).status
        }
    }
}

/// Returns an instance in Eureka's JSON format. `action` is Eureka's `actionType`: `ADDED` or
/// `DELETED`.
pub(crate) fn instance(member: &Member<'_>, ttl_ms: u64, action: &str) -> Value {
    let Member { app, id, instance, endpoint, .. } = member;
    let profile = &instance.profile;
    let stored = stored_fields(instance);
    let stored_port = |name: &str| port(&stored[name], false).ok().flatten();
    let metadata = profile.metadata().filter(|(key, _)| is_plain_key(key));
    let metadata: Map<String, Value> =
        metadata.map(|(key, value)| (key.to_owned(), value.into())).collect();
    // Java's clients reject a list with a number that does not fit their type.
    let renewal = stored["renewalIntervalInSecs"].as_u64().filter(|s| i32::try_from(*s).is_ok());
    let dirty_ms = stored[DIRTY].as_u64().filter(|ms| i64::try_from(*ms).is_ok());
    let at_ms = instance.registered_at_ms;
    let mut info = json!({
        "instanceId": id.as_str(),
        "app": app.as_str(),
        "hostName": endpoint.host,
        "ipAddr": endpoint.host,
        "status": status(member),
        "overriddenStatus": EurekaStatus::of(instance).overridden.unwrap_or("UNKNOWN"),
        "port": port_value(stored_port("port").unwrap_or((endpoint.port, true))),
        "securePort": port_value(stored_port("securePort").unwrap_or((SECURE_PORT, false))),
        "countryId": 1,
        "dataCenterInfo": data_center(&stored["dataCenterInfo"]),
        "leaseInfo": {
            "renewalIntervalInSecs": renewal.unwrap_or(ttl_ms / HEARTBEATS_PER_TTL / 1000),
            "durationInSecs": ttl_ms / 1000,
            "registrationTimestamp": at_ms,
            "lastRenewalTimestamp": at_ms,
            "evictionTimestamp": 0,
            "serviceUpTimestamp": at_ms,
        },
        "metadata": metadata,
        "isCoordinatingDiscoveryServer": "false",
        "lastUpdatedTimestamp": at_ms.to_string(),
        DIRTY: dirty_ms.unwrap_or(at_ms).to_string(),
        "actionType": action,
    });
    for name in STORED_FIELDS.into_iter().filter(|name| !FIELDS.contains(name)) {
        if let Some(string) = stored.get(name).filter(|value| value.is_string()) {
            info[name] = string.clone();
        }
    }
    for field in FIELDS {
        if let Some(vips) = vips_in(&stored, member, field) {
            info[field] = vips.into();
        }
    }
    info
}

/// Parses XML into JSON; the inverse of [`write_xml`]. DTDs are rejected.
pub(crate) fn read_xml(body: &[u8]) -> Result<Value, ApiError> {
    if body.iter().filter(|byte| **byte == b'<').count() > TAGS_MAX {
        let why = format!("the body has more than {TAGS_MAX} XML tags; send it as JSON");
        return Err(ApiError::too_large(why));
    }
    let xml = str::from_utf8(body).map_err(|_| ApiError::malformed("the body is not UTF-8"))?;
    let document = Document::parse(xml)
        .map_err(|why| ApiError::malformed(format!("the body is not valid XML: {why}")))?;
    Ok(element_value(document.root()))
}

fn element_value(element: Node<'_, '_>) -> Value {
    let attributes = element.attributes().map(|a| (format!("@{}", a.name()), a.value().into()));
    let children = element.children().filter(Node::is_element);
    let children = children.map(|c| (c.tag_name().name().replace("__", "_"), element_value(c)));
    let mut members: Map<String, Value> = attributes.chain(children).collect();
    let text = element.text().unwrap_or_default();
    if members.is_empty() {
        return text.into();
    }
    if !text.trim().is_empty() {
        members.insert("$".into(), text.trim().into());
    }
    members.into()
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
            escape(xml, &scalar_string(value));
            xml.push('"');
        }
    }
    xml.push('>');
    match value {
        Value::Object(members) => {
            for (key, value) in members.iter().filter(|(key, _)| !key.starts_with('@')) {
                match key.as_str() {
                    "$" => escape(xml, &scalar_string(value)),
                    "overriddenStatus" if name == "instance" => {
                        write_xml(xml, "overriddenstatus", value);
                    }
                    key => write_xml(xml, key, value),
                }
            }
        }
        scalar => escape(xml, &scalar_string(scalar)),
    }
    xml.extend(["</", &name, ">"]);
}

/// Converts a key to a valid XML element name by replacing disallowed characters. This is needed
/// because metadata keys become element names. Underscores are doubled, as in Eureka, whose Java
/// clients undo the doubling.
fn element_name(key: &str) -> String {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.');
    let key = key.replace('_', "__");
    let name: String = key.chars().map(|c| if is_allowed(c) { c } else { '_' }).collect();
    let has_valid_start = name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
    if has_valid_start { name } else { format!("_{name}") }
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
