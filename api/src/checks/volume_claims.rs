//! Checks the spec of PersistentVolumeClaims and their templates, and the fields that PersistentVolumes share with it.

use serde_json::Value;

use super::{ErrorList, Field, FieldPath, labels};
use crate::field_error::FieldError;
use crate::json::fields::{items, text};
use crate::names;
use crate::quantity::Quantity;

/// The only kind of the core group that can be a data source.
const CORE_DATA_SOURCE: &str = "PersistentVolumeClaim";
const ACCESS_MODES: &[&str] = &["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"];

/// Checks the spec of a claim.
pub fn check_spec(spec: Field<'_, '_>, errors: &mut ErrorList) {
    check_modes(spec.value, &spec, "at least 1 access mode is required", errors);
    labels::check_selector(&spec.value["selector"], &spec.field("selector"), errors);
    let resources = spec.get("resources");
    let size = Field::new(&resources.value["requests"]["storage"], &resources.entry("storage"));
    size.require(errors);
    check_positive(size.value, &size, errors);
    for source in ["dataSource", "dataSourceRef"].iter().filter_map(|name| spec.find(name)) {
        source.get("name").require(errors);
        source.get("kind").require(errors);
        if !source.text_of("apiGroup").is_empty() {
            source.get("apiGroup").check(names::dns1123_subdomain, errors);
        } else if source.text_of("kind") != CORE_DATA_SOURCE {
            errors.invalid(
                &source,
                source.text_of("kind"),
                "must be 'PersistentVolumeClaim' when referencing the default apiGroup",
            );
        }
        if !source.text_of("namespace").is_empty() {
            source.get("namespace").check(names::dns1123_label, errors);
        }
    }
    if let (Some(source), Some(reference)) = (spec.find("dataSource"), spec.find("dataSourceRef")) {
        if !reference.text_of("namespace").is_empty() {
            source.invalid("may not be specified when dataSourceRef.namespace is specified", errors);
        } else if ["apiGroup", "kind", "name"].iter().any(|name| source.value[name] != reference.value[name])
        {
            source.invalid("must match dataSourceRef", errors);
        }
    }
}

/// Checks access modes, volume mode and class names.
pub fn check_modes(spec: &Value, root: &FieldPath<'_>, missing_detail: &str, errors: &mut ErrorList) {
    let modes = items(&spec["accessModes"]);
    let field_path = root.field("accessModes");
    if modes.is_empty() {
        errors.required(&field_path, missing_detail);
    }
    for mode in modes.iter().filter(|mode| !ACCESS_MODES.contains(&text(mode))) {
        errors.add(FieldError::not_supported(field_path.to_string(), mode.clone(), ACCESS_MODES));
    }
    if modes.len() > 1 && modes.iter().any(|mode| mode == "ReadWriteOncePod") {
        let detail = "may not use ReadWriteOncePod with other access modes";
        errors.forbidden(&field_path, detail);
    }
    Field::new(spec, root).get("volumeMode").one_of(&["Block", "Filesystem"], errors);
    for field in ["storageClassName", "volumeAttributesClassName"] {
        let value = text(&spec[field]);
        if !value.is_empty() {
            errors.reasons(&root.field(field), value, names::dns1123_subdomain(value));
        }
    }
}

pub fn check_positive(value: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    let quantity = value.as_str().and_then(|text| text.parse::<Quantity>().ok());
    if quantity.is_some_and(|quantity| quantity.is_zero() || quantity.is_negative()) {
        errors.invalid(path, value.clone(), "must be greater than zero");
    }
}
