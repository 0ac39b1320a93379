//! YAML values with the file and line that they come from.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

/// File and line of a key or list item. Displays as `compose.yaml:12`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location {
    /// Path of the file, relative to the current directory if it is below it. Empty if no file is
    /// concerned.
    pub file: Arc<str>,
    /// Line, starting at 1. 0 stands for the whole file.
    pub line: u32,
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.line == 0 {
            f.write_str(&self.file)
        } else {
            write!(f, "{}:{}", self.file, self.line)
        }
    }
}

/// Estimate of the memory that a node takes without its text and children, in bytes.
pub(crate) const NODE_SIZE: usize = 256;

/// Entries of a YAML mapping.
pub type Map = BTreeMap<String, Node>;

/// A YAML value.
#[derive(Clone, Debug, Default, PartialEq, derive_more::From)]
pub enum Value {
    /// No value.
    #[default]
    Null,
    /// `true` or `false`.
    #[from]
    Bool(bool),
    /// A whole number.
    #[from]
    Int(i64),
    /// Any other number.
    #[from]
    Float(f64),
    /// A string.
    #[from(&str, String)]
    String(String),
    /// A sequence.
    #[from]
    List(Vec<Node>),
    /// A mapping.
    #[from]
    Map(Map),
}

/// A value and its location. Nodes are equal if their values are.
#[derive(Clone, Debug, Default)]
pub struct Node {
    /// The value.
    pub value: Value,
    /// Location of the key of a mapping's entry, or of the start of a list item. A default that the
    /// loader has added has the location of its parent.
    pub location: Location,
    /// For a value of `environment`: its text before interpolation. Empty if it is the variable
    /// with its name.
    pub(crate) template: Option<Arc<str>>,
}

impl PartialEq for Node {
    fn eq(&self, other: &Self) -> bool {
        self.value == other.value
    }
}

impl Node {
    /// Returns the value of a key, if this is a mapping that has it.
    pub fn get(&self, key: &str) -> Option<&Node> {
        self.as_map()?.get(key)
    }

    /// Returns the node at a path of keys and list indexes, such as `["ports", "0", "mode"]`.
    pub fn find(&self, path: &[&str]) -> Option<&Node> {
        path.iter().try_fold(self, |node, step| {
            node.get(step)
                .or_else(|| node.items().get(step.parse::<usize>().ok()?))
        })
    }

    /// Returns the entries of a mapping, ordered by key. Other values have none.
    pub fn entries(&self) -> impl Iterator<Item = (&str, &Node)> {
        self.as_map()
            .into_iter()
            .flatten()
            .map(|(key, node)| (key.as_str(), node))
    }

    /// Returns the items of a list. Other values have none.
    pub fn items(&self) -> &[Node] {
        if let Value::List(items) = &self.value {
            items
        } else {
            &[]
        }
    }

    /// Returns the text, if this is a string.
    pub fn as_str(&self) -> Option<&str> {
        if let Value::String(text) = &self.value {
            Some(text)
        } else {
            None
        }
    }

    /// Returns the entries, if this is a mapping.
    pub fn as_map(&self) -> Option<&Map> {
        if let Value::Map(map) = &self.value {
            Some(map)
        } else {
            None
        }
    }

    /// Returns the value without its locations.
    pub fn to_json(&self) -> serde_json::Value {
        match &self.value {
            Value::Null => serde_json::Value::Null,
            Value::Bool(value) => (*value).into(),
            Value::Int(value) => (*value).into(),
            Value::Float(value) => (*value).into(),
            Value::String(value) => value.as_str().into(),
            Value::List(items) => items.iter().map(Node::to_json).collect(),
            Value::Map(map) => map
                .iter()
                .map(|(key, node)| (key.clone(), node.to_json()))
                .collect(),
        }
    }

    /// Returns a node with another value at the same location.
    pub(crate) fn with(&self, value: impl Into<Value>) -> Node {
        Node {
            value: value.into(),
            location: self.location.clone(),
            template: self.template.clone(),
        }
    }

    /// Returns the string at a key, or an empty one.
    pub(crate) fn text(&self, key: &str) -> &str {
        self.get(key).and_then(Node::as_str).unwrap_or_default()
    }

    pub(crate) fn is_null(&self) -> bool {
        self.value == Value::Null
    }

