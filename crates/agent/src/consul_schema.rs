//! Consul's JSON schema for services and checks, as used by its agent API and its service files.
//!
//! As in Consul, field names are matched ignoring case and underscores, null counts as absent, and
//! unknown fields are rejected.

use std::collections::BTreeMap;
use std::time::Duration;

use roster_client::CheckStatus;
use roster_registry::duration::Span;
use roster_wire::consul::{Extras, TaggedAddress, Weights};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::checks::Check;
use crate::error::ValidationError;
use crate::service::Service;

/// Consul's default check timeout.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Service fields that are accepted but ignored.
pub(crate) const IGNORED_OF_SERVICE: [&str; 4] = ["Locality", "Namespace", "Partition", "Token"];
/// The fields of a health check that are accepted but ignored.
pub(crate) const IGNORED_OF_CHECK: [&str; 6] =
    ["OutputMaxSize", "ServiceID", "FailuresBeforeWarning", "Namespace", "Partition", "Token"];

/// The fields of a JSON object that have not been consumed yet, keyed by normalized name.
pub(crate) struct Fields(BTreeMap<String, (String, Value)>);

impl Fields {
    pub fn parse(body: &[u8]) -> Result<Self, ValidationError> {
        serde_json::from_slice(body)
            .map(Self::of)
            .map_err(|e| format!("the body is not a JSON object: {e}").into())
    }

    /// Wraps a JSON object and drops its zero-valued fields, which clients send for options that
    /// they do not use.
    pub fn of(object: Map<String, Value>) -> Self {
        let given = object.into_iter().filter(|(_, value)| !is_zero(value));
        Self(given.map(|(name, value)| (plain(&name), (name, value))).collect())
    }

    /// Returns whether the JSON object in `body` contains the field `name`. The field counts as
    /// present even if it has a zero value, such as `null` or `false`.
    pub fn names(body: &[u8], name: &str) -> bool {
        let object = serde_json::from_slice::<Map<_, _>>(body).unwrap_or_default();
        object.keys().any(|key| plain(key) == plain(name))
    }

    pub fn take<T: DeserializeOwned>(&mut self, name: &str) -> Result<Option<T>, ValidationError> {
        let value =
            self.0.remove(&name.to_lowercase()).map(|(_, value)| serde_json::from_value(value));
        value.transpose().map_err(|e| ValidationError::in_field(name, format!("{name}: {e}")))
    }

    /// Consumes a Go duration field, which is either a string such as `15.0s` or a number of
    /// nanoseconds.
    fn duration(&mut self, name: &str) -> Result<Option<Span>, ValidationError> {
        let span = match self.take(name)? {
            Some(Value::String(text)) => text
                .parse()
                .map_err(|why| ValidationError::in_field(name, format!("{name}: {why}")))?,
            Some(other) => {
                let nanos = other.as_u64().ok_or_else(|| {
                    ValidationError::in_field(name, format!("{name} is not a duration"))
                })?;
                Span(Duration::from_nanos(nanos))
            }
            None => return Ok(None),
        };
        Ok(Some(span).filter(|span| !span.0.is_zero()))
    }

    /// Removes the unsupported fields listed in `names`. Fails with the message `why` if one of
    /// them is set to something other than a zero value, such as `0` or `""`. Nested objects are
    /// checked recursively.
    pub fn reject(&mut self, names: &[&str], why: &str) -> Result<(), ValidationError> {
        let mut is_given =
            |name: &str| self.0.remove(&name.to_lowercase()).is_some_and(|it| !is_blank(&it.1));
        names
            .iter()
            .find(|name| is_given(name))
            .map_or(Ok(()), |name| Err(ValidationError::in_field(name, format!("{name}: {why}"))))
    }

    pub fn ignore(&mut self, names: &[&str]) {
        self.0.retain(|key, _| !names.iter().any(|name| name.eq_ignore_ascii_case(key)));
    }

    pub fn end(mut self, ignored: &[&str]) -> Result<(), ValidationError> {
        self.ignore(ignored);
        self.0.into_values().next().map_or(Ok(()), |(name, _)| {
            Err(ValidationError::in_field(&name, format!("unknown field {name:?}")))
        })
    }
}

fn plain(name: &str) -> String {
    name.to_lowercase().replace('_', "")
}

pub(crate) fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Bool(true) => false,
        Value::Number(number) => number.as_u64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}

fn is_blank(value: &Value) -> bool {
    value.as_object().map_or_else(|| is_zero(value), |fields| fields.values().all(is_blank))
}

/// Parses the body of `agent/service/register`.
pub(crate) fn service(fields: Fields) -> Result<Service, ValidationError> {
    service_named_by("Name", fields)
}

