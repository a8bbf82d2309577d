//! Kubernetes-style label selectors, the syntax of `?filter=`.
//!
//! ```text
//! selector    = [ requirement { "," requirement } ]
//! requirement = [ "!" ] key
//!             | key ( "=" | "==" | "!=" ) [ value ]
//!             | key ( "in" | "notin" ) "(" [ value ] { "," [ value ] } ")"
//! ```
//!
//! A key refers to the instance field of that name or, if there is none, to a metadata entry. The
//! prefix `metadata.` always selects a metadata entry. Unlike in Kubernetes, keys and values may
//! contain any characters except white space and [`RESERVED`], because ids and metadata can too.

use roster_registry::catalog::{Instance, State};
use roster_registry::names::{AppName, InstanceId};

use crate::error::Invalid;

/// Maximum length of a selector in bytes.
const SELECTOR_BYTES_MAX: usize = 1024;

/// Maximum number of requirements in a selector. The limit bounds the cost of matching, because
/// each requirement may need a scan of the instance's metadata.
const REQUIREMENTS_MAX: usize = 16;

/// The characters that cannot appear in a key or a value. Some of them have no meaning in the
/// selector grammar. They are reserved so that an expression in another query language causes an
/// error instead of silently matching nothing.
const RESERVED: &str = ",()[]=!<>&|*~\"'";

const EXAMPLE: &str = "zone=a,version in (1,2),!canary";

/// A parsed label selector. An instance matches if it meets all of the requirements.
pub(crate) struct Selector(Vec<Requirement>);

struct Requirement {
    key: Key,
    /// The values that the key may have. If `None`, the key only needs to exist.
    values: Option<Vec<String>>,
    is_negated: bool,
}

enum Key {
    App,
    Id,
    Ip,
    Port,
    Hostname,
    Version,
    Zone,
    Weight,
    State,
    /// Matches against each of the instance's tags.
    Tag,
    Metadata(String),
}

impl Key {
    fn new(word: &str) -> Self {
        match word {
            "app" => Self::App,
            "id" => Self::Id,
            "ip" => Self::Ip,
            "port" => Self::Port,
            "hostname" => Self::Hostname,
            "version" => Self::Version,
            "zone" => Self::Zone,
            "weight" => Self::Weight,
            "state" => Self::State,
            "tag" => Self::Tag,
            _ => Self::Metadata(word.strip_prefix("metadata.").unwrap_or(word).to_owned()),
        }
    }
}

impl Selector {
    pub fn parse(source: &str) -> Result<Self, Invalid> {
        let invalid = |why: String| Invalid::new("filter", why);
        if source.len() > SELECTOR_BYTES_MAX {
            return Err(invalid(format!("is over the limit of {SELECTOR_BYTES_MAX} bytes")));
        }
        let mut parser = Parser { rest: source.trim_start() };
        let requirements =
            parser.selector().map_err(|expected| invalid(parser.explain(source, expected)))?;
        if requirements.len() > REQUIREMENTS_MAX {
            return Err(invalid(format!("is over the limit of {REQUIREMENTS_MAX} requirements")));
        }
        Ok(Self(requirements))
    }

    pub fn matches(
        &self,
        app: &AppName,
        id: &InstanceId,
        instance: &Instance,
        state: &str,
    ) -> bool {
        let profile = &instance.profile;
        let mut digits = itoa::Buffer::new();
        self.0.iter().all(|Requirement { key, values, is_negated }| {
            let is_wanted = |value: &str| {
                values.as_ref().is_none_or(|values| values.iter().any(|one| one == value))
            };
            let value = match key {
                Key::App => Some(app.as_str()),
                Key::Id => Some(id.as_str()),
                Key::Ip => if_set(profile.ip()),
                Key::Port => Some(digits.format(profile.port())),
                Key::Hostname => if_set(profile.hostname()),
                Key::Version => if_set(profile.version()),
                Key::Zone => if_set(profile.zone()),
                Key::Weight => Some(digits.format(profile.weight())),
                Key::State => Some(state),
                Key::Tag => {
                    profile.tags().iter().map(|tag| tag.as_str()).find(|tag| is_wanted(tag))
                }
                Key::Metadata(key) => {
                    profile.metadata().find_map(|(name, value)| (name == key).then_some(value))
                }
            };
            value.is_some_and(is_wanted) != *is_negated
        })
    }
}

