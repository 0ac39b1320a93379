//! Label and field selectors, as strings and as objects.

use std::{collections::BTreeMap, fmt};

use serde_json::{Map, Value};

use crate::field_error::quote;

mod parse;

/// Provides labels to match a selector against.
pub trait LabelSource {
    /// Returns the value of a label.
    fn label(&self, key: &str) -> Option<&str>;
}

impl LabelSource for BTreeMap<String, String> {
    fn label(&self, key: &str) -> Option<&str> {
        self.get(key).map(String::as_str)
    }
}

impl LabelSource for Map<String, Value> {
    fn label(&self, key: &str) -> Option<&str> {
        self.get(key).and_then(Value::as_str)
    }
}

impl LabelSource for Value {
    fn label(&self, key: &str) -> Option<&str> {
        self.get(key).and_then(Value::as_str)
    }
}

impl<L: LabelSource> LabelSource for Option<L> {
    fn label(&self, key: &str) -> Option<&str> {
        self.as_ref().and_then(|labels| labels.label(key))
    }
}

impl<L: LabelSource + ?Sized> LabelSource for &L {
    fn label(&self, key: &str) -> Option<&str> {
        (**self).label(key)
    }
}

/// Operator of a label requirement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr)]
pub enum SelectorOperator {
    /// The label has one of the values.
    In,
    /// The label is missing or has another value.
    NotIn,
    /// The label exists.
    Exists,
    /// The label does not exist.
    DoesNotExist,
    /// The label is an integer greater than the value.
    #[strum(serialize = "Gt")]
    GreaterThan,
    /// The label is an integer less than the value.
    #[strum(serialize = "Lt")]
    LessThan,
}

/// Requirement for one label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Requirement {
    /// Label key.
    pub key: String,
    /// Operator.
    pub operator: SelectorOperator,
    /// Values, sorted.
    pub values: Vec<String>,
}

/// Label selector. All requirements must match; without requirements it matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LabelSelector {
    requirements: Vec<Requirement>,
    nothing: bool,
}

/// Requirement for one field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldRequirement {
    /// Path of the field, such as `spec.nodeName`.
    pub field: String,
    /// Whether the value must be equal (`=`) or different (`!=`).
    pub equal: bool,
    /// Value to compare with.
    pub value: String,
}

/// Field selector. All requirements must match; without requirements it matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldSelector {
    requirements: Vec<FieldRequirement>,
}

/// Parse error of a selector.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SelectorError(String);

// === impl SelectorOperator ===

impl SelectorOperator {
    /// Parses the name of an operator in the API. Label selectors have only the first four.
    pub fn from_name(name: &str) -> Option<Self> {
        name.parse().ok()
    }
}

// === impl Requirement ===

impl Requirement {
    /// Creates a requirement and validates it.
    pub fn new(
        key: impl Into<String>,
        operator: SelectorOperator,
        values: Vec<String>,
    ) -> Result<Self, SelectorError> {
        let key = key.into();
        check_key(&key)?;
        let reason = match operator {
            SelectorOperator::In | SelectorOperator::NotIn if values.is_empty() => {
                Some("for 'in', 'notin' operators, values set can't be empty")
            }
            SelectorOperator::Exists | SelectorOperator::DoesNotExist if !values.is_empty() => {
                Some("values set must be empty for exists and does not exist")
            }
            SelectorOperator::GreaterThan | SelectorOperator::LessThan if values.len() != 1 => {
                Some("for 'Gt', 'Lt' operators, exactly one value is required")
            }
            SelectorOperator::GreaterThan | SelectorOperator::LessThan
                if values[0].parse::<i64>().is_err() =>
            {
                Some("for 'Gt', 'Lt' operators, the value must be an integer")
            }
            _ => None,
        };
        if let Some(reason) = reason {
            return Err(SelectorError(format!(
                "values: Invalid value: {values:?}: {reason}"
            )));
        }
        for (index, value) in values.iter().enumerate() {
            if let Some(reason) = crate::names::label_value(value).into_iter().next() {
                let value = quote(value);
                return Err(SelectorError(format!(
                    "values[{index}][{key}]: Invalid value: {value}: {reason}"
                )));
            }
        }
        let mut values = values;
        values.sort();
        values.dedup();
        Ok(Self {
            key,
            operator,
            values,
        })
    }

