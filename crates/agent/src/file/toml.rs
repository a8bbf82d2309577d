//! Parses Roster's TOML service files, and suggests fixes for common mistakes.

use serde::Deserialize;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::content::{At, Content};
use crate::checks::Check;
use crate::service::Service;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default)]
    service: Vec<Spanned<Service>>,
    #[serde(default)]
    host_check: Vec<Spanned<Check>>,
}

/// The kinds of tables in a file.
#[derive(Clone, Copy)]
enum Table {
    Top,
    Service,
    Check,
    /// A table of string values: a service's `metadata` or a check's `headers`.
    Strings,
}

pub(super) fn parse(text: &str) -> Result<Content, At<String>> {
    let file: File = toml::from_str(text).map_err(|e| explain(text, &e))?;
    // Deserialization also accepts keys that are meant only for the data directory. Reject them
    // here.
    let top = DeTable::parse(text).ok();
    top.and_then(|top| first_mistake(Table::Top, top.get_ref())).map_or(Ok(()), Err)?;
    let services = file.service.into_iter().map(|it| (it.span().start, it.into_inner()));
    let checks = file.host_check.into_iter().map(|check| {
        let at = check.span().start;
        let check = check.into_inner();
        check.validate().map_err(|why| (at, why.message))?;
        let id = check.id.clone().or_else(|| check.name.clone());
        let id = id.ok_or((at, "a check of the host needs an `id` or a `name`".to_owned()))?;
        Ok((at, (None, Check { id: Some(id), ..check })))
    });
    let checks = checks.collect::<Result<_, At<String>>>()?;
    Ok(Content { services: services.collect(), checks, ..Content::default() })
}

fn explain(text: &str, error: &toml::de::Error) -> At<String> {
    let at = error.span().unwrap_or_default().start;
    let line = text.split('\n').nth(text.bytes().take(at).filter(|it| *it == b'\n').count());
    let line = line.unwrap_or_default().trim();
    let mistake = match DeTable::parse(text) {
        Ok(top) => first_mistake(Table::Top, top.get_ref()),
        Err(_) if line == "[service]" || line == "[service.check]" => {
            Some((at, format!("write `[{line}]`, with two brackets")))
        }
        Err(_) if line.starts_with('{') || line.ends_with('{') && !line.contains('=') => {
            Some((at, "this is not TOML; Consul files must be named *.json or *.hcl".into()))
        }
        Err(_) => None,
    };
    mistake.unwrap_or_else(|| (at, error.message().into()))
}

fn first_mistake(table: Table, entries: &DeTable<'_>) -> Option<At<String>> {
    let mistakes = entries.iter().filter_map(|(key, value)| {
        let at = key.span().start;
        let key = &**key.get_ref();
        let value = value.get_ref();
        let inner = match (table, key) {
            (Table::Top, "service") => Some(Table::Service),
            (Table::Service, "check") | (Table::Top, "host_check") => Some(Table::Check),
            (Table::Service, "metadata") | (Table::Check, "headers") => Some(Table::Strings),
            _ => None,
        };
        suggest_fix(table, key, value).map(|fix| (at, fix)).or_else(|| {
            let items = value.as_array().into_iter().flatten().map(Spanned::get_ref);
            let tables = items.chain([value]).filter_map(DeValue::as_table);
            tables.filter_map(|entries| first_mistake(inner?, entries)).min()
        })
    });
    mistakes.min()
}

/// Returns a suggested fix if the entry is a known mistake.
fn suggest_fix(table: Table, key: &str, value: &DeValue<'_>) -> Option<String> {
    let instead = |right: &str| format!("write `{right}` instead of `{key}`");
    let list = |example: &str| format!("`{key}` is a list; write `{key} = {example}`");
    Some(match (table, key) {
        (Table::Top, "service") if value.is_array() => return None,
        (Table::Top, "service" | "services") => {
            "begin each service with `[[service]]`, with two brackets".into()
        }
        (Table::Service, "check") if value.is_array() => return None,
        (Table::Top | Table::Service, "check" | "checks") => {
            "begin each check with `[[service.check]]` (double brackets) below its service; \
             alternatively, write `check = [{ … }]` in the service. A check of the host begins with \
             `[[host_check]]`"
                .into()
        }
        (Table::Top, "name" | "id" | "ip" | "port") => {
            format!("`{key}` belongs to a service; write `[[service]]` above it")
        }
        (Table::Service, "http" | "tcp" | "grpc" | "command" | "ttl" | "interval" | "timeout") => {
            format!("`{key}` belongs to a check; write `[[service.check]]` above it")
        }
        (Table::Check, "ip" | "port" | "version" | "zone" | "weight" | "metadata" | "tags") => {
            format!("`{key}` belongs to the service; move it above `[[service.check]]`")
        }
        (Table::Service, "consul") | (Table::Check, "avoids_loopback") => {
            format!(
                "unknown field `{key}`; /usr/share/doc/roster/docs/guides/agent.md lists the keys"
            )
        }
        (Table::Service, "address") => instead("ip"),
        (Table::Service, "meta") => instead("metadata"),
        (Table::Service, "weights") => instead("weight = 10"),
        (Table::Check, "args") => instead("command"),
        (Table::Check, "header") => instead("headers"),
        (Table::Check, "deregister_critical_service_after") => instead("deregister_after"),
        (Table::Service, "tags") if !value.is_array() => list(r#"["a", "b"]"#),
        (Table::Check, "command") if !value.is_array() => list(r#"["command", "argument"]"#),
        (Table::Check, "status") if !value.is_array() => list("[200, 204]"),
        (Table::Service, "metadata") | (Table::Check, "headers") if !value.is_table() => {
            format!("`{key}` must be a single table; write `{key} = {{ key = \"value\" }}`")
        }
        (Table::Service, "port" | "weight") if value.is_str() => {
            format!("`{key}` is a number; write it without quotes")
        }
        (Table::Check, "ttl" | "interval" | "timeout" | "jitter" | "deregister_after")
            if !value.is_str() =>
        {
            format!("`{key}` needs a unit and quotes, as in `{key} = \"5s\"`")
        }
        (Table::Strings, _) if value.is_table() => {
            format!("a key with dots needs quotes, as in `\"{}.x\" = …`", key.escape_debug())
        }
        (Table::Service, "name" | "id" | "version" | "zone") | (Table::Strings, _)
            if !value.is_str() =>
        {
            format!("`{}` must be a string; put its value in quotes", key.escape_debug())
        }
        _ => return None,
    })
}
