//! Parses Consul's service files. Each service and check is converted to the JSON format that
//! Consul's agent API uses. This lets [`consul_schema`] define the fields and defaults for both
//! files and API requests.

mod hcl;
mod json;
mod tree;

use serde_json::{Value, json};

use super::content::{At, Content};
use crate::checks::Check;
use crate::consul_schema::{self, Fields, IGNORED_OF_CHECK, IGNORED_OF_SERVICE};
use crate::service::Service;
use tree::{Node, NodeKind, Object, is_named, quoted};

/// Consul's default timeout for a check that runs a command.
const COMMAND_TIMEOUT: &str = "30s";

/// Consul agent settings, each paired with the Roster option that replaces it.
const OPTIONS: [(&str, &str); 8] = [
    ("datacenter", "--datacenter on the nodes"),
    ("client_addr", "--listen and --dns"),
    ("node_name", "--hostname"),
    ("advertise_addr", "--ip"),
    ("retry_join", "--endpoint"),
    ("start_join", "--endpoint"),
    ("data_dir", "--data-dir"),
    ("domain", "--dns-zone"),
];

const NO_MESH: &str = "Roster has no service mesh";

pub(super) fn parse_json(text: &str) -> Result<Content, At<String>> {
    let mut content = Content::default();
    let mut duplicates = Vec::new();
    let top = json::parse(text, &mut duplicates)?;
    for (at, key) in duplicates {
        content.ignore(at, &quoted(&key), "the key appears again later, and the last value wins");
    }
    content.add_file(top).map(|()| content)
}

pub(super) fn parse_hcl(text: &str) -> Result<Content, At<String>> {
    let mut duplicates = Vec::new();
    let is_json = text.trim_start().starts_with('{');
    let top = if is_json { json::parse(text, &mut duplicates) } else { hcl::parse(text) };
    let mut content = Content::default();
    // Ignore syntax errors in files that only configure Consul's agent, so that users need not edit
    // them.
    if top.is_err() && !may_have_services(text) {
        content.ignore(0, "this file", "the file defines no services or checks");
        return Ok(content);
    }
    let top = top?;
    // In `.hcl` files, Consul merges some duplicate keys instead of using the last one.
    if let Some((at, key)) = duplicates.first() {
        return Err((*at, tree::twice(key)));
    }
    content.add_file(top).map(|()| content)
}

/// Returns whether a file might define services or checks. It returns false only if none of the
/// relevant keys appears anywhere, in any letter case.
fn may_have_services(text: &str) -> bool {
    let mut words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let is_key =
        |word| ["service", "services", "check", "checks"].iter().any(|it| is_named(word, it));
    text.contains('\\') || words.any(is_key)
}

impl Content {
    fn ignore(&mut self, at: usize, what: &str, why: &str) {
        self.without_effect.push((at, format!("{what} has no effect: {why}")));
    }

    fn ignore_fields(&mut self, object: &mut Object, names: &[&str], why: &str) {
        for (key, node) in object.take(names) {
            self.ignore(node.at, &quoted(&key), why);
        }
    }

    fn add_file(&mut self, top: Node) -> Result<(), At<String>> {
        let mut top = match top.kind {
            NodeKind::Object(fields) => Object { at: top.at, fields },
            NodeKind::Plain(Value::Null) => return Ok(()),
            _ => return Err((top.at, r#"write one object, as in `{"services": […]}`"#.into())),
        };
        for service in top.take_objects("services", "service")? {
            self.add_service(service)?;
        }
        for check in top.take_objects("checks", "check")? {
            self.add_check(check)?;
        }
        for (key, node) in top.fields {
            let why = match OPTIONS.iter().find(|(name, _)| is_named(&key, name)) {
                Some((_, option)) => format!("use {option} instead"),
                None => "only services and checks are read".into(),
            };
            self.ignore(node.at, &quoted(&key), &why);
        }
        Ok(())
    }

    fn add_service(&mut self, mut object: Object) -> Result<(), At<String>> {
        if !object.take(&["kind"]).is_empty() {
            self.ignore(object.at, "a proxy or gateway", NO_MESH);
            return Ok(());
        }
        self.ignore_fields(&mut object, &["connect", "proxy"], NO_MESH);
        self.ignore_fields(&mut object, &IGNORED_OF_SERVICE, "Roster has no equivalent");
        if let Some(Node { at, kind: NodeKind::Plain(Value::Bool(true)) }) =
            object.find("enable_tag_override")
        {
            self.ignore(
                *at,
                "`enable_tag_override`",
                "the agent reverts external changes to the tags",
            );
        }
        let checks = object.take_objects("checks", "check")?.into_iter().map(|mut check| {
            self.ignore_fields(
                &mut check,
                &["service_id"],
                "a nested check always belongs to the enclosing service",
            );
            self.check(check)
        });
        let checks = checks.collect::<Result<_, _>>()?;
        let mut fields = object.to_json()?;
        // The `warning` weight defaults to 1 in files, but to 0 in the API.
        let weights = fields.iter_mut().find(|(key, _)| is_named(key, "weights"));
        if let Some((_, Value::Object(weights))) = weights
            && !weights.keys().any(|key| is_named(key, "warning"))
        {
            weights.insert("warning".into(), json!(1));
        }
        let service =
            consul_schema::service(Fields::of(fields)).map_err(|why| object.locate(why))?;
        self.services.push((object.at, Service { checks, ..service }));
        Ok(())
    }

    /// Adds a top-level check, which refers to its service by `service_id`, or is a check of the host.
    fn add_check(&mut self, mut object: Object) -> Result<(), At<String>> {
        let at = object.at;
        let service = object.take_value(&["service_id"])?;
        let check = self.check(object)?;
        let id = check.id.clone().or_else(|| check.name.clone());
        let id = id.ok_or((at, "a check outside a service needs an `id` or a `name`".into()))?;
        self.checks.push((at, (service, Check { id: Some(id), ..check })));
        Ok(())
    }

    fn check(&mut self, mut object: Object) -> Result<Check, At<String>> {
        // Fail instead of ignoring the check, because its service would then appear healthy.
        if let Some((key, node)) =
            object.take(&["script", "docker_container_id", "os_service"]).first()
        {
            let fix = r#"use a command that runs on this host, such as `args = ["sh", "-c", "…"]`"#;
            return Err((node.at, format!("checks that use `{key}` are not supported; {fix}")));
        }
        self.ignore_fields(&mut object, &["shell"], "`args` run without a shell");
        self.ignore_fields(&mut object, &IGNORED_OF_CHECK, "Roster has no equivalent");
        let command: Vec<String> = object.take_value(&["args", "script_args"])?.unwrap_or_default();
        let mut fields = object.to_json()?;
        if !command.is_empty() && object.find("timeout").is_none() {
            fields.insert("timeout".into(), json!(COMMAND_TIMEOUT));
        }
        consul_schema::check_running(command, Fields::of(fields)).map_err(|why| object.locate(why))
    }
}
