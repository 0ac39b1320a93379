//! A value together with its path, for checks of deeply nested objects.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use serde_json::Value;

use super::{ErrorList, FieldPath};
use crate::field_error::{ErrorKind, FieldError};
use crate::json::fields::{entries, is_set, items, text};
use crate::quantity::Quantity;

/// Lists of containers in a pod spec, in the order in which Kubernetes visits them.
pub(crate) const CONTAINER_LISTS: [&str; 3] =
    ["initContainers", "containers", "ephemeralContainers"];

/// Value in an object, and its path. The value of a missing field is null.
#[derive(Clone, Copy, Debug, derive_more::Deref)]
pub(crate) struct Field<'v, 'p> {
    pub value: &'v Value,
    #[deref]
    path: FieldPath<'p>,
}

// === impl Field ===

impl<'v, 'p> Field<'v, 'p> {
    pub fn new(value: &'v Value, path: &FieldPath<'p>) -> Self {
        Self { value, path: *path }
    }

    /// Returns a whole object. Its path is empty.
    pub fn root(object: &'v Value) -> Self {
        Self {
            value: object,
            path: FieldPath::Root(""),
        }
    }

    /// Returns the `spec` of a whole object.
    pub fn spec(object: &'v Value) -> Self {
        Self {
            value: &object["spec"],
            path: FieldPath::Root("spec"),
        }
    }

