//! The bodies of Consul's agent API. As in Consul, the names of fields are matched in any case and
//! with or without underscores, null counts as absent, and an unknown field is rejected.

use std::collections::BTreeMap;
use std::time::Duration;

use roster_registry::duration::Span;
use roster_wire::consul::{Extras, TaggedAddress, Weights};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::{Check, Service};

/// Consul's timeout of a check.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Fields of a service and of a check that are accepted and have no effect.
pub(super) const IGNORED_OF_SERVICE: [&str; 4] = ["Locality", "Namespace", "Partition", "Token"];
pub(super) const IGNORED_OF_CHECK: [&str; 6] =
    ["OutputMaxSize", "ServiceID", "FailuresBeforeWarning", "Namespace", "Partition", "Token"];

/// The fields of an object that are not taken yet, by their names in lower case.
pub(super) struct Fields(BTreeMap<String, (String, Value)>);

impl Fields {
    pub fn parse(body: &[u8]) -> Result<Self, String> {
        serde_json::from_slice(body)
            .map(Self::of)
            .map_err(|e| format!("the body is not a JSON object: {e}"))
    }

    /// Clients send the zero values of the fields that they do not use.
    pub fn of(object: Map<String, Value>) -> Self {
        let given = object.into_iter().filter(|(_, value)| !is_zero(value));
        Self(given.map(|(name, value)| (plain(&name), (name, value))).collect())
    }

    /// Returns whether a body has a field, even with a zero value.
    pub fn names(body: &[u8], name: &str) -> bool {
        let object = serde_json::from_slice::<Map<_, _>>(body).unwrap_or_default();
        object.keys().any(|key| plain(key) == plain(name))
    }

    pub fn take<T: DeserializeOwned>(&mut self, name: &str) -> Result<Option<T>, String> {
        let value =
            self.0.remove(&name.to_lowercase()).map(|(_, value)| serde_json::from_value(value));
        value.transpose().map_err(|e| format!("{name}: {e}"))
    }

    /// Takes a duration of Go: a text such as `15.0s`, or nanoseconds.
    fn duration(&mut self, name: &str) -> Result<Option<Span>, String> {
        let span = match self.take(name)? {
            Some(Value::String(text)) => text.parse().map_err(|why| format!("{name}: {why}"))?,
            Some(other) => {
                let nanos = other.as_u64().ok_or_else(|| format!("{name} is not a duration"))?;
                Span(Duration::from_nanos(nanos))
            }
            None => return Ok(None),
        };
        Ok(Some(span).filter(|span| !span.0.is_zero()))
    }

    /// Takes fields that may only have zero values, at any depth.
    pub fn reject(&mut self, names: &[&str], why: &str) -> Result<(), String> {
        let mut is_given =
            |name: &str| self.0.remove(&name.to_lowercase()).is_some_and(|it| !is_blank(&it.1));
        names
            .iter()
            .find(|name| is_given(name))
            .map_or(Ok(()), |name| Err(format!("{name}: {why}")))
    }

    pub fn ignore(&mut self, names: &[&str]) {
        self.0.retain(|key, _| !names.iter().any(|name| name.eq_ignore_ascii_case(key)));
    }

    pub fn end(mut self, ignored: &[&str]) -> Result<(), String> {
        self.ignore(ignored);
        self.0
            .into_values()
            .next()
            .map_or(Ok(()), |(name, _)| Err(format!("unknown field {name:?}")))
    }
}

fn plain(name: &str) -> String {
    name.to_lowercase().replace('_', "")
}

pub(super) fn is_zero(value: &Value) -> bool {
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
pub(super) fn service(fields: Fields) -> Result<Service, String> {
    service_named_by("Name", fields)
}

/// Parses a service whose name is in this field.
pub(super) fn service_named_by(name: &str, mut fields: Fields) -> Result<Service, String> {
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
        name: fields.take(name)?.ok_or_else(|| format!("{name} is missing"))?,
        id: fields.take("ID")?,
        ip: fields.take("Address")?,
        port: fields.take("Port")?.unwrap_or_default(),
        weight: weights.map(Weights::of_instance),
        metadata: fields.take("Meta")?.unwrap_or_default(),
        tags: fields.take("Tags")?.unwrap_or_default(),
        consul: Extras {
            tagged_addresses: addresses.collect::<Result<_, String>>()?,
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

fn weights(mut fields: Fields) -> Result<Weights, String> {
    let passing = fields.take("Passing")?;
    let warning = fields.take("Warning")?;
    fields.end(&[])?;
    Ok(Weights { passing: passing.unwrap_or(1), warning: warning.unwrap_or(0) })
}

fn tagged_address(mut fields: Fields) -> Result<TaggedAddress, String> {
    let address = fields.take("Address")?;
    let port = fields.take("Port")?;
    fields.end(&[])?;
    Ok(TaggedAddress { address: address.unwrap_or_default(), port: port.unwrap_or_default() })
}

/// Parses the body of `agent/check/register` into the id of a service and its check.
pub(super) fn check_of_service(mut fields: Fields) -> Result<(String, Check), String> {
    let service = fields
        .take("ServiceID")?
        .ok_or("ServiceID is missing: Roster has no checks of a whole host")?;
    let check = check(fields)?;
    let id = check.id.clone().or_else(|| check.name.clone()).ok_or("Name is missing")?;
    Ok((service, Check { id: Some(id), ..check }))
}

fn check(fields: Fields) -> Result<Check, String> {
    check_running(Vec::new(), fields)
}

/// Parses a check, and gives it a command, which only a file may have.
pub(super) fn check_running(command: Vec<String>, mut fields: Fields) -> Result<Check, String> {
    let commands = ["Args", "ScriptArgs", "Script", "Shell", "DockerContainerID", "OSService"];
    fields.reject(&commands, "a check that runs a command can only be in the agent's file")?;
    fields.reject(
        &["UDP", "H2PING", "AliasNode", "AliasService"],
        "Roster has HTTP, TCP, GRPC and TTL",
    )?;
    let headers: BTreeMap<String, Vec<String>> = fields.take("Header")?.unwrap_or_default();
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
        starts_healthy: fields
            .take::<String>("Status")?
            .map_or(Ok(false), |status| passes(&status))?,
        deregister_after: fields.duration("DeregisterCriticalServiceAfter")?,
        ..Check::default()
    };
    fields.end(&IGNORED_OF_CHECK)?;
    check.validate()?;
    Ok(check)
}

/// Returns whether a status of Consul is healthy. A service with a warning stays in Consul's DNS.
pub(super) fn passes(status: &str) -> Result<bool, String> {
    match status {
        "passing" | "warning" => Ok(true),
        "critical" => Ok(false),
        _ => Err(format!("Status {status:?} is not passing, warning or critical")),
    }
}
