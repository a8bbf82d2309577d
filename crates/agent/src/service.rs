//! The definition of a service, from the file, the command line or a client of Consul.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use roster_client::Registration;
use roster_registry::limits::{
    METADATA_BYTES_MAX, METADATA_ENTRIES_MAX, PAYLOAD_BYTES_MAX, TEXT_BYTES_MAX, TTL_MS_MAX,
    TTL_MS_MIN, WEIGHT_MAX,
};
use roster_registry::names::{AppName, InstanceId};
use roster_wire::app::dns_label;
use roster_wire::consul::Extras;
use roster_wire::instance::check_tags;
use serde::{Deserialize, Serialize};

use crate::Settings;
use crate::checks::{self, Check};

/// Maximum length of an agent's name, and of a service's id. Together they fit an instance's id.
const NAME_BYTES_MAX: usize = 255;
const ID_BYTES_MAX: usize = 512;

/// Maximum number of checks of one service.
const CHECKS_MAX: usize = 32;

/// Maximum size of a service's [`Extras`], which leaves room for the address of its host.
const EXTRAS_BYTES_MAX: usize = PAYLOAD_BYTES_MAX / 4;

/// A service on the agent's host, which becomes one instance. It is healthy while all its checks
/// pass, and so also without any.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Service {
    /// The app.
    pub name: String,
    /// Unique within the agent; the name by default.
    pub id: Option<String>,
    /// An IP address or a host name; that of the agent by default.
    pub ip: Option<String>,
    /// 0 for none.
    #[serde(default)]
    pub port: u16,
    #[serde(default)]
    pub version: String,
    /// That of the agent by default.
    #[serde(default)]
    pub zone: String,
    /// 1 to 1,024; 1 by default.
    pub weight: Option<u16>,
    #[serde(default)]
    pub metadata: BTreeMap<String, String>,
    #[serde(default)]
    pub tags: Vec<String>,
    /// What only Consul's clients give and read.
    #[serde(default, skip_serializing_if = "Extras::is_empty")]
    pub consul: Extras,
    #[serde(default, rename = "check", deserialize_with = "checks::valid")]
    pub checks: Vec<Check>,
}

impl Service {
    pub fn id(&self) -> &str {
        self.id.as_deref().unwrap_or(&self.name)
    }

    /// Checks the service against the cluster's limits.
    ///
    /// # Errors
    /// A text that names the wrong field.
    pub fn validate(&self) -> Result<(), String> {
        AppName::check(&self.name).map_err(|why| format!("name {why}"))?;
        validate_id("id", self.id(), ID_BYTES_MAX)?;
        self.ip.as_deref().map_or(Ok(()), validate_ip)?;
        validate_text("version", &self.version)?;
        validate_text("zone", &self.zone)?;
        if self.weight.is_some_and(|weight| !(1..=WEIGHT_MAX).contains(&weight)) {
            return Err(format!("weight must be 1 to {WEIGHT_MAX}"));
        }
        let bytes: usize = self.metadata.iter().map(|(key, value)| key.len() + value.len()).sum();
        if self.metadata.len() > METADATA_ENTRIES_MAX || bytes > METADATA_BYTES_MAX {
            return Err(format!(
                "metadata may have {METADATA_ENTRIES_MAX} entries and {METADATA_BYTES_MAX} bytes"
            ));
        }
        check_tags(&self.tags).map_err(|why| format!("tags {why}"))?;
        if self.consul.to_payload().len() > EXTRAS_BYTES_MAX {
            return Err(format!("tagged addresses may have {EXTRAS_BYTES_MAX} bytes as JSON"));
        }
        if self.checks.len() > CHECKS_MAX {
            return Err(format!("a service may have {CHECKS_MAX} checks"));
        }
        let mut ids = BTreeSet::new();
        self.named_checks().try_for_each(|(id, check)| {
            check.validate()?;
            if ids.insert(id.clone()) {
                Ok(())
            } else {
                Err(format!("two checks have the id {id:?}"))
            }
        })
    }

    pub(crate) fn is_privileged(&self) -> bool {
        self.checks.iter().any(Check::is_privileged)
    }

    /// Returns the checks with their ids. As in Consul, a single check is `service:ID`, and several
    /// are `service:ID:1` and so on, unless they have ids of their own.
    pub(crate) fn named_checks(&self) -> impl Iterator<Item = (String, &Check)> {
        self.checks.iter().zip(1..).map(|(check, number)| {
            let by_position = || match self.checks.len() {
                1 => format!("service:{}", self.id()),
                _ => format!("service:{}:{number}", self.id()),
            };
            (check.id.clone().unwrap_or_else(by_position), check)
        })
    }

    /// Returns the instance's record, without its health and its session.
    pub(crate) fn registration(&self, host: &Settings) -> Registration {
        let ip = self.ip.clone().unwrap_or_else(|| host.ip.clone());
        let node_address = Some(host.ip.clone()).filter(|it| *it != ip);
        Registration {
            ip,
            port: self.port,
            hostname: host.name.clone(),
            version: self.version.clone(),
            zone: if self.zone.is_empty() { &host.zone } else { &self.zone }.clone(),
            weight: Some(self.weight.unwrap_or(1)),
            metadata: self.metadata.clone(),
            tags: self.tags.clone(),
            payload: Extras { node_address, ..self.consul.clone() }.to_payload(),
            ..Registration::default()
        }
    }
}

pub(crate) fn validate_host(settings: &Settings) -> Result<(), String> {
    validate_id("the name of the host", &settings.name, NAME_BYTES_MAX)?;
    let ttls = u128::from(TTL_MS_MIN)..=TTL_MS_MAX.into();
    if settings.ttl.is_some_and(|ttl| !ttls.contains(&ttl.as_millis())) {
        return Err("the TTL must be from 1s to 24h".into());
    }
    validate_text("zone", &settings.zone)?;
    validate_ip(&settings.ip)
}

fn validate_text(field: &str, text: &str) -> Result<(), String> {
    if text.len() > TEXT_BYTES_MAX || text.contains(char::is_control) {
        return Err(format!("{field} must be one line of at most {TEXT_BYTES_MAX} bytes"));
    }
    Ok(())
}

fn validate_id(what: &str, id: &str, bytes_max: usize) -> Result<(), String> {
    InstanceId::check(id).map_err(|why| format!("{what} {why}"))?;
    if id.len() > bytes_max {
        return Err(format!("{what} has {} bytes; the limit is {bytes_max}", id.len()));
    }
    Ok(())
}

fn validate_ip(text: &str) -> Result<(), String> {
    match text.parse::<IpAddr>() {
        Ok(ip) if ip.is_unspecified() => {
            Err(format!("ip {text} stands for all interfaces; give the one that others reach"))
        }
        Err(_) if !is_host_name(text) => {
            Err(format!("ip {text:?} must be an IP address or a host name, without a port"))
        }
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Returns whether a text is a host name that every resolver accepts. Go's drops a target of only
/// digits and dots, and returns the others with an error.
pub(crate) fn is_host_name(text: &str) -> bool {
    let name = text.strip_suffix('.').unwrap_or(text);
    name.len() <= 253
        && name.split('.').all(|label| dns_label(label).is_some())
        && name.contains(|c: char| c.is_ascii_alphabetic())
}
