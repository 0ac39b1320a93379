//! Structural schema of a custom resource, read from the `openAPIV3Schema` of its CRD. Pruning, defaults and
//! validation use it.

use std::cell::RefCell;

use regex::Regex;
use serde_json::Value;

use super::ListType;
use crate::json::fields::entries;
use crate::work;

mod formats;
mod properties;
mod pruning;
mod to_types;
mod validate;
mod validation_rule;

pub(crate) use formats::has as has_format;
pub(crate) use properties::Properties;
pub use pruning::DefaultsTooLarge;
pub(crate) use validate::{NO_FIELD, SchemaPath};
pub(crate) use validation_rule::ValidationRule;

/// JSON type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum JsonType {
    Array,
    Boolean,
    Integer,
    Number,
    Object,
    String,
}

/// Value of `additionalProperties`.
#[derive(Debug, Default)]
pub(crate) enum AdditionalProperties {
    /// Not allowed.
    #[default]
    Nothing,
    /// Any value.
    Anything,
    /// Values with this schema.
    Of(Box<StructuralSchema>),
}

/// Node of a structural schema.
#[derive(Debug, Default)]
pub(crate) struct StructuralSchema {
    pub kind: Option<JsonType>,
    pub nullable: bool,
    /// `x-kubernetes-preserve-unknown-fields`.
    pub preserve_unknown_fields: bool,
    /// `x-kubernetes-embedded-resource`.
    pub embedded_resource: bool,
    pub int_or_string: bool,
    pub default: Option<Box<Value>>,
    pub properties: Properties,
    pub additional_properties: AdditionalProperties,
    pub items: Option<Box<StructuralSchema>>,
    pub list_type: ListType,
    pub list_keys: Box<[Box<str>]>,
    /// `x-kubernetes-map-type: atomic`.
    pub atomic: bool,
    pub validation: Option<Box<ValueValidation>>,
    /// `x-kubernetes-validations`.
    pub validation_rules: Box<[ValidationRule]>,
    /// Whether this node or a node below it has validation rules.
    pub has_validation_rules: bool,
}

/// Constraints of a value besides its type.
#[derive(Debug, Default)]
pub(crate) struct ValueValidation {
    pub minimum: Option<Bound>,
    pub maximum: Option<Bound>,
    pub multiple_of: Option<f64>,
    pub length: CountRange,
    pub item_count: CountRange,
    pub property_count: CountRange,
    pub unique_items: bool,
    pub pattern: Option<RegexPattern>,
    pub format: Option<Box<str>>,
    pub enum_values: Vec<Value>,
    pub required: Vec<Box<str>>,
    pub all_of: Vec<StructuralSchema>,
    pub any_of: Vec<StructuralSchema>,
    pub one_of: Vec<StructuralSchema>,
    pub not: Option<Box<StructuralSchema>>,
}

/// Lower or upper limit of a number.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bound {
    pub limit: f64,
    /// Whether the limit itself is excluded.
    pub exclusive: bool,
}

/// Minimum and maximum number of characters, items or properties.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CountRange {
    pub min: Option<u64>,
    pub max: Option<u64>,
}

/// Regular expression with Go's syntax. It is compiled on use, because compiled expressions are large, and there are
/// many CRDs but few writes of their objects. Each thread caches the last ones, because one object can have many
/// strings with the same pattern.
#[derive(Debug)]
pub(crate) struct RegexPattern {
    pub text: Box<str>,
}

thread_local! {
    /// Recently used expressions of this thread.
    static RECENT: RefCell<Vec<(Box<str>, Regex)>> = const { RefCell::new(Vec::new()) };
}

/// Maximum number of cached expressions per thread.
const MAX_CACHED: usize = 16;
/// Work of compiling an expression, as [`work::charge`] measures it.
const COMPILATION_WORK: usize = 20_000;
/// Maximum size of a compiled expression in bytes.
const MAX_REGEX_BYTES: usize = 1 << 20;

// === impl JsonType ===

impl JsonType {
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

// === impl RegexPattern ===

impl RegexPattern {
    fn new(text: &str) -> RegexPattern {
        RegexPattern { text: text.into() }
    }

