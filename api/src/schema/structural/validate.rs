//! Validation of custom resources against their schema, with the error messages of Kubernetes.
//!
//! Ratcheting: an update does not validate unchanged values again, even if the schema has become stricter.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde_json::{Map, Value};

use super::{Bound, CountRange, JsonType, StructuralSchema, ValueValidation, formats};
use crate::field_error::{ErrorKind, FieldError, quote};
use crate::json::path_list::MAX_PATHS;
use crate::schema::ListType;

/// Path of a value, formatted only for errors.
#[derive(Clone, Copy)]
pub(crate) enum SchemaPath<'a> {
    Root,
    Field(&'a SchemaPath<'a>, &'a str),
    /// Entry of a map. Only errors of validation rules tell it from a field.
    Key(&'a SchemaPath<'a>, &'a str),
    Index(&'a SchemaPath<'a>, usize),
}

/// Path in errors that belong to no single field.
pub(crate) const NO_FIELD: &str = "<nil>";

// === impl SchemaPath ===

impl fmt::Display for SchemaPath<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SchemaPath::Root => Ok(()),
            SchemaPath::Field(SchemaPath::Root, name) => f.write_str(truncate(name)),
            SchemaPath::Field(parent, name) => write!(f, "{parent}.{}", truncate(name)),
            SchemaPath::Key(parent, key) => write!(f, "{parent}[{}]", truncate(key)),
            SchemaPath::Index(parent, at) => write!(f, "{parent}[{at}]"),
        }
    }
}

/// Truncates a long field name in a path. A key can be as large as a request and occur in many paths.
fn truncate(name: &str) -> &str {
    const MAX_CHARS: usize = 256;
    name.char_indices()
        .nth(MAX_CHARS)
        .map_or(name, |(end, _)| &name[..end])
}

impl SchemaPath<'_> {
    /// Returns the path for a field error.
    pub fn field_path(&self) -> String {
        match self {
            SchemaPath::Root => NO_FIELD.to_owned(),
            path => path.to_string(),
        }
    }
}

impl StructuralSchema {
    /// Validates an object, without the validation rules; `old` is the object before the update.
    pub fn check(&self, object: &Value, old: Option<&Value>) -> Vec<FieldError> {
        let mut errors = Vec::new();
        self.check_value(object, old, &SchemaPath::Root, &mut errors);
        errors
    }

    /// Returns the items before the update by their key. Only lists of type map have correlatable items (KEP-4008).
    pub fn old_items<'v>(&self, old: Option<&'v Value>) -> BTreeMap<String, &'v Value> {
        let items = old
            .and_then(Value::as_array)
            .map(Vec::as_slice)
            .unwrap_or_default();
        match self.list_type {
            ListType::Map => items
                .iter()
                .map(|item| (self.item_key(item).to_string(), item))
                .collect(),
            ListType::Set | ListType::Atomic => BTreeMap::new(),
        }
    }

    fn check_value(
        &self,
        value: &Value,
        old: Option<&Value>,
        path: &SchemaPath<'_>,
        errors: &mut Vec<FieldError>,
    ) {
        // Limits the size of the response for objects with many errors.
        if errors.len() >= MAX_PATHS || old == Some(value) {
            return;
        }
        self.check_type(value, path, errors);
        if value.is_null() {
            return;
        }
        if let Some(validation) = &self.validation {
            validation.check(value, path, errors);
        }
        match value {
            Value::Object(map) => self.check_map(map, old, path, errors),
            Value::Array(items) => self.check_items(items, old, path, errors),
            _ => {}
        }
    }

    fn check_type(&self, value: &Value, path: &SchemaPath<'_>, errors: &mut Vec<FieldError>) {
        let found = type_of(value);
        let is_match = match (self.kind, value) {
            (_, Value::Null) => self.nullable || (self.kind.is_none() && !self.int_or_string),
            (None, Value::String(_)) => true,
            (None, _) if self.int_or_string => found == "integer",
            (None, _) => true,
            (Some(JsonType::Number), Value::Number(_)) => true,
            (Some(JsonType::Integer), Value::Number(number)) => is_whole(number),
            (Some(kind), _) => kind.as_str() == found,
        };
        if is_match {
            return;
        }
        let expected = self.kind.map_or("integer,string", JsonType::as_str);
        let detail = format!(
            "{path} in body must be of type {expected}: {}",
            quote(found)
        );
        errors.push(FieldError::new(
            ErrorKind::TypeInvalid,
            path.field_path(),
            found,
            detail,
        ));
    }

    fn check_map(
        &self,
        map: &Map<String, Value>,
        old: Option<&Value>,
        path: &SchemaPath<'_>,
        errors: &mut Vec<FieldError>,
    ) {
        if self.embedded_resource {
            let mut metadata = map.get("metadata").cloned().unwrap_or_default();
            if let Some(error) = super::pruning::decode_metadata(&mut metadata)
                .errors
                .first()
            {
                let path = SchemaPath::Field(path, "metadata").field_path();
                errors.push(FieldError::invalid(path, metadata, error.to_string()));
            }
            for field in ["apiVersion", "kind"] {
                if map
                    .get(field)
                    .and_then(Value::as_str)
                    .unwrap_or_default()
                    .is_empty()
                {
                    let path = SchemaPath::Field(path, field).field_path();
                    errors.push(FieldError::required(path, "must not be empty"));
                }
            }
        }
        for (name, value) in map {
            if let Some(node) = self.member(name) {
                let old = old.and_then(|old| old.get(name));
                node.check_value(value, old, &SchemaPath::Field(path, name), errors);
            }
        }
    }

    fn check_items(
        &self,
        items: &[Value],
        old: Option<&Value>,
        path: &SchemaPath<'_>,
        errors: &mut Vec<FieldError>,
    ) {
        let old_items = self.old_items(old);
        if let Some(node) = &self.items {
            for (at, item) in items.iter().enumerate() {
                let old = match self.list_type {
                    ListType::Map => old_items.get(&self.item_key(item).to_string()).copied(),
                    ListType::Set | ListType::Atomic => None,
                };
                node.check_value(item, old, &SchemaPath::Index(path, at), errors);
            }
        }
        if self.list_type == ListType::Atomic {
            return;
        }
        let mut seen: BTreeMap<String, usize> = BTreeMap::new();
        for (at, item) in items.iter().enumerate() {
            let key = if self.list_type == ListType::Map {
                self.item_key(item)
            } else {
                item.clone()
            };
            let times = seen.entry(key.to_string()).or_default();
            *times += 1;
            // Report each key only once.
            if *times == 2 {
                errors.push(FieldError::duplicate(
                    SchemaPath::Index(path, at).field_path(),
                    key,
                ));
            }
        }
    }

    /// Returns the key fields of an item in a list of type map.
    pub fn item_key(&self, item: &Value) -> Value {
        let default = |key: &str| {
            self.items
                .as_ref()?
                .properties
                .get(key)?
                .default
                .as_deref()
                .cloned()
        };
        let keys = self.list_keys.iter().filter_map(|key| {
            let value = item.get(&**key).cloned().or_else(|| default(key))?;
            Some((key.to_string(), value))
        });
        Value::Object(keys.collect())
    }
}

