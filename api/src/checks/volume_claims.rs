//! Checks the spec of PersistentVolumeClaims and their templates, and the fields that PersistentVolumes share with it.

use super::{ErrorList, Field, labels};
use crate::names;
use crate::quantity::Quantity;

/// The only kind of the core group that can be a data source.
const CORE_DATA_SOURCE: &str = "PersistentVolumeClaim";
const ACCESS_MODES: &[&str] = &[
    "ReadOnlyMany",
    "ReadWriteMany",
    "ReadWriteOnce",
    "ReadWriteOncePod",
];

/// Checks the spec of a claim.
pub fn check_spec(spec: Field<'_, '_>, errors: &mut ErrorList) {
    check_modes(spec, "at least 1 access mode is required", errors);
    labels::check_selector(&spec.value["selector"], &spec.field("selector"), errors);
    let resources = spec.get("resources");
    let size = Field::new(
        &resources.value["requests"]["storage"],
        &resources.entry("storage"),
    );
    size.require(errors);
    check_positive(size, errors);
    for source in ["dataSource", "dataSourceRef"]
        .iter()
        .filter_map(|name| spec.find(name))
    {
        source.get("name").require(errors);
        source.get("kind").require(errors);
        if !source.text_of("apiGroup").is_empty() {
            source
                .get("apiGroup")
                .check(names::dns1123_subdomain, errors);
        } else if source.text_of("kind") != CORE_DATA_SOURCE {
            errors.invalid(
                &source,
                source.text_of("kind"),
                "must be 'PersistentVolumeClaim' when referencing the default apiGroup",
            );
        }
        source
            .get("namespace")
            .empty_or_check(names::dns1123_label, errors);
    }
    if let (Some(source), Some(reference)) = (spec.find("dataSource"), spec.find("dataSourceRef")) {
        if !reference.text_of("namespace").is_empty() {
            source.invalid(
                "may not be specified when dataSourceRef.namespace is specified",
                errors,
            );
        } else if ["apiGroup", "kind", "name"]
            .iter()
            .any(|name| source.value[name] != reference.value[name])
        {
            source.invalid("must match dataSourceRef", errors);
        }
    }
}

/// Checks access modes, volume mode and class names.
pub fn check_modes(spec: Field<'_, '_>, missing_detail: &str, errors: &mut ErrorList) {
    let modes = spec.get("accessModes");
    modes.require_with(missing_detail, errors);
    modes
        .items()
        .for_each(|mode| mode.at(&modes).one_of(ACCESS_MODES, errors));
    if modes.items().count() > 1 && modes.items().any(|mode| mode.text() == "ReadWriteOncePod") {
        errors.forbidden(
            &modes,
            "may not use ReadWriteOncePod with other access modes",
        );
    }
    spec.get("volumeMode")
        .one_of(&["Block", "Filesystem"], errors);
    for field in ["storageClassName", "volumeAttributesClassName"] {
        spec.get(field)
            .empty_or_check(names::dns1123_subdomain, errors);
    }
}

pub fn check_positive(size: Field<'_, '_>, errors: &mut ErrorList) {
    if Quantity::from_json(size.value).is_some_and(|size| size.is_zero() || size.is_negative()) {
        size.invalid("must be greater than zero", errors);
    }
}
