//! Checks of fields that several kinds share, such as pod specs and label selectors, and the list that collects their
//! errors.
//!
//! They know no kinds: [`crate::kinds`] calls them. Error messages are the same as in Kubernetes.

pub(crate) mod annotations;
mod cel_cost;
mod containers;
pub(crate) mod endpoints;
mod environment;
mod field;
pub(crate) mod immutable;
pub(crate) mod labels;
pub(crate) mod pod_annotations;
mod pod_os;
mod pod_security_context;
pub(crate) mod pod_spec;
pub(crate) mod pod_warnings;
mod probes;
pub(crate) mod resources;
pub(crate) mod scheduling;
pub(crate) mod signer;
pub(crate) mod structural_schema;
pub(crate) mod volume_claims;
pub(crate) mod volume_drivers;
mod volume_files;
mod volume_mounts;
pub(crate) mod volumes;

use serde_json::Value;

use crate::field_error::FieldError;

pub(crate) use field::{CONTAINER_LISTS, Field};

/// Message for an invalid IP network.
pub(crate) const NOT_A_CIDR: &str =
    "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)";

const NOT_A_PERCENTAGE: &str = "a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  or '93%', regex used for validation is '[0-9]+%')";

/// Path of a field in an object. Formatted only for errors.
#[derive(Clone, Copy, Debug, derive_more::Display)]
pub(crate) enum FieldPath<'a> {
    Root(&'a str),
    #[display("{_0}.{_1}")]
    Field(&'a FieldPath<'a>, &'a str),
    #[display("{_0}[{_1}]")]
    Index(&'a FieldPath<'a>, usize),
    /// Entry of a map, in brackets.
    #[display("{_0}[{_1}]")]
    Entry(&'a FieldPath<'a>, &'a str),
}

impl<'a> FieldPath<'a> {
    pub(crate) fn root(name: &'a str) -> FieldPath<'a> {
        FieldPath::Root(name)
    }

    pub(crate) fn field(&'a self, name: &'a str) -> FieldPath<'a> {
        FieldPath::Field(self, name)
    }

    pub(crate) fn index(&'a self, index: usize) -> FieldPath<'a> {
        FieldPath::Index(self, index)
    }

    pub(crate) fn entry(&'a self, key: &'a str) -> FieldPath<'a> {
        FieldPath::Entry(self, key)
    }
}

/// Errors found so far.
#[derive(Debug, Default)]
pub struct ErrorList(pub(crate) Vec<FieldError>);

impl ErrorList {
    pub(crate) fn add(&mut self, error: FieldError) {
        self.0.push(error);
    }

    pub(crate) fn required(&mut self, path: &FieldPath<'_>, detail: &str) {
        self.add(FieldError::required(path.to_string(), detail));
    }

    pub(crate) fn invalid(
        &mut self,
        path: &FieldPath<'_>,
        value: impl Into<Value>,
        detail: impl Into<String>,
    ) {
        self.add(FieldError::invalid(path.to_string(), value, detail));
    }

    pub(crate) fn forbidden(&mut self, path: &FieldPath<'_>, detail: impl Into<String>) {
        self.add(FieldError::forbidden(path.to_string(), detail));
    }

    pub(crate) fn duplicate(&mut self, path: &FieldPath<'_>, value: impl Into<Value>) {
        self.add(FieldError::duplicate(path.to_string(), value));
    }

    /// Adds an `Invalid value` error for each of the `reasons`, which a function of [`crate::names`] has returned.
    pub(crate) fn reasons(&mut self, path: &FieldPath<'_>, value: &str, reasons: Vec<String>) {
        for reason in reasons {
            self.invalid(path, value, reason);
        }
    }

    /// Checks that `parent`, which is at `path`, has a string that is not empty in each of the `fields`.
    pub(crate) fn required_fields(
        &mut self,
        path: &FieldPath<'_>,
        parent: &Value,
        fields: &[&str],
    ) {
        for field in fields
            .iter()
            .filter(|field| parent[**field].as_str().is_none_or(str::is_empty))
        {
            self.required(&path.field(field), "");
        }
    }

    /// Checks a number that is not negative, or a percentage such as `25%` that is at most `max`, if it is set.
    pub(crate) fn count_or_percent(&mut self, path: &FieldPath<'_>, value: &Value, max: u32) {
        let Some(text) = value.as_str() else {
            return self.not_negative(path, value);
        };
        match text.strip_suffix('%').map(str::parse::<u32>) {
            Some(Ok(percent)) if percent <= max => {}
            Some(Ok(_)) => self.invalid(path, text, format!("must not be greater than {max}%")),
            _ => self.invalid(path, text, NOT_A_PERCENTAGE),
        }
    }

    /// Checks that a string is one of the `accepted` values. An empty string counts as missing.
    pub(crate) fn one_of(&mut self, path: &FieldPath<'_>, value: &Value, accepted: &[&str]) {
        match value.as_str() {
            None | Some("") => self.required(path, ""),
            Some(text) if accepted.contains(&text) => {}
            Some(text) => self.add(FieldError::not_supported(path.to_string(), text, accepted)),
        }
    }

    /// Checks that a number is not negative, if it is set.
    pub(crate) fn not_negative(&mut self, path: &FieldPath<'_>, value: &Value) {
        if value.as_i64().is_some_and(|number| number < 0) {
            self.invalid(path, value.clone(), "must be greater than or equal to 0");
        }
    }

    /// Checks that a number is a valid port, if it is set.
    pub(crate) fn port(&mut self, path: &FieldPath<'_>, value: &Value) {
        if value
            .as_i64()
            .is_some_and(|number| !(1..=65535).contains(&number))
        {
            self.invalid(
                path,
                value.clone(),
                "must be between 1 and 65535, inclusive",
            );
        }
    }

    /// Checks a port number or port name.
    pub(crate) fn port_or_name(&mut self, path: &FieldPath<'_>, value: &Value) {
        match value {
            Value::String(name) => self.reasons(path, name, crate::names::port_name(name)),
            _ => self.port(path, value),
        }
    }
}
