//! Pruning and defaulting of custom resources: removes unknown fields and nulls of non-nullable fields, and sets
//! declared defaults.

use serde_json::{Map, Value};

use super::{AdditionalProperties, StructuralSchema};
use crate::json::{self, path_list};
use crate::schema::{self, DecodeReport};
use crate::work;

/// Maximum size of all defaults that are added to an object.
const MAX_DEFAULTS_BYTES: usize = 1 << 20;

/// The defaults of a schema would make an object too large.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the defaults of the schema add more than {limit} bytes to the object", limit = MAX_DEFAULTS_BYTES)]
pub struct DefaultsTooLarge;

/// Fields that every API object has, whatever its schema declares.
const OBJECT_META_FIELDS: [&str; 3] = ["apiVersion", "kind", "metadata"];

/// Decodes the metadata of an embedded resource as `ObjectMeta`, whatever the schema declares.
pub(super) fn decode_metadata(metadata: &mut Value) -> DecodeReport {
    let schemas = schema::builtin();
    match schemas.by_name("meta.v1.ObjectMeta") {
        Some(id) if !metadata.is_null() => schemas.decode(id, metadata),
        _ => DecodeReport::default(),
    }
}

impl StructuralSchema {
    /// Removes unknown fields of an API object and adds their paths to `unknown`, at most 100.
    pub fn prune(&self, object: &mut Value, unknown: &mut Vec<String>) {
        let mut path = String::new();
        self.prune_value(object, true, &mut path, unknown);
    }

    fn prune_value(
        &self,
        value: &mut Value,
        is_root: bool,
        path: &mut String,
        unknown: &mut Vec<String>,
    ) {
        match value {
            Value::Object(map) => {
                self.prune_map(map, is_root || self.embedded_resource, path, unknown);
                if self.embedded_resource
                    && !is_root
                    && let Some(metadata) = map.get_mut("metadata")
                {
                    for field in decode_metadata(metadata).unknown {
                        path_list::push_path(unknown, &format!("{path:.1024}.metadata.{field}"));
                    }
                }
            }
            Value::Array(items) => {
                let Some(node) = &self.items else { return };
                for (at, item) in items.iter_mut().enumerate() {
                    let length = path.len();
                    path.push_str(&format!("[{at}]"));
                    node.prune_value(item, false, path, unknown);
                    path.truncate(length);
                }
            }
            _ => {}
        }
    }

    fn prune_map(
        &self,
        map: &mut Map<String, Value>,
        is_resource: bool,
        path: &mut String,
        unknown: &mut Vec<String>,
    ) {
        map.retain(|name, value| {
            if is_resource && OBJECT_META_FIELDS.contains(&name.as_str()) {
                return true;
            }
            let length = path.len();
            if !path.is_empty() {
                path.push('.');
            }
            path.push_str(name);
            let is_known = match self.member(name) {
                Some(node) => {
                    node.prune_value(value, false, path, unknown);
                    true
                }
                None => self.allows_unknown_fields(),
            };
            if !is_known {
                path_list::push_path(unknown, path);
            }
            path.truncate(length);
            is_known
        });
    }

    /// Sets declared defaults, and removes nulls of non-nullable fields. Fails if the defaults are too large: a few
    /// bytes of a schema and an object can stand for any number of values.
    pub fn set_defaults(&self, value: &mut Value) -> Result<(), DefaultsTooLarge> {
        self.set_defaults_within(value, &mut { MAX_DEFAULTS_BYTES })
    }

    /// `left` is how many bytes may still be added.
    fn set_defaults_within(
        &self,
        value: &mut Value,
        left: &mut usize,
    ) -> Result<(), DefaultsTooLarge> {
        match value {
            Value::Object(map) => {
                for (name, node) in self.properties.iter() {
                    let Some(default) = &node.default else {
                        continue;
                    };
                    if map
                        .get(name)
                        .is_none_or(|value| value.is_null() && !node.nullable)
                    {
                        let size = name.len() + json::size(default);
                        work::charge(size);
                        *left = left.checked_sub(size).ok_or(DefaultsTooLarge)?;
                        map.insert(name.to_owned(), Value::clone(default));
                    }
                }
                let mut result = Ok(());
                map.retain(|name, value| {
                    let Some(node) = self.member(name) else {
                        return true;
                    };
                    if result.is_ok() {
                        result = node.set_defaults_within(value, left);
                    }
                    !value.is_null() || node.nullable || node.is_untyped()
                });
                result
            }
            Value::Array(items) => match &self.items {
                Some(node) => items
                    .iter_mut()
                    .try_for_each(|item| node.set_defaults_within(item, left)),
                None => Ok(()),
            },
            _ => Ok(()),
        }
    }

    /// Whether the schema does not restrict the type of the value.
    fn is_untyped(&self) -> bool {
        self.kind.is_none() && !self.int_or_string
    }

    /// Whether undeclared fields are allowed.
    pub fn allows_unknown_fields(&self) -> bool {
        self.preserve_unknown_fields
            || matches!(self.additional_properties, AdditionalProperties::Anything)
    }
}
