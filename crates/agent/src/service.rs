//! The definition of a service, which comes from a file, the command line or a Consul client.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use roster_client::Registration;
use roster_registry::limits::{
    CHECK_RESULTS_MAX, METADATA_BYTES_MAX, METADATA_ENTRIES_MAX, PAYLOAD_BYTES_MAX, TEXT_BYTES_MAX,
    TTL_MS_MAX, TTL_MS_MIN, WEIGHT_MAX,
};
use roster_registry::names::{AppName, InstanceId};
use roster_wire::app::dns_label;
use roster_wire::consul::Extras;
use roster_wire::instance::check_tags;
use serde::{Deserialize, Serialize};

use crate::checks::{self, Check};
use crate::error::ValidationError;
use crate::settings::Settings;

/// Maximum length of the host name. Together with the service id, it must fit into an instance id.
const NAME_BYTES_MAX: usize = 255;

/// Maximum length of a service id.
const ID_BYTES_MAX: usize = 512;

/// Maximum number of checks of one service.
const CHECKS_MAX: usize = 32;

/// Maximum number of checks of the host itself. An instance of a tenant lists its own checks, the
/// tenant's and the host's, which must not exceed [`CHECK_RESULTS_MAX`] together.
pub(crate) const HOST_CHECKS_MAX: usize = 16;

const _: () = assert!(CHECKS_MAX + 2 * HOST_CHECKS_MAX <= CHECK_RESULTS_MAX);

/// Maximum size of a service's [`Extras`]. They are stored in the instance's `payload` field, which
/// must also have space for the host's address.
const EXTRAS_BYTES_MAX: usize = PAYLOAD_BYTES_MAX / 4;

/// A service on the agent's host, which is registered as one instance. It is healthy while all of
/// its checks pass. A service without checks is always healthy.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Service {
    /// The name of the app that the service belongs to.
    pub name: String,
    /// The service id, unique within the agent. Defaults to `name`.
    pub id: Option<String>,
    /// The service's IP address or host name. Defaults to the agent's address.
    pub ip: Option<String>,
    /// The service's port, or 0 if it has none.
    #[serde(default)]
    pub port: u16,
    #[serde(default)]
    pub version: String,
    /// The availability zone. Defaults to the agent's zone.
    #[serde(default)]
    pub zone: String,
    /// The load-balancing weight, from 1 to 1,024. Defaults to 1.
    pub weight: Option<u16>,
    #[serde(default)]
    pub metadata: BTreeMap<String, String>,
    #[serde(default)]
    pub tags: Vec<String>,
    /// Additional fields that only Consul clients set and read.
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
    /// Fails with a message that names the invalid field.
    pub fn validate(&self) -> Result<(), ValidationError> {
        AppName::check(&self.name)
            .map_err(|why| ValidationError::in_field("name", format!("name {why}")))?;
        validate_id("id", self.id(), ID_BYTES_MAX)
            .map_err(|why| ValidationError::in_field("id", why))?;
        self.ip.as_deref().map_or(Ok(()), validate_ip)?;
        validate_line("version", &self.version)?;
        validate_line("zone", &self.zone)?;
        if self.weight.is_some_and(|weight| !(1..=WEIGHT_MAX).contains(&weight)) {
            return Err(format!("weight must be 1 to {WEIGHT_MAX}").into());
        }
        let bytes: usize = self.metadata.iter().map(|(key, value)| key.len() + value.len()).sum();
        if self.metadata.len() > METADATA_ENTRIES_MAX || bytes > METADATA_BYTES_MAX {
            return Err(format!(
                "metadata is limited to {METADATA_ENTRIES_MAX} entries and {METADATA_BYTES_MAX} bytes"
            )
            .into());
        }
        check_tags(&self.tags)
            .map_err(|why| ValidationError::in_field("tags", format!("tags {why}")))?;
        if self.consul.to_payload().len() > EXTRAS_BYTES_MAX {
            return Err(format!(
                "tagged addresses are limited to {EXTRAS_BYTES_MAX} bytes as JSON"
            )
            .into());
        }
        if self.checks.len() > CHECKS_MAX {
            return Err(format!("a service may have at most {CHECKS_MAX} checks").into());
        }
        let mut ids = BTreeSet::new();
        self.named_checks().try_for_each(|(id, check)| {
            check.validate()?;
            if ids.insert(id.clone()) {
                Ok(())
            } else {
                Err(format!("two checks have the id {id:?}").into())
            }
        })
    }

    pub(crate) fn is_privileged(&self) -> bool {
        self.checks.iter().any(Check::is_privileged)
    }

    /// Returns the checks with their ids. A check without an explicit id gets a default id, as in
    /// Consul. The default is `service:ID` if the service has only one check. Otherwise, the
    /// defaults are `service:ID:1`, `service:ID:2` and so on.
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
    validate_line("zone", &settings.zone)?;
    validate_ip(&settings.ip)
}

fn validate_line(field: &str, value: &str) -> Result<(), String> {
    if value.len() > TEXT_BYTES_MAX || value.contains(char::is_control) {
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

fn validate_ip(address: &str) -> Result<(), String> {
    match address.parse::<IpAddr>() {
        Ok(ip) if ip.is_unspecified() => Err(format!(
            "ip {address} is a wildcard address; use an address that other hosts can reach"
        )),
        Err(_) if !is_host_name(address) => {
            Err(format!("ip {address:?} must be an IP address or a host name, without a port"))
        }
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Returns whether a string is a host name that every resolver accepts. Names with only digits and
/// dots are excluded: Go's resolver drops such an SRV target, and returns an error along with the
/// remaining targets.
pub(crate) fn is_host_name(address: &str) -> bool {
    let name = address.strip_suffix('.').unwrap_or(address);
    name.len() <= 253
        && name.split('.').all(|label| dns_label(label).is_some())
        && name.contains(|c: char| c.is_ascii_alphabetic())
}