    /// Whether the text contains a match. An invalid expression matches nothing.
    pub fn matches(&self, text: &str) -> bool {
        work::charge(text.len() * 4);
        with_cached_regex(&self.text, |regex| regex.is_match(text)).unwrap_or(false)
    }
}

/// Returns the error of an invalid regular expression.
pub(crate) fn regex_error(text: &str) -> Option<String> {
    with_cached_regex(text, |_| ())
        .err()
        .map(|error| error.to_string())
}

/// Calls `apply` with a regular expression, which is compiled unless this thread has used it recently.
fn with_cached_regex<T>(text: &str, apply: impl FnOnce(&Regex) -> T) -> Result<T, regex::Error> {
    RECENT.with_borrow_mut(|recent| -> Result<T, regex::Error> {
        let entry: (Box<str>, Regex) = match recent.iter().position(|(known, _)| &**known == text) {
            Some(at) => recent.remove(at),
            None => {
                work::charge(COMPILATION_WORK);
                (text.into(), compile_regex(text)?)
            }
        };
        let result = apply(&entry.1);
        recent.truncate(MAX_CACHED - 1);
        recent.insert(0, entry);
        Ok(result)
    })
}

/// Compiles a regular expression with Go's syntax.
pub(crate) fn compile_regex(text: &str) -> Result<Regex, regex::Error> {
    regex::RegexBuilder::new(&with_ascii_classes(text))
        .size_limit(MAX_REGEX_BYTES)
        .build()
}

/// Replaces character classes such as `\d` by their ASCII ranges, as Go defines them.
fn with_ascii_classes(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut chars = text.chars();
    while let Some(ch) = chars.next() {
        if ch != '\\' {
            out.push(ch);
            continue;
        }
        match chars.next() {
            Some('d') => out.push_str("[0-9]"),
            Some('D') => out.push_str("[^0-9]"),
            Some('w') => out.push_str("[0-9A-Za-z_]"),
            Some('W') => out.push_str("[^0-9A-Za-z_]"),
            Some('s') => out.push_str(r"[\t\n\f\r ]"),
            Some('S') => out.push_str(r"[^\t\n\f\r ]"),
            Some(other) => out.extend(['\\', other]),
            None => out.push('\\'),
        }
    }
    out
}

// === impl StructuralSchema ===

impl StructuralSchema {
    /// Reads a schema. Unknown keywords are ignored: CRDs are validated when they are written.
    pub fn read(schema: &Value) -> StructuralSchema {
        let text = |name: &str| schema[name].as_str().unwrap_or_default();
        let is = |name: &str| schema[name] == true;
        let int_or_string = is("x-kubernetes-int-or-string") || text("format") == "int-or-string";
        let validation_rules: Box<[ValidationRule]> = schema["x-kubernetes-validations"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(ValidationRule::read)
            .collect();
        let mut node = StructuralSchema {
            kind: if int_or_string {
                None
            } else {
                text("type").parse::<JsonType>().ok()
            },
            nullable: is("nullable"),
            preserve_unknown_fields: is("x-kubernetes-preserve-unknown-fields"),
            embedded_resource: is("x-kubernetes-embedded-resource"),
            int_or_string,
            default: schema
                .get("default")
                .filter(|default| !default.is_null())
                .cloned()
                .map(Box::new),
            properties: entries(&schema["properties"])
                .map(|(name, schema)| (name.into(), StructuralSchema::read(schema)))
                .collect(),
            additional_properties: match &schema["additionalProperties"] {
                Value::Bool(true) => AdditionalProperties::Anything,
                Value::Object(_) => AdditionalProperties::Of(Box::new(StructuralSchema::read(
                    &schema["additionalProperties"],
                ))),
                _ => AdditionalProperties::Nothing,
            },
            items: schema["items"]
                .is_object()
                .then(|| Box::new(StructuralSchema::read(&schema["items"]))),
            list_type: match text("x-kubernetes-list-type") {
                "map" => ListType::Map,
                "set" => ListType::Set,
                _ => ListType::Atomic,
            },
            list_keys: strings(&schema["x-kubernetes-list-map-keys"]).into(),
            atomic: text("x-kubernetes-map-type") == "atomic",
            validation: ValueValidation::read(schema).map(Box::new),
            has_validation_rules: !validation_rules.is_empty(),
            validation_rules,
        };
        node.has_validation_rules |= node
            .properties
            .iter()
            .any(|(_, schema)| schema.has_validation_rules)
            || node
                .items
                .as_ref()
                .is_some_and(|items| items.has_validation_rules)
            || matches!(&node.additional_properties, AdditionalProperties::Of(schema) if schema.has_validation_rules);
        node
    }

    /// Returns the `format` of a string.
    pub fn format(&self) -> Option<&str> {
        self.validation.as_ref()?.format.as_deref()
    }

    /// Returns the schema of an object's field: its property, or `additionalProperties`.
    pub fn member(&self, name: &str) -> Option<&StructuralSchema> {
        self.properties
            .get(name)
            .or(match &self.additional_properties {
                AdditionalProperties::Of(node) => Some(node),
                AdditionalProperties::Nothing | AdditionalProperties::Anything => None,
            })
    }
}

// === impl ValueValidation ===

impl ValueValidation {
    fn read(schema: &Value) -> Option<ValueValidation> {
        const KEYWORDS: &[&str] = &[
            "minimum",
            "maximum",
            "multipleOf",
            "minLength",
            "maxLength",
            "minItems",
            "maxItems",
            "minProperties",
            "maxProperties",
            "uniqueItems",
            "pattern",
            "format",
            "enum",
            "required",
            "allOf",
            "anyOf",
            "oneOf",
            "not",
        ];
        if KEYWORDS.iter().all(|keyword| schema[*keyword].is_null()) {
            return None;
        }
        let bound = |limit: &str, exclusive: &str| {
            let limit = schema[limit].as_f64()?;
            Some(Bound {
                limit,
                exclusive: schema[exclusive] == true,
            })
        };
        let range = |suffix: &str| CountRange {
            min: schema[format!("min{suffix}").as_str()].as_u64(),
            max: schema[format!("max{suffix}").as_str()].as_u64(),
        };
        let text = |name: &str| schema[name].as_str().filter(|text| !text.is_empty());
        let nodes = |name: &str| {
            schema[name]
                .as_array()
                .into_iter()
                .flatten()
                .map(StructuralSchema::read)
                .collect()
        };
        Some(ValueValidation {
            minimum: bound("minimum", "exclusiveMinimum"),
            maximum: bound("maximum", "exclusiveMaximum"),
            multiple_of: schema["multipleOf"].as_f64(),
            length: range("Length"),
            item_count: range("Items"),
            property_count: range("Properties"),
            unique_items: schema["uniqueItems"] == true,
            pattern: text("pattern").map(RegexPattern::new),
            format: text("format").map(Into::into),
            enum_values: schema["enum"].as_array().cloned().unwrap_or_default(),
            required: strings(&schema["required"]),
            all_of: nodes("allOf"),
            any_of: nodes("anyOf"),
            one_of: nodes("oneOf"),
            not: schema["not"]
                .is_object()
                .then(|| Box::new(StructuralSchema::read(&schema["not"]))),
        })
    }
}

fn strings(value: &Value) -> Vec<Box<str>> {
    value
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
        .map(Into::into)
        .collect()
}

#[cfg(test)]
mod tests;