    /// Whether the labels match.
    pub fn matches(&self, labels: &(impl LabelSource + ?Sized)) -> bool {
        self.matches_value(labels.label(&self.key))
    }

    /// Returns the value that the label must have, if only one matches.
    pub fn required_value(&self) -> Option<&str> {
        match (self.operator, self.values.as_slice()) {
            (SelectorOperator::In, [only]) => Some(only),
            _ => None,
        }
    }

    /// Whether the value of a label matches; `None` if the label does not exist.
    pub fn matches_value(&self, value: Option<&str>) -> bool {
        let is_listed = |value: &str| self.values.iter().any(|expected| expected == value);
        let number = || value.and_then(|value| value.parse::<i64>().ok());
        let bound = || {
            self.values
                .first()
                .and_then(|bound| bound.parse::<i64>().ok())
        };
        match self.operator {
            SelectorOperator::In => value.is_some_and(is_listed),
            SelectorOperator::NotIn => !value.is_some_and(is_listed),
            SelectorOperator::Exists => value.is_some(),
            SelectorOperator::DoesNotExist => value.is_none(),
            SelectorOperator::GreaterThan => number()
                .zip(bound())
                .is_some_and(|(value, bound)| value > bound),
            SelectorOperator::LessThan => number()
                .zip(bound())
                .is_some_and(|(value, bound)| value < bound),
        }
    }
}

impl fmt::Display for Requirement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = &self.key;
        match (self.operator, self.values.as_slice()) {
            (SelectorOperator::Exists, _) => f.write_str(key),
            (SelectorOperator::DoesNotExist, _) => write!(f, "!{key}"),
            (SelectorOperator::In, [only]) => write!(f, "{key}={only}"),
            (SelectorOperator::NotIn, [only]) => write!(f, "{key}!={only}"),
            (SelectorOperator::In, values) => write!(f, "{key} in ({})", values.join(",")),
            (SelectorOperator::NotIn, values) => write!(f, "{key} notin ({})", values.join(",")),
            (SelectorOperator::GreaterThan, values) => write!(f, "{key}>{}", values.join(",")),
            (SelectorOperator::LessThan, values) => write!(f, "{key}<{}", values.join(",")),
        }
    }
}

// === impl LabelSelector ===

impl LabelSelector {
    /// Returns a selector that matches everything.
    pub fn everything() -> Self {
        Self::default()
    }

    /// Returns a selector that matches nothing.
    pub fn nothing() -> Self {
        Self {
            requirements: Vec::new(),
            nothing: true,
        }
    }

    /// Returns the keys and values of the labels that each matching object has.
    pub fn required_labels(&self) -> impl Iterator<Item = (&str, &str)> {
        self.requirements.iter().filter_map(|requirement| {
            Some((requirement.key.as_str(), requirement.required_value()?))
        })
    }

    /// Parses a string such as `app=web,tier in (a,b),!old`.
    pub fn parse(text: &str) -> Result<Self, SelectorError> {
        Ok(Self {
            requirements: parse::requirements(text)?,
            nothing: false,
        })
    }