/// Returns `None` if `field` is empty, which means that it was not set.
fn if_set(field: &str) -> Option<&str> {
    Some(field).filter(|field| !field.is_empty())
}

/// A description of the input that the [`Parser`] expected at the position of a syntax error.
type Expected = &'static str;

struct Parser<'a> {
    /// The remaining input, which never starts with white space.
    rest: &'a str,
}

impl<'a> Parser<'a> {
    fn selector(&mut self) -> Result<Vec<Requirement>, Expected> {
        let mut requirements = Vec::new();
        while !self.rest.is_empty() {
            if !requirements.is_empty() && !self.take(",") {
                return Err("a comma or the end");
            }
            requirements.push(self.requirement()?);
        }
        Ok(requirements)
    }

    fn requirement(&mut self) -> Result<Requirement, Expected> {
        let is_negated = self.take("!");
        let key = match self.word() {
            "" => return Err("a key"),
            word => Key::new(word),
        };
        if is_negated || self.rest.is_empty() || self.rest.starts_with(',') {
            return Ok(Requirement { key, values: None, is_negated });
        }
        let (values, is_negated) = if self.take("==") || self.take("=") {
            (vec![self.value(&key)?], false)
        } else if self.take("!=") {
            (vec![self.value(&key)?], true)
        } else if let operator @ ("in" | "notin") = self.next_word() {
            self.take(operator);
            (self.values(&key)?, operator == "notin")
        } else {
            return Err("=, !=, in, notin or a comma");
        };
        Ok(Requirement { key, values: Some(values), is_negated })
    }

    fn values(&mut self, key: &Key) -> Result<Vec<String>, Expected> {
        if !self.take("(") {
            return Err("values in round brackets");
        }
        let mut values = vec![self.value(key)?];
        while self.take(",") {
            values.push(self.value(key)?);
        }
        if self.take(")") { Ok(values) } else { Err("a comma or a closing bracket") }
    }

    fn value(&mut self, key: &Key) -> Result<String, Expected> {
        if self.rest.starts_with(['"', '\'']) {
            return Err("a value without quotes");
        }
        // Reject values that the field can never have, because `!=` would then match every
        // instance.
        let value = self.next_word();
        match key {
            Key::Port | Key::Weight
                if !value.parse::<u16>().is_ok_and(|n| n.to_string() == value) =>
            {
                Err("a whole number up to 65535")
            }
            Key::State if State::ALL.iter().all(|state| state.as_str() != value) => {
                Err("a state in lower case (up, draining, …)")
            }
            _ => Ok(self.word().to_owned()),
        }
    }

    /// Reads a key or a value, which may be empty.
    fn word(&mut self) -> &'a str {
        let word = self.next_word();
        self.take(word);
        word
    }

    fn next_word(&self) -> &'a str {
        let ends_word = |c: char| c.is_whitespace() || RESERVED.contains(c);
        self.rest.split(ends_word).next().unwrap_or_default()
    }

    /// Consumes `token` if it is next in the input, and returns whether it was.
    fn take(&mut self, token: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(token) else { return false };
        self.rest = rest.trim_start();
        true
    }

    fn explain(&self, source: &str, expected: Expected) -> String {
        let position = source.chars().count() - self.rest.chars().count() + 1;
        let found = self.rest.chars().next().map_or("the end".into(), |c| format!("`{c}`"));
        format!(
            "is invalid at position {position}: found {found}, expected {expected}. Use the \
             Kubernetes label selector syntax, such as `{EXAMPLE}`"
        )
    }
}
