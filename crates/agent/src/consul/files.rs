//! Consul's service files. Each service and check is brought into the shape that it has in the
//! agent's API, so [`messages`] knows the fields and their defaults for both.

mod hcl;
mod json;
mod tree;

use serde_json::{Value, json};

use super::messages::{self, Fields, IGNORED_OF_CHECK, IGNORED_OF_SERVICE};
use crate::file::{At, Content};
use crate::{Check, Service};
use tree::{Node, Object, Shape, is_named};

/// Consul's timeout of a check that runs a command.
const COMMAND_TIMEOUT: &str = "30s";

/// Settings of Consul's agent, and the options that take their place.
const OPTIONS: [(&str, &str); 8] = [
    ("datacenter", "the nodes --datacenter"),
    ("client_addr", "--listen and --dns"),
    ("node_name", "--hostname"),
    ("advertise_addr", "--ip"),
    ("retry_join", "--endpoint"),
    ("start_join", "--endpoint"),
    ("data_dir", "--data-dir"),
    ("domain", "--dns-zone"),
];

const NO_MESH: &str = "Roster has no service mesh";

pub(crate) fn parse_json(text: &str) -> Result<Content, At<String>> {
    let mut content = Content::default();
    let mut repeated = Vec::new();
    let top = json::parse(text, &mut repeated)?;
    for (at, key) in repeated {
        content.ignore(at, &quoted(&key), "a later one replaces it");
    }
    content.add_file(top).map(|()| content)
}

pub(crate) fn parse_hcl(text: &str) -> Result<Content, At<String>> {
    let mut repeated = Vec::new();
    let is_json = text.trim_start().starts_with('{');
    let top = if is_json { json::parse(text, &mut repeated) } else { hcl::parse(text) };
    let mut content = Content::default();
    // The settings of Consul's agent need not be changed for Roster's sake.
    if top.is_err() && !may_have_services(text) {
        content.ignore(0, "this file", "it has no service or check");
        return Ok(content);
    }
    let top = top?;
    // Here Consul does not take the last one, but joins some of them.
    if let Some((at, key)) = repeated.first() {
        return Err((*at, tree::twice(key)));
    }
    content.add_file(top).map(|()| content)
}

/// Returns false if a text has none of the keys that are read, in any place or spelling.
fn may_have_services(text: &str) -> bool {
    let mut words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let is_key =
        |word| ["service", "services", "check", "checks"].iter().any(|it| is_named(word, it));
    text.contains('\\') || words.any(is_key)
}

fn quoted(key: &str) -> String {
    format!("`{}`", key.escape_debug())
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
        let mut top = match top.shape {
            Shape::Object(fields) => Object { at: top.at, fields },
            Shape::Plain(Value::Null) => return Ok(()),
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
                Some((_, option)) => format!("give {option} instead"),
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
        self.ignore_fields(&mut object, &IGNORED_OF_SERVICE, "Roster has nothing like it");
        let warning = object.find("weights").and_then(|weights| match &weights.shape {
            Shape::Object(fields) => fields.iter().find(|(key, _)| is_named(key, "warning")),
            Shape::Plain(_) | Shape::List(_) => None,
        });
        if let Some((_, node)) = warning {
            self.ignore(node.at, "the weight `warning`", "a service passes or fails");
        }
        if let Some(Node { at, shape: Shape::Plain(Value::Bool(true)) }) =
            object.find("enable_tag_override")
        {
            self.ignore(
                *at,
                "`enable_tag_override`",
                "the agent undoes what others change in its tags",
            );
        }
        let checks = object.take_objects("checks", "check")?.into_iter().map(|mut check| {
            self.ignore_fields(&mut check, &["service_id"], "the check is inside a service");
            self.check(check)
        });
        let checks = checks.collect::<Result<_, _>>()?;
        let mut fields = object.to_json()?;
        // Over the API, a missing one is 0.
        let weights = fields.iter_mut().find(|(key, _)| is_named(key, "weights"));
        if let Some((_, Value::Object(weights))) = weights
            && !weights.keys().any(|key| is_named(key, "warning"))
        {
            weights.insert("warning".into(), json!(1));
        }
        let service = messages::service(Fields::of(fields)).map_err(|why| object.locate(why))?;
        self.services.push((object.at, Service { checks, ..service }));
        Ok(())
    }

    /// Adds a check that stands outside the services.
    fn add_check(&mut self, mut object: Object) -> Result<(), At<String>> {
        let at = object.at;
        let Some(service) = object.take_value(&["service_id"])? else {
            let why = "Roster has no checks of a whole node; give each service one of its own";
            self.ignore(at, "a check without `service_id`", why);
            return Ok(());
        };
        let check = self.check(object)?;
        let id = check.id.clone().or_else(|| check.name.clone());
        let id = id.ok_or((at, "a check outside a service needs an `id` or a `name`".into()))?;
        self.checks.push((at, (service, Check { id: Some(id), ..check })));
        Ok(())
    }

    fn check(&mut self, mut object: Object) -> Result<Check, At<String>> {
        // Without such a check, its service would pass for healthy.
        if let Some((key, node)) =
            object.take(&["script", "docker_container_id", "os_service"]).first()
        {
            let mend = r#"write a command for this host, as in `args = ["sh", "-c", "…"]`"#;
            return Err((node.at, format!("Roster has no checks with `{key}`; {mend}")));
        }
        self.ignore_fields(&mut object, &["shell"], "`args` run without a shell");
        self.ignore_fields(&mut object, &IGNORED_OF_CHECK, "Roster has nothing like it");
        let command: Vec<String> = object.take_value(&["args", "script_args"])?.unwrap_or_default();
        let mut fields = object.to_json()?;
        if !command.is_empty() && object.find("timeout").is_none() {
            fields.insert("timeout".into(), json!(COMMAND_TIMEOUT));
        }
        messages::check_running(command, Fields::of(fields)).map_err(|why| object.locate(why))
    }
}
