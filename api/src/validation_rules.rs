//! Validation rules of custom resources (`x-kubernetes-validations`): CEL expressions that must be true for a value
//! or its change.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::field_error::{ErrorKind, FieldError};
use crate::schema::ListType;
use crate::schema::structural::{AdditionalProperties, NO_FIELD, SchemaPath, StructuralSchema};

mod rule;

pub(crate) use rule::{CompiledRule, RuleError, compile};
use rule::{RuleBudget, RuleInput, RuleSlot};

/// Error when validation rules are skipped.
const RULES_SKIPPED: &str = "some validation rules were not checked because the object was invalid; correct the existing errors to complete validation";

/// Validates values against one node of a schema, and keeps its compiled rules. It has a child for each child of the
/// node that contains rules.
#[derive(Debug)]
pub(crate) struct Validator {
    /// One for each rule of the node.
    slots: Box<[RuleSlot]>,
    properties: BTreeMap<Box<str>, Validator>,
    additional_properties: Option<Box<Validator>>,
    items: Option<Box<Validator>>,
}

// === impl Validator ===

impl Validator {
    /// Creates the validator of a node. Rules are compiled when they are first evaluated.
    pub(crate) fn new(node: &StructuralSchema) -> Validator {
        let child =
            |node: &StructuralSchema| node.has_validation_rules.then(|| Validator::new(node));
        Validator {
            slots: node
                .validation_rules
                .iter()
                .map(|_| RuleSlot::new())
                .collect(),
            properties: node
                .properties
                .iter()
                .filter_map(|(name, node)| Some((name.into(), child(node)?)))
                .collect(),
            additional_properties: match &node.additional_properties {
                AdditionalProperties::Of(node) => child(node).map(Box::new),
                AdditionalProperties::Nothing | AdditionalProperties::Anything => None,
            },
            items: node.items.as_deref().and_then(child).map(Box::new),
        }
    }

    /// Validates an object against a schema and its rules. `node` is the one that [`Self::new`] was given, and `old`
    /// is the object before the update.
    pub(crate) fn check(
        &self,
        node: &StructuralSchema,
        object: &Value,
        old: Option<&Value>,
    ) -> Vec<FieldError> {
        let mut errors = node.check(object, old);
        // Validation rules rely on valid types and on required fields, so these errors skip them.
        let blocking = |error: &FieldError| {
            use ErrorKind::{NotSupported, Required, TooLong, TooMany, TypeInvalid};
            matches!(
                error.kind,
                NotSupported | Required | TooLong | TooMany | TypeInvalid
            )
        };
        if !errors.iter().any(blocking) {
            self.evaluate(
                node,
                (object, old),
                &SchemaPath::Root,
                &mut RuleBudget::default(),
                &mut errors,
            );
        } else if node.has_validation_rules {
            errors.push(FieldError::invalid(NO_FIELD, Value::Null, RULES_SKIPPED));
        }
        errors
    }

    /// Evaluates the rules of a value and of the values in it.
    fn evaluate(
        &self,
        node: &StructuralSchema,
        (value, old): (&Value, Option<&Value>),
        path: &SchemaPath<'_>,
        budget: &mut RuleBudget,
        errors: &mut Vec<FieldError>,
    ) {
        if !node.has_validation_rules || value.is_null() {
            return;
        }
        let is_unchanged = old == Some(value);
        let is_resource = node.embedded_resource || matches!(path, SchemaPath::Root);
        for (rule, slot) in node.validation_rules.iter().zip(&self.slots) {
            let input = RuleInput {
                value,
                old,
                path: &path.field_path(),
                is_resource,
                is_unchanged,
            };
            errors.extend(rule::check(rule, slot, node, input, budget));
        }
        match value {
            Value::Object(map) => {
                for (name, value) in map {
                    let Some((child, member)) = self.member(name).zip(node.member(name)) else {
                        continue;
                    };
                    let old = old.and_then(|old| old.get(name));
                    let is_entry =
                        matches!(node.additional_properties, AdditionalProperties::Of(_));
                    let path = if is_entry {
                        SchemaPath::Key(path, name)
                    } else {
                        SchemaPath::Field(path, name)
                    };
                    child.evaluate(member, (value, old), &path, budget, errors);
                }
            }
            // Only the items of a list of type map can have transition rules.
            Value::Array(items) if !is_unchanged || node.list_type == ListType::Map => {
                let Some((child, item_node)) = self.items.as_deref().zip(node.items.as_deref())
                else {
                    return;
                };
                let old_items = node.old_items(old);
                for (at, item) in items.iter().enumerate() {
                    let old = old_items.get(&node.item_key(item).to_string()).copied();
                    child.evaluate(
                        item_node,
                        (item, old),
                        &SchemaPath::Index(path, at),
                        budget,
                        errors,
                    );
                }
            }
            _ => {}
        }
    }

    fn member(&self, name: &str) -> Option<&Validator> {
        self.properties
            .get(name)
            .or(self.additional_properties.as_deref())
    }
}

#[cfg(test)]
mod tests;
