//! Label and field selectors, evaluated on the bytes of stored objects.

use std::borrow::Cow;

use api::registry::Resource;
use api::selector::{FieldSelector, LabelSelector, LabelSource};
use api::work;

use crate::errors::{self, ApiError};
use crate::json_scan;
use crate::request::QueryOptions;

/// Work of checking one requirement, as [`work::charge`] measures it.
const REQUIREMENT_WORK: usize = 16;
/// Bytes that are searched for a field with the work of parsing one byte.
const SCANNED_BYTES_PER_WORK: usize = 16;

/// Requirements for labels and fields. An object must match all of them.
#[derive(Clone, Debug, Default)]
pub struct ObjectSelector {
    labels: LabelSelector,
    fields: Vec<FieldTerm>,
    namespaced: bool,
}

#[derive(Clone, Debug)]
struct FieldTerm {
    source: FieldSource,
    /// `true` for the operator `=`, `false` for `!=`.
    requires_equal: bool,
    value: String,
}

#[derive(Clone, Debug)]
enum FieldSource {
    Name,
    Namespace,
    /// Path in the object, and the value that a missing field counts as.
    Path(Vec<String>, &'static str),
    /// The first of two paths that the object has.
    Either([Vec<&'static str>; 2]),
}

/// Labels from the bytes of an object.
struct RawLabels<'a>(Vec<(Cow<'a, str>, Cow<'a, str>)>);

impl LabelSource for RawLabels<'_> {
    fn label(&self, key: &str) -> Option<&str> {
        self.0
            .iter()
            .find(|(name, _)| name == key)
            .map(|(_, value)| value.as_ref())
    }
}

// === impl ObjectSelector ===

impl ObjectSelector {
    /// Parses the selectors in the options of a request.
    ///
    /// # Errors
    ///
    /// Returns 400 if a selector is malformed, or names a field that the resource cannot select by.
    pub fn parse(resource: &Resource, options: &QueryOptions) -> Result<ObjectSelector, ApiError> {
        let labels = LabelSelector::parse(&options.label_selector).map_err(|error| {
            errors::bad_request(&format!("unable to parse labelSelector: {error}"))
        })?;
        let selector = FieldSelector::parse(&options.field_selector)
            .map_err(|error| errors::bad_request(&error.to_string()))?;

        let mut fields = Vec::new();
        for requirement in selector.requirements() {
            fields.push(FieldTerm {
                source: field_source(resource, &requirement.field)?,
                requires_equal: requirement.equal,
                value: requirement.value.clone(),
            });
        }
        Ok(ObjectSelector {
            labels,
            fields,
            namespaced: resource.namespaced(),
        })
    }

    /// Whether the selector depends only on the name and namespace of an object.
    pub fn is_by_name(&self) -> bool {
        let is_in_key =
            |field: &FieldTerm| matches!(field.source, FieldSource::Name | FieldSource::Namespace);
        self.labels.is_everything() && self.fields.iter().all(is_in_key)
    }

    /// Whether all objects match.
    pub fn is_everything(&self) -> bool {
        self.labels.is_everything() && self.fields.is_empty()
    }

    /// Returns the node if the selector matches only pods of one node.
    pub fn node(&self) -> Option<&str> {
        self.required_value(|source| match source {
            FieldSource::Path(path, _) => path.join(".") == "spec.nodeName",
            _ => false,
        })
    }

    /// Returns the name if the selector matches only objects with one name.
    pub fn name(&self) -> Option<&str> {
        self.required_value(|source| matches!(source, FieldSource::Name))
    }

    fn required_value(&self, is_source: impl Fn(&FieldSource) -> bool) -> Option<&str> {
        self.fields
            .iter()
            .find(|term| term.requires_equal && !term.value.is_empty() && is_source(&term.source))
            .map(|term| term.value.as_str())
    }

    /// Whether the object at `key` with these bytes matches.
    pub fn matches(&self, key: &[u8], object: &[u8]) -> bool {
        let requirements = self.fields.len() + self.labels.requirements().len();
        work::charge(requirements * REQUIREMENT_WORK + object.len() / SCANNED_BYTES_PER_WORK);

        if !self
            .fields
            .iter()
            .all(|field| self.field_matches(field, key, object))
        {
            return false;
        }
        if self.labels.is_everything() {
            return true;
        }

        let labels = json_scan::strings(object, &["metadata", "labels"]);
        self.labels.matches(&RawLabels(labels))
    }

    fn field_matches(&self, field: &FieldTerm, key: &[u8], object: &[u8]) -> bool {
        let is_equal = match &field.source {
            FieldSource::Name => segment_from_end(key, 0) == field.value.as_bytes(),
            FieldSource::Namespace if !self.namespaced => field.value.is_empty(),
            FieldSource::Namespace => segment_from_end(key, 1) == field.value.as_bytes(),
            FieldSource::Either(paths) => {
                let value = paths
                    .iter()
                    .find_map(|path| json_scan::scalar(object, path));
                value.unwrap_or_default() == field.value
            }
            FieldSource::Path(path, default) => {
                let path: Vec<&str> = path.iter().map(String::as_str).collect();
                let value = json_scan::scalar(object, &path);
                value.as_deref().unwrap_or(default) == field.value
            }
        };
        is_equal == field.requires_equal
    }
}

fn field_source(resource: &Resource, field: &str) -> Result<FieldSource, ApiError> {
    match field {
        "metadata.name" => return Ok(FieldSource::Name),
        "metadata.namespace" => return Ok(FieldSource::Namespace),
        _ => {}
    }

    if let Some(custom) = &resource.crd_version
        && custom.selectable.iter().any(|name| name.as_ref() == field)
    {
        return Ok(FieldSource::Path(
            field.split('.').map(str::to_owned).collect(),
            "",
        ));
    }

    let mut selectable = resource.behavior.selectable_fields.iter();
    let declared = selectable
        .find(|known| known.name == field)
        .ok_or_else(|| errors::bad_request(&format!("field label not supported: {field}")))?;
    if let Some(fallback) = declared.fallback {
        return Ok(FieldSource::Either(
            [declared.path, fallback].map(|path| path.split('.').collect()),
        ));
    }
    Ok(FieldSource::Path(
        declared.path.split('.').map(str::to_owned).collect(),
        declared.default,
    ))
}

/// Returns a segment of a key, counted from the end.
fn segment_from_end(key: &[u8], from_end: usize) -> &[u8] {
    key.rsplit(|byte| *byte == b'/')
        .nth(from_end)
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use api::registry::ResourceRegistry;

    use super::*;

    fn check(labels: &str, fields: &str, expected: bool) {
        let pods = ResourceRegistry::builtin()
            .resource("", "v1", "pods")
            .expect("pods");
        let options = QueryOptions {
            label_selector: labels.into(),
            field_selector: fields.into(),
            ..QueryOptions::default()
        };
        let selector = ObjectSelector::parse(pods, &options).expect("parses");
        let pod =
            br#"{"metadata":{"labels":{"app":"web"}},"spec":{"nodeName":"n1"},"status":{"phase":"Running"}}"#;
        assert_eq!(
            selector.matches(b"/core/pods/default/web-1", pod),
            expected,
            "{labels} {fields}"
        );
    }

    #[test]
    fn selects_by_labels_and_fields() {
        check("", "", true);
        check("app=web", "", true);
        check("app in (a,b)", "", false);
        check("!tier,app", "", true);
        check("", "metadata.name=web-1,metadata.namespace=default", true);
        check("", "metadata.namespace!=default", false);
        check("", "spec.nodeName=n1,status.phase!=Failed", true);
        check("", "spec.hostNetwork=false", true);
        check("app=web", "spec.nodeName=", false);
    }

    #[test]
    fn source_of_an_event_falls_back_to_its_reporting_component() {
        let events = ResourceRegistry::builtin()
            .resource("", "v1", "events")
            .expect("events");
        let options = QueryOptions {
            field_selector: "source=c".into(),
            ..QueryOptions::default()
        };
        let selector = ObjectSelector::parse(events, &options).expect("parses");
        assert!(selector.matches(b"", br#"{"reportingComponent":"c","source":{}}"#));
        assert!(!selector.matches(
            b"",
            br#"{"reportingComponent":"c","source":{"component":"d"}}"#
        ));
    }

    #[test]
    fn rejects_unknown_fields() {
        let pods = ResourceRegistry::builtin()
            .resource("", "v1", "pods")
            .expect("pods");
        let options = QueryOptions {
            field_selector: "spec.x=y".into(),
            ..QueryOptions::default()
        };
        assert!(ObjectSelector::parse(pods, &options).is_err());
    }
}