// === impl ValueValidation ===

impl ValueValidation {
    fn check(&self, value: &Value, path: &SchemaPath<'_>, errors: &mut Vec<FieldError>) {
        let mut invalid = |value: &Value, message: String| {
            let detail = format!("{path} in body {message}");
            errors.push(FieldError::invalid(
                path.field_path(),
                value.clone(),
                detail,
            ));
        };
        match value {
            Value::Number(number) => {
                self.check_number(number, &mut |message| invalid(value, message))
            }
            Value::String(text) => {
                self.check_min_length_and_pattern(text, &mut |message| invalid(value, message));
                self.check_max_length_and_format(text, path, errors);
            }
            Value::Array(items) => {
                if self
                    .item_count
                    .min
                    .is_some_and(|min| (items.len() as u64) < min)
                {
                    let min = self.item_count.min.unwrap_or_default();
                    invalid(
                        &items.len().into(),
                        format!("should have at least {min} items"),
                    );
                }
                let mut seen = BTreeSet::new();
                if self.unique_items && !items.iter().all(|item| seen.insert(item.to_string())) {
                    invalid(value, "shouldn't contain duplicates".to_owned());
                }
                check_max_count(self.item_count, items.len(), path, errors);
            }
            Value::Object(map) => {
                if self
                    .property_count
                    .min
                    .is_some_and(|min| (map.len() as u64) < min)
                {
                    let min = self.property_count.min.unwrap_or_default();
                    invalid(
                        &map.len().into(),
                        format!("should have at least {min} properties"),
                    );
                }
                check_max_count(self.property_count, map.len(), path, errors);
                for name in self
                    .required
                    .iter()
                    .filter(|name| !map.contains_key(&***name))
                {
                    errors.push(FieldError::required(
                        SchemaPath::Field(path, name).field_path(),
                        "",
                    ));
                }
            }
            Value::Null | Value::Bool(_) => {}
        }
        self.check_enum(value, path, errors);
        self.check_junctors(value, path, errors);
    }

    fn check_number(&self, number: &serde_json::Number, invalid: &mut dyn FnMut(String)) {
        let Some(found) = number.as_f64() else { return };
        if let Some(Bound { limit, exclusive }) = self.minimum {
            match exclusive {
                true if found <= limit => invalid(format!("should be greater than {limit}")),
                false if found < limit => {
                    invalid(format!("should be greater than or equal to {limit}"))
                }
                _ => {}
            }
        }
        if let Some(Bound { limit, exclusive }) = self.maximum {
            match exclusive {
                true if found >= limit => invalid(format!("should be less than {limit}")),
                false if found > limit => {
                    invalid(format!("should be less than or equal to {limit}"))
                }
                _ => {}
            }
        }
        if let Some(factor) = self.multiple_of.filter(|factor| *factor > 0.0) {
            let times = found / factor;
            if (times - times.round()).abs() > f64::EPSILON * times.abs().max(1.0) {
                invalid(format!("should be a multiple of {factor}"));
            }
        }
    }