    /// Returns a field of this object.
    pub fn get<'a>(&'a self, name: &'a str) -> Field<'v, 'a> {
        let path = if matches!(self.path, FieldPath::Root("")) {
            FieldPath::Root(name)
        } else {
            self.path.field(name)
        };
        Field {
            value: &self.value[name],
            path,
        }
    }

    /// Returns a field of this object if it exists.
    pub fn find<'a>(&'a self, name: &'a str) -> Option<Field<'v, 'a>> {
        Some(self.get(name)).filter(|field| !field.value.is_null())
    }

    /// Returns the value with another path. Kubernetes reports some errors at a path that is not the value's.
    pub fn at<'a>(&self, path: &FieldPath<'a>) -> Field<'v, 'a> {
        Field::new(self.value, path)
    }

    /// Returns an empty string instead of a missing one, so that checks do not skip it.
    pub fn or_empty(self) -> Self {
        static EMPTY: Value = Value::String(String::new());
        if self.value.is_null() {
            Self {
                value: &EMPTY,
                ..self
            }
        } else {
            self
        }
    }

    /// Iterates over the items of this list.
    pub fn items(&self) -> impl Iterator<Item = Field<'v, '_>> {
        items(self.value)
            .iter()
            .enumerate()
            .map(|(index, value)| Field {
                value,
                path: self.path.index(index),
            })
    }

    /// Iterates over the entries of this map.
    pub fn entries(&self) -> impl Iterator<Item = (&'v str, Field<'v, '_>)> {
        entries(self.value).map(|(key, value)| {
            (
                key,
                Field {
                    value,
                    path: self.path.entry(key),
                },
            )
        })
    }

    /// Visits all containers of this pod spec.
    pub fn each_container(&self, mut visit: impl FnMut(Field<'v, '_>)) {
        for name in CONTAINER_LISTS {
            self.get(name).items().for_each(&mut visit);
        }
    }

    pub fn has(&self, name: &str) -> bool {
        !self.value[name].is_null()
    }

    /// Returns this string. Empty if it is missing.
    pub fn text(&self) -> &'v str {
        text(self.value)
    }

    /// Returns the string in a field. Empty if it is missing.
    pub fn text_of(&self, name: &str) -> &'v str {
        text(&self.value[name])
    }

    pub fn invalid(&self, detail: impl Into<String>, errors: &mut ErrorList) {
        errors.invalid(self, self.value.clone(), detail);
    }

    pub fn not_found(&self, detail: &str, errors: &mut ErrorList) {
        errors.add(FieldError::new(
            ErrorKind::NotFound,
            self.to_string(),
            self.text(),
            detail,
        ));
    }

    /// Checks that the field does not exist.
    pub fn forbid(&self, detail: impl Into<String>, errors: &mut ErrorList) {
        if !self.value.is_null() {
            errors.forbidden(self, detail);
        }
    }

    /// Checks that the value is not empty, and returns the result.
    pub fn require(&self, errors: &mut ErrorList) -> bool {
        self.require_with("", errors)
    }

    /// Same as [`Field::require`], with an explanation in the error.
    pub fn require_with(&self, detail: &str, errors: &mut ErrorList) -> bool {
        if !is_set(self.value) {
            errors.required(self, detail);
        }
        is_set(self.value)
    }

    /// Checks a string with a function of [`crate::names`], if it exists.
    pub fn check(&self, rule: fn(&str) -> Vec<String>, errors: &mut ErrorList) {
        if let Some(text) = self.value.as_str() {
            errors.reasons(self, text, rule(text));
        }
    }

    /// Checks a required string with a function of [`crate::names`].
    pub fn check_required(&self, rule: fn(&str) -> Vec<String>, errors: &mut ErrorList) {
        if self.require(errors) {
            self.check(rule, errors);
        }
    }

    /// Same as [`Field::check`], but also accepts an empty string.
    pub fn empty_or_check(&self, rule: fn(&str) -> Vec<String>, errors: &mut ErrorList) {
        if !self.text().is_empty() {
            self.check(rule, errors);
        }
    }

    /// Checks that a string is not among those `seen` so far, and adds it to them.
    pub fn unique(&self, seen: &mut BTreeSet<&'v str>, errors: &mut ErrorList) {
        if !seen.insert(self.text()) {
            errors.duplicate(self, self.text());
        }
    }

    /// Checks that a string is one of the `accepted` values, if it exists.
    pub fn one_of(&self, accepted: &[&str], errors: &mut ErrorList) {
        if self
            .value
            .as_str()
            .is_some_and(|text| !accepted.contains(&text))
        {
            errors.add(FieldError::not_supported_in_order(
                self.to_string(),
                self.text(),
                accepted,
            ));
        }
    }

    pub fn require_one_of(&self, accepted: &[&str], errors: &mut ErrorList) {
        if self.require(errors) {
            self.one_of(accepted, errors);
        }
    }

    /// Same as [`Field::one_of`], but also accepts an empty string.
    pub fn empty_or_one_of(&self, accepted: &[&str], errors: &mut ErrorList) {
        if !self.text().is_empty() {
            self.one_of(accepted, errors);
        }
    }

    /// Checks that a number is in a range, if it exists.
    pub fn in_range(&self, range: RangeInclusive<i64>, detail: &str, errors: &mut ErrorList) {
        if self
            .value
            .as_i64()
            .is_some_and(|number| !range.contains(&number))
        {
            self.invalid(detail, errors);
        }
    }

    /// Checks that the numbers in these fields of an object are not negative, if they exist.
    pub fn fields_not_negative(&self, names: &[&str], errors: &mut ErrorList) {
        for name in names {
            errors.not_negative(&self.get(name), &self.value[name]);
        }
    }

    /// Checks that a quantity is not negative, if it exists.
    pub fn quantity_not_negative(&self, errors: &mut ErrorList) {
        if Quantity::from_json(self.value).is_some_and(|amount| amount.is_negative()) {
            self.invalid("must be greater than or equal to 0", errors);
        }
    }

    /// Checks a user or group ID, if it exists.
    pub fn check_id(&self, errors: &mut ErrorList) {
        self.in_range(
            0..=i32::MAX.into(),
            "must be between 0 and 2147483647, inclusive",
            errors,
        );
    }

    pub fn max_bytes(&self, max: usize, errors: &mut ErrorList) {
        if self.text().len() > max {
            errors.add(FieldError::too_long(self.to_string(), max));
        }
    }

    pub fn max_items(&self, max: usize, errors: &mut ErrorList) {
        if items(self.value).len() > max {
            errors.add(FieldError::too_many(
                self.to_string(),
                items(self.value).len(),
                max,
            ));
        }
    }
}