/// Parses a service. The `name` argument specifies which JSON field contains the service name.
pub(crate) fn service_named_by(name: &str, mut fields: Fields) -> Result<Service, ValidationError> {
    fields.reject(&["Kind", "Connect", "Proxy"], "Roster has no service mesh")?;
    let weights = fields.take("Weights")?.map(Fields::of).map(weights).transpose()?;
    let addresses: BTreeMap<String, Map<_, _>> =
        fields.take("TaggedAddresses")?.unwrap_or_default();
    let addresses =
        addresses.into_iter().map(|(tag, it)| Ok((tag, tagged_address(Fields::of(it))?)));
    let one = fields.take::<Map<_, _>>("Check")?;
    let more = fields.take::<Vec<Map<_, _>>>("Checks")?.unwrap_or_default();
    let checks = one.into_iter().chain(more).map(Fields::of).filter(|check| !check.0.is_empty());
    let service = Service {
        name: fields
            .take(name)?
            .ok_or_else(|| ValidationError::in_field(name, format!("{name} is missing")))?,
        id: fields.take("ID")?,
        ip: fields.take("Address")?,
        port: fields.take("Port")?.unwrap_or_default(),
        weight: weights.map(Weights::of_instance),
        metadata: fields.take("Meta")?.unwrap_or_default(),
        tags: fields.take("Tags")?.unwrap_or_default(),
        consul: Extras {
            tagged_addresses: addresses.collect::<Result<_, ValidationError>>()?,
            weights: weights.filter(|it| [it.passing, it.warning] != [it.of_instance(); 2]),
            enable_tag_override: fields.take("EnableTagOverride")?.unwrap_or_default(),
            ..Extras::default()
        },
        checks: checks.map(check).collect::<Result<_, _>>()?,
        ..Service::default()
    };
    fields.end(&IGNORED_OF_SERVICE)?;
    service.validate()?;
    Ok(service)
}

fn weights(mut fields: Fields) -> Result<Weights, ValidationError> {
    let passing = fields.take("Passing")?;
    let warning = fields.take("Warning")?;
    fields.end(&[])?;
    // Terraform sends two zeros for no weights.
    let default_warning = u16::from(passing.is_none());
    Ok(Weights { passing: passing.unwrap_or(1), warning: warning.unwrap_or(default_warning) })
}

fn tagged_address(mut fields: Fields) -> Result<TaggedAddress, ValidationError> {
    let address = fields.take("Address")?;
    let port = fields.take("Port")?;
    fields.end(&[])?;
    Ok(TaggedAddress { address: address.unwrap_or_default(), port: port.unwrap_or_default() })
}

/// Parses the body of `agent/check/register`. Returns the id of the service that the check belongs
/// to, or `None` for a check of the host, and the check itself.
pub(crate) fn standalone_check(
    mut fields: Fields,
) -> Result<(Option<String>, Check), ValidationError> {
    let service = fields.take("ServiceID")?;
    let check = check(fields)?;
    let id = check.id.clone().or_else(|| check.name.clone()).ok_or("Name is missing")?;
    Ok((service, Check { id: Some(id), ..check }))
}

fn check(fields: Fields) -> Result<Check, ValidationError> {
    check_running(Vec::new(), fields)
}

/// Parses a health check from `fields`, and uses `command` as the command to run. `command` must be
/// empty unless the check comes from a service file.
pub(crate) fn check_running(
    command: Vec<String>,
    mut fields: Fields,
) -> Result<Check, ValidationError> {
    let commands = ["Args", "ScriptArgs", "Script", "Shell", "DockerContainerID", "OSService"];
    fields.reject(&commands, "a check that runs a command must be defined in a service file")?;
    fields.reject(
        &["UDP", "H2PING", "AliasNode", "AliasService"],
        "Roster supports only HTTP, TCP, GRPC and TTL checks",
    )?;
    let headers: BTreeMap<String, Vec<String>> = fields.take("Header")?.unwrap_or_default();
    let initial =
        fields.take::<String>("Status")?.as_deref().map(status).transpose()?.unwrap_or_default();
    let check = Check {
        id: fields.take("CheckID")?.or(fields.take("ID")?),
        name: fields.take("Name")?,
        notes: fields.take("Notes")?.unwrap_or_default(),
        http: fields.take("HTTP")?,
        follow_redirects: !fields.take("DisableRedirects")?.unwrap_or(false),
        method: fields.take("Method")?,
        headers: headers.into_iter().map(|(name, values)| (name, values.join(", "))).collect(),
        body: fields.take("Body")?.unwrap_or_default(),
        tcp: fields.take("TCP")?,
        grpc: fields.take("GRPC")?,
        tls: fields.take("GRPCUseTLS")?.or(fields.take("TCPUseTLS")?).unwrap_or_default(),
        tls_skip_verify: fields.take("TLSSkipVerify")?.unwrap_or_default(),
        tls_server_name: fields.take("TLSServerName")?,
        command,
        ttl: fields.duration("TTL")?,
        interval: fields.duration("Interval")?,
        timeout: Some(fields.duration("Timeout")?.unwrap_or(Span(TIMEOUT))),
        healthy_after: fields.take("SuccessBeforePassing")?,
        unhealthy_after: Some(fields.take("FailuresBeforeCritical")?.unwrap_or(1)),
        starts_healthy: initial != CheckStatus::Critical,
        starts_with_warning: initial == CheckStatus::Warning,
        warnings: true,
        deregister_after: fields.duration("DeregisterCriticalServiceAfter")?,
        ..Check::default()
    };
    fields.end(&IGNORED_OF_CHECK)?;
    check.validate()?;
    Ok(check)
}

/// Parses the field `Status` of a check.
pub(crate) fn status(word: &str) -> Result<CheckStatus, ValidationError> {
    CheckStatus::ALL.into_iter().find(|status| status.as_str() == word).ok_or_else(|| {
        ValidationError::in_field(
            "Status",
            format!("Status {word:?} is not passing, warning or critical"),
        )
    })
}
