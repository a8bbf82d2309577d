//! The syntax tree of a JSON or HCL file, with byte offsets.

use std::collections::BTreeSet;

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::consul_schema::is_zero;
use crate::error::ValidationError;
use crate::file::content::At;

pub(super) struct Node {
    /// The byte offset of this node in the file. For a value in a key-value pair, this is the
    /// offset of the key.
    pub at: usize,
    pub kind: NodeKind,
}

pub(super) enum NodeKind {
    Plain(Value),
    List(Vec<Node>),
    /// The key-value pairs of an object. In HCL, the same key may appear more than once.
    Object(Vec<(String, Node)>),
}

/// A file, service or check, with the fields that have not been consumed yet.
pub(super) struct Object {
    pub at: usize,
    pub fields: Vec<(String, Node)>,
}

/// Normalizes a key for comparison by lowercasing it and removing underscores.
fn plain(key: &str) -> String {
    key.to_lowercase().replace('_', "")
}

pub(super) fn is_named(key: &str, name: &str) -> bool {
    plain(key) == plain(name)
}

pub(super) fn quoted(key: &str) -> String {
    format!("`{}`", key.escape_debug())
}

pub(super) fn twice(key: &str) -> String {
    format!("{} is defined twice; merge the definitions", quoted(key))
}

impl Node {
    /// Returns whether this is a zero value. Templates emit zero values for fields that they do not
    /// use.
    fn is_zero(&self) -> bool {
        match &self.kind {
            NodeKind::Plain(value) => is_zero(value),
            NodeKind::List(items) => items.is_empty(),
            NodeKind::Object(fields) => fields.is_empty(),
        }
    }

    /// Converts the node to JSON. As in Consul, a list with a single object is treated as that
    /// object.
    fn to_json(&self) -> Result<Value, At<String>> {
        match &self.kind {
            NodeKind::Plain(value) => Ok(value.clone()),
            NodeKind::List(items) => match &items[..] {
                [only @ Self { kind: NodeKind::Object(_), .. }] => only.to_json(),
                _ => items.iter().map(Self::to_json).collect(),
            },
            NodeKind::Object(fields) => to_map(fields, str::to_owned).map(Value::Object),
        }
    }
}

/// Converts fields to a JSON map. Fails if there are duplicate keys. The `compared` argument is a
/// function that normalizes each key for this check.
fn to_map(
    fields: &[(String, Node)],
    compared: fn(&str) -> String,
) -> Result<Map<String, Value>, At<String>> {
    let mut keys = BTreeSet::new();
    let field = |(key, node): &(String, Node)| {
        if !keys.insert(compared(key)) {
            return Err((node.at, twice(key)));
        }
        Ok((key.clone(), node.to_json()?))
    };
    fields.iter().map(field).collect()
}

impl Object {
    pub fn find(&self, name: &str) -> Option<&Node> {
        self.fields.iter().find(|(key, _)| is_named(key, name)).map(|(_, node)| node)
    }

    /// Removes all fields that match one of `names`, and returns the ones with non-zero values.
    pub fn take(&mut self, names: &[&str]) -> Vec<(String, Node)> {
        let taken =
            self.fields.extract_if(.., |(key, _)| names.iter().any(|name| is_named(key, name)));
        taken.filter(|(_, node)| !node.is_zero()).collect()
    }

    /// Removes and deserializes the field that matches one of `names`. Fails if several fields
    /// match.
    pub fn take_value<T: DeserializeOwned>(
        &mut self,
        names: &[&str],
    ) -> Result<Option<T>, At<String>> {
        match &self.take(names)[..] {
            [] => Ok(None),
            [(key, node)] => serde_json::from_value(node.to_json()?)
                .map_err(|e| (node.at, format!("{key}: {e}"))),
            [_, (key, node), ..] => Err((node.at, twice(key))),
        }
    }

    /// Removes and returns the service or check objects in Consul's order: first those under the
    /// plural key `many`, then those under the singular key `one`.
    pub fn take_objects(&mut self, many: &str, one: &str) -> Result<Vec<Self>, At<String>> {
        let mut objects = Vec::new();
        for (key, node) in [self.take(&[many]), self.take(&[one])].into_iter().flatten() {
            let items = if let NodeKind::List(items) = node.kind { items } else { vec![node] };
            for Node { at, kind } in items {
                let NodeKind::Object(fields) = kind else {
                    return Err((
                        at,
                        format!("`{key}` must be an object (`{{ … }}`) or a list of objects"),
                    ));
                };
                objects.push(Self { at, fields });
            }
        }
        Ok(objects)
    }

    pub fn to_json(&self) -> Result<Map<String, Value>, At<String>> {
        to_map(&self.fields, plain)
    }

    /// Pairs the message of `error` with the byte offset of the invalid field. If the field cannot
    /// be found, uses the offset of this object instead.
    pub fn locate(&self, error: ValidationError) -> At<String> {
        let field = error.field.and_then(|name| self.find(&name));
        (field.map_or(self.at, |node| node.at), error.message)
    }
}