    pub(crate) fn get_mut(&mut self, key: &str) -> Option<&mut Node> {
        if let Value::Map(map) = &mut self.value {
            map.get_mut(key)
        } else {
            None
        }
    }

    pub(crate) fn remove(&mut self, key: &str) -> Option<Node> {
        if let Value::Map(map) = &mut self.value {
            map.remove(key)
        } else {
            None
        }
    }

    /// Adds or replaces an entry. Null becomes a mapping; other values stay as they are.
    pub(crate) fn insert(&mut self, key: &str, node: Node) {
        if self.is_null() {
            self.value = Value::Map(Map::new());
        }
        if let Value::Map(map) = &mut self.value {
            map.insert(key.to_owned(), node);
        }
    }

    /// Sets the value of a key, which keeps its location if it exists.
    pub(crate) fn set(&mut self, key: &str, value: impl Into<Value>) {
        let node = self.get(key).unwrap_or(self).with(value);
        self.insert(key, node);
    }

    /// Sets the value of a key that is missing.
    pub(crate) fn set_default(&mut self, key: &str, value: impl Into<Value>) {
        if self.get(key).is_none() {
            self.set(key, value);
        }
    }

    /// Returns the text of a scalar as Go's `fmt.Sprint` writes it. Null and collections have none.
    pub(crate) fn scalar_text(&self) -> Option<String> {
        match &self.value {
            Value::Bool(value) => Some(value.to_string()),
            Value::Int(value) => Some(value.to_string()),
            Value::Float(value) => Some(format_float(*value)),
            Value::String(value) => Some(value.clone()),
            Value::Null | Value::List(_) | Value::Map(_) => None,
        }
    }

    /// Returns the nodes that match a pattern such as `services.*.ports.*`, where `*` is any key or
    /// item.
    pub(crate) fn select(&mut self, pattern: &str) -> Vec<&mut Node> {
        if pattern.is_empty() {
            return vec![self];
        }
        let (step, rest) = pattern.split_once('.').unwrap_or((pattern, ""));
        let children = if step == "*" {
            self.children_mut()
        } else {
            Vec::from_iter(self.get_mut(step))
        };
        children
            .into_iter()
            .flat_map(|child| child.select(rest))
            .collect()
    }

    /// Returns the items of a list, or the values of a mapping.
    pub(crate) fn children_mut(&mut self) -> Vec<&mut Node> {
        match &mut self.value {
            Value::Map(map) => map.values_mut().collect(),
            Value::List(items) => items.iter_mut().collect(),
            _ => Vec::new(),
        }
    }

    pub(crate) fn entries_mut(&mut self) -> impl Iterator<Item = (&str, &mut Node)> {
        let map = if let Value::Map(map) = &mut self.value {
            Some(map)
        } else {
            None
        };
        map.into_iter()
            .flatten()
            .map(|(key, node)| (key.as_str(), node))
    }

    /// Removes the entries of a mapping for which `keep` returns false.
    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&str, &mut Node) -> bool) {
        if let Value::Map(map) = &mut self.value {
            map.retain(|key, node| keep(key, node));
        }
    }

    /// Returns whether the value of a key is `true`.
    pub(crate) fn is_true(&self, key: &str) -> bool {
        self.get(key)
            .is_some_and(|node| node.value == Value::Bool(true))
    }

    /// Returns an estimate of the memory that the node takes, in bytes.
    pub(crate) fn size(&self) -> usize {
        let entries = self.entries().map(|(key, node)| key.len() + node.size());
        let children: usize = entries.chain(self.items().iter().map(Node::size)).sum();
        NODE_SIZE + self.as_str().map_or(0, str::len) + children
    }
}

/// Formats a number like Go's `%v`, which uses an exponent below 1e-4 and from 1e6.
fn format_float(value: f64) -> String {
    if value.is_infinite() {
        return if value > 0.0 { "+Inf" } else { "-Inf" }.to_owned();
    }
    let scientific = format!("{value:e}");
    let parts = scientific
        .split_once('e')
        .and_then(|(digits, power)| Some((digits, power.parse::<i32>().ok()?)));
    match parts {
        Some((digits, power)) if !(-4..6).contains(&power) => format!("{digits}e{power:+03}"),
        _ => value.to_string(),
    }
}