    /// Creates a selector from `matchLabels` (key and value) and `matchExpressions` (key, operator and values).
    pub fn new<'a>(
        labels: impl IntoIterator<Item = (&'a str, &'a str)>,
        expressions: impl IntoIterator<Item = (&'a str, &'a str, Vec<String>)>,
    ) -> Result<Self, SelectorError> {
        let mut requirements = Vec::new();
        for (key, value) in labels {
            requirements.push(Requirement::new(
                key,
                SelectorOperator::In,
                vec![value.to_owned()],
            )?);
        }
        for (key, operator, values) in expressions {
            let operator = match SelectorOperator::from_name(operator) {
                None | Some(SelectorOperator::GreaterThan | SelectorOperator::LessThan) => {
                    return Err(SelectorError(format!(
                        "{operator:?} is not a valid label selector operator"
                    )));
                }
                Some(operator) => operator,
            };
            requirements.push(Requirement::new(key, operator, values)?);
        }
        Ok(Self {
            requirements,
            nothing: false,
        })
    }

    /// Parses a `LabelSelector` object with `matchLabels` and `matchExpressions`. A null selector matches nothing, an
    /// empty one everything.
    pub fn from_object(selector: &Value) -> Result<Self, SelectorError> {
        let Value::Object(map) = selector else {
            return Ok(Self::nothing());
        };
        let labels = map
            .get("matchLabels")
            .and_then(Value::as_object)
            .into_iter()
            .flatten();
        let expressions = map
            .get("matchExpressions")
            .and_then(Value::as_array)
            .into_iter()
            .flatten();
        Self::new(
            labels.map(|(key, value)| (key.as_str(), value.as_str().unwrap_or_default())),
            expressions.map(|expression| {
                let text = |field: &str| expression[field].as_str().unwrap_or_default();
                let values = expression["values"].as_array().into_iter().flatten();
                (
                    text("key"),
                    text("operator"),
                    values
                        .filter_map(Value::as_str)
                        .map(str::to_owned)
                        .collect(),
                )
            }),
        )
    }

    /// Adds a requirement. A selector that matches nothing stays as it is.
    #[must_use]
    pub fn and(mut self, requirement: Requirement) -> Self {
        if !self.nothing {
            self.requirements.push(requirement);
        }
        self
    }

    /// Creates a selector for equal labels, as in Services. Without labels it matches nothing.
    pub fn from_map<'a>(labels: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let requirements: Vec<Requirement> = labels
            .into_iter()
            .map(|(key, value)| Requirement {
                key: key.to_owned(),
                operator: SelectorOperator::In,
                values: vec![value.to_owned()],
            })
            .collect();
        Self {
            nothing: requirements.is_empty(),
            requirements,
        }
    }

    /// Whether the labels match all requirements.
    pub fn matches(&self, labels: &(impl LabelSource + ?Sized)) -> bool {
        !self.nothing
            && self
                .requirements
                .iter()
                .all(|requirement| requirement.matches(labels))
    }

    /// Whether the selector matches everything.
    pub fn is_everything(&self) -> bool {
        !self.nothing && self.requirements.is_empty()
    }

    /// Returns the requirements.
    pub fn requirements(&self) -> &[Requirement] {
        &self.requirements
    }
}

impl fmt::Display for LabelSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, requirement) in self.requirements.iter().enumerate() {
            let comma = if at > 0 { "," } else { "" };
            write!(f, "{comma}{requirement}")?;
        }
        Ok(())
    }
}

// === impl FieldSelector ===

impl FieldSelector {
    /// Parses a string such as `metadata.name=web,status.phase!=Failed`.
    pub fn parse(text: &str) -> Result<Self, SelectorError> {
        Ok(Self {
            requirements: parse::field_requirements(text)?,
        })
    }

    /// Returns the requirements.
    pub fn requirements(&self) -> &[FieldRequirement] {
        &self.requirements
    }

    /// Whether an object matches all requirements. A missing field is empty.
    pub fn matches_object(&self, object: &Value) -> bool {
        self.requirements.iter().all(|requirement| {
            let actual = field_text(object, &requirement.field);
            (actual.as_deref().unwrap_or_default() == requirement.value) == requirement.equal
        })
    }
}

impl fmt::Display for FieldSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, requirement) in self.requirements.iter().enumerate() {
            let comma = if at > 0 { "," } else { "" };
            let operator = if requirement.equal { "=" } else { "!=" };
            write!(
                f,
                "{comma}{}{operator}{}",
                requirement.field,
                parse::escape(&requirement.value)
            )?;
        }
        Ok(())
    }
}

/// Fails unless `key` is a valid label key.
fn check_key(key: &str) -> Result<(), SelectorError> {
    match crate::names::qualified_name(key).first() {
        Some(reason) => Err(SelectorError(format!(
            "key: Invalid value: {}: {reason}",
            quote(key)
        ))),
        None => Ok(()),
    }
}

/// Returns the scalar at a dotted path as a string.
pub fn field_text<'a>(object: &'a Value, path: &str) -> Option<std::borrow::Cow<'a, str>> {
    let value = path
        .split('.')
        .try_fold(object, |value, segment| value.get(segment))?;
    match value {
        Value::String(text) => Some(text.as_str().into()),
        Value::Bool(flag) => Some(flag.to_string().into()),
        Value::Number(number) => Some(number.to_string().into()),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
