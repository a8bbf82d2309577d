//! The values of a file in JSON or HCL, with their offsets in bytes.

use std::collections::BTreeSet;

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::quoted;
use crate::consul::messages::is_zero;
use crate::file::At;

pub(super) struct Node {
    /// The offset of its key, if it has one.
    pub at: usize,
    pub shape: Shape,
}

pub(super) enum Shape {
    Plain(Value),
    List(Vec<Node>),
    /// In HCL, a key may be repeated.
    Object(Vec<(String, Node)>),
}

/// A file, a service or a check, with the fields that are not taken yet.
pub(super) struct Object {
    pub at: usize,
    pub fields: Vec<(String, Node)>,
}

/// Returns a key as it is compared: in any case, and with or without underscores.
fn plain(key: &str) -> String {
    key.to_lowercase().replace('_', "")
}

pub(super) fn is_named(key: &str, name: &str) -> bool {
    plain(key) == plain(name)
}

pub(super) fn twice(key: &str) -> String {
    format!("{} is given twice; join them into one", quoted(key))
}

impl Node {
    /// Templates write the zero values of the fields that they do not use.
    fn is_zero(&self) -> bool {
        match &self.shape {
            Shape::Plain(value) => is_zero(value),
            Shape::List(items) => items.is_empty(),
            Shape::Object(fields) => fields.is_empty(),
        }
    }

    /// As in Consul, a list of one object stands for that object.
    fn to_json(&self) -> Result<Value, At<String>> {
        match &self.shape {
            Shape::Plain(value) => Ok(value.clone()),
            Shape::List(items) => match &items[..] {
                [only @ Self { shape: Shape::Object(_), .. }] => only.to_json(),
                _ => items.iter().map(Self::to_json).collect(),
            },
            Shape::Object(fields) => to_map(fields, str::to_owned).map(Value::Object),
        }
    }
}

/// Fails for two keys that are equal after `compared`.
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

    /// Removes the fields with one of these names, and returns those that are not zero.
    pub fn take(&mut self, names: &[&str]) -> Vec<(String, Node)> {
        let taken =
            self.fields.extract_if(.., |(key, _)| names.iter().any(|name| is_named(key, name)));
        taken.filter(|(_, node)| !node.is_zero()).collect()
    }

    /// Takes a field that has one of these names.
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

    /// Takes the services or the checks in Consul's order: those under `many`, and then `one`.
    pub fn take_objects(&mut self, many: &str, one: &str) -> Result<Vec<Self>, At<String>> {
        let mut objects = Vec::new();
        for (key, node) in [self.take(&[many]), self.take(&[one])].into_iter().flatten() {
            let items = if let Shape::List(items) = node.shape { items } else { vec![node] };
            for Node { at, shape } in items {
                let Shape::Object(fields) = shape else {
                    return Err((at, format!("`{key}` takes objects, as in `{{ … }}`")));
                };
                objects.push(Self { at, fields });
            }
        }
        Ok(objects)
    }

    pub fn to_json(&self) -> Result<Map<String, Value>, At<String>> {
        to_map(&self.fields, plain)
    }

    /// Gives a problem the offset of the field that it names at its beginning, or in quotes at its end.
    pub fn locate(&self, problem: String) -> At<String> {
        let first = problem.split([':', ' ']).next();
        let last = problem.strip_suffix('"').and_then(|text| text.rsplit('"').next());
        let field = [first, last].into_iter().flatten().find_map(|name| self.find(name));
        (field.map_or(self.at, |node| node.at), problem)
    }
}