    fn check_min_length_and_pattern(&self, text: &str, invalid: &mut dyn FnMut(String)) {
        if let Some(min) = self.length.min
            && (text.chars().count() as u64) < min
        {
            invalid(format!("should be at least {min} chars long"));
        }
        if let Some(pattern) = &self.pattern
            && !pattern.matches(text)
        {
            invalid(format!("should match '{}'", pattern.text));
        }
    }

    fn check_max_length_and_format(
        &self,
        text: &str,
        path: &SchemaPath<'_>,
        errors: &mut Vec<FieldError>,
    ) {
        if let Some(max) = self.length.max
            && text.chars().count() as u64 > max
        {
            errors.push(FieldError::too_long(path.field_path(), max as usize));
        }
        if let Some(format) = &self.format
            && !formats::has(format, text)
        {
            let detail = format!("{path} in body must be of type {format}: {}", quote(text));
            errors.push(FieldError::new(
                ErrorKind::TypeInvalid,
                path.field_path(),
                text,
                detail,
            ));
        }
    }

    fn check_enum(&self, value: &Value, path: &SchemaPath<'_>, errors: &mut Vec<FieldError>) {
        if self.enum_values.is_empty() || self.enum_values.contains(value) {
            return;
        }
        let words: Vec<String> = self
            .enum_values
            .iter()
            .map(|enum_values| {
                enum_values
                    .as_str()
                    .map_or_else(|| enum_values.to_string(), str::to_owned)
            })
            .collect();
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        errors.push(FieldError::not_supported_in_order(
            path.field_path(),
            value.clone(),
            &words,
        ));
    }

    fn check_junctors(&self, value: &Value, path: &SchemaPath<'_>, errors: &mut Vec<FieldError>) {
        let errors_of = |node: &StructuralSchema| {
            let mut errors = Vec::new();
            node.check_value(value, None, path, &mut errors);
            errors
        };
        let quoted_path = quote(&path.to_string());
        let mut report = |message: String| errors.push(FieldError::invalid(NO_FIELD, "", message));
        let mut nested_errors = Vec::new();
        if !self.all_of.is_empty() {
            let failed: Vec<_> = self
                .all_of
                .iter()
                .map(errors_of)
                .filter(|results| !results.is_empty())
                .collect();
            if failed.len() == self.all_of.len() {
                report(format!(
                    "{quoted_path} must validate all the schemas (allOf). None validated"
                ));
            } else if !failed.is_empty() {
                report(format!(
                    "{quoted_path} must validate all the schemas (allOf)"
                ));
            }
            nested_errors.extend(failed.into_iter().flatten());
        }
        if !self.any_of.is_empty() {
            let results: Vec<_> = self.any_of.iter().map(errors_of).collect();
            if results.iter().all(|results| !results.is_empty()) {
                report(format!(
                    "{quoted_path} must validate at least one schema (anyOf)"
                ));
                // Show the errors of the closest alternative.
                nested_errors.extend(results.into_iter().min_by_key(Vec::len).unwrap_or_default());
            }
        }
        if !self.one_of.is_empty() {
            let results: Vec<_> = self.one_of.iter().map(errors_of).collect();
            match results.iter().filter(|results| results.is_empty()).count() {
                1 => {}
                0 => {
                    let none = "must validate one and only one schema (oneOf). Found none valid";
                    report(format!("{quoted_path} {none}"));
                    nested_errors
                        .extend(results.into_iter().min_by_key(Vec::len).unwrap_or_default());
                }
                several => report(format!(
                    "{quoted_path} must validate one and only one schema (oneOf). Found {several} valid alternatives"
                )),
            }
        }
        if self
            .not
            .as_ref()
            .is_some_and(|not| errors_of(not).is_empty())
        {
            report(format!("{quoted_path} must not validate the schema (not)"));
        }
        errors.extend(nested_errors);
    }
}

fn check_max_count(
    range: CountRange,
    found: usize,
    path: &SchemaPath<'_>,
    errors: &mut Vec<FieldError>,
) {
    if let Some(max) = range.max
        && found as u64 > max
    {
        errors.push(FieldError::too_many(path.field_path(), found, max as usize));
    }
}

/// Whether a number has no fraction, as `2` and `2.0`.
fn is_whole(number: &serde_json::Number) -> bool {
    number.is_i64()
        || number.is_u64()
        || number.as_f64().is_some_and(|number| number.fract() == 0.0)
}

fn type_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(number) if is_whole(number) => "integer",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}
