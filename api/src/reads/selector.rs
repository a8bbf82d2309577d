//! Label selectors as in Kubernetes, the language of `?filter=`.
//!
//! ```text
//! selector    = [ requirement { "," requirement } ]
//! requirement = [ "!" ] key
//!             | key ( "=" | "==" | "!=" ) [ value ]
//!             | key ( "in" | "notin" ) "(" [ value ] { "," [ value ] } ")"
//! ```
//!
//! A key is a field of an instance, or else a key of its metadata. After `metadata.` it is always
//! the latter. Unlike in Kubernetes, keys and values may have any characters but white space and
//! [`RESERVED`], since ids and metadata do.

use roster_registry::catalog::{Instance, State};
use roster_registry::names::{AppName, InstanceId};

use crate::error::Invalid;

/// Maximum length of a selector in bytes.
const SELECTOR_BYTES_MAX: usize = 1024;

/// Maximum number of requirements, each of which may go through all metadata of an instance.
const REQUIREMENTS_MAX: usize = 16;

/// The characters that end a key or a value. Those that the grammar does not use are rejected, so
/// that an expression of another language is an error rather than a value that nothing has.
const RESERVED: &str = ",()[]=!<>&|*~\"'";

const EXAMPLE: &str = "zone=a,version in (1,2),!canary";

/// Requirements that an instance must all meet.
pub(crate) struct Selector(Vec<Requirement>);

struct Requirement {
    key: Key,
    /// The key must have one of these values. `None` asks only that it exists.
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
    /// Has the value of each tag.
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

/// A field that was not set is empty.
fn if_set(field: &str) -> Option<&str> {
    Some(field).filter(|field| !field.is_empty())
}

/// What should have come at the place where a [`Parser`] has stopped.
type Expected = &'static str;

struct Parser<'a> {
    /// The text that has not been read. It never begins with white space.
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
        // With a value that the field cannot have, `!=` would select every instance.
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

    /// Reads `token` if it comes next, and returns whether it did.
    fn take(&mut self, token: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(token) else { return false };
        self.rest = rest.trim_start();
        true
    }

    fn explain(&self, source: &str, expected: Expected) -> String {
        let position = source.chars().count() - self.rest.chars().count() + 1;
        let found = self.rest.chars().next().map_or("the end".into(), |c| format!("`{c}`"));
        format!(
            "has {found} at position {position}, and needs {expected} there. Write a label \
             selector as in Kubernetes, such as `{EXAMPLE}`"
        )
    }
}
