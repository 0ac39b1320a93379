//! Label selectors over typed objects.

use std::collections::BTreeMap;

use api_typed::component::label_selector;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

/// Labels of an object.
pub type Labels = BTreeMap<String, String>;

/// Returns whether `selector` matches `labels`. An empty selector matches everything; an invalid
/// one matches nothing.
pub fn matches(selector: &LabelSelector, labels: Option<&Labels>) -> bool {
    label_selector(Some(selector)).matches(&labels)
}

/// Returns whether a Service's selector (a map of labels) matches `labels`. An empty one matches
/// nothing.
pub fn map_matches(selector: &Labels, labels: Option<&Labels>) -> bool {
    !selector.is_empty()
        && selector
            .iter()
            .all(|(key, value)| labels.and_then(|labels| labels.get(key)) == Some(value))
}

/// Returns whether the selector matches every object.
pub fn selects_all(selector: &LabelSelector) -> bool {
    label_selector(Some(selector)).is_everything()
}
