//! CustomResourceDefinition: adds a kind to the API.

use std::collections::BTreeSet;

use crate::api_approval::Approval;
use crate::checks::structural_schema;
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        short: &["crd", "crds"],
        categories: &["api-extensions"],
        ..Names::new("apiextensions.k8s.io", "CustomResourceDefinition", "customresourcedefinitions")
    },
    allows_unqualified_finalizers: true,
    requires_resource_version: true,
    subresources: &[STATUS],
    set_defaults,
    prepare_for_create: |definition, _| add_stored_versions(definition),
    prepare_for_update: |definition, _| add_stored_versions(definition),
    validate,
    validate_create: |object, errors| check_approval(object, None, errors),
    validate_update,
    allocation: Some(Allocation::CustomResourceNames),
    deletion: Deletion::CustomObjects,
    ..Kind::CLUSTER
};

fn set_defaults(map: &mut JsonObject) {
    let Some(spec) = child(map, "spec") else { return };
    if let Some(names) = child(spec, "names") {
        let kind = text_in(names, "kind").to_owned();
        if !kind.is_empty() {
            set_default(names, "singular", kind.to_lowercase());
            set_default(names, "listKind", format!("{kind}List"));
        }
    }
    if let Some(conversion) = child(spec, "conversion") {
        set_default(conversion, "strategy", "None");
        if let Some(webhook) = existing_child(conversion, "webhook") {
            webhook_client::set_defaults(webhook);
        }
    }
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let root = FieldPath::root("spec");
    let spec = &object["spec"];
    let group = text(&spec["group"]);
    let plural = text(&spec["names"]["plural"]);
    let name = text(&object["metadata"]["name"]);
    if name != format!("{plural}.{group}") {
        errors.invalid(&FieldPath::root("metadata.name"), name, "must be spec.names.plural+\".\"+spec.group");
    }
    let field_path = root.field("group");
    if group.is_empty() {
        errors.required(&field_path, "");
    } else {
        errors.reasons(&field_path, group, names::dns1123_subdomain(group));
        if !group.contains('.') {
            errors.invalid(&field_path, group, "should be a domain with at least one dot");
        }
    }
    errors.one_of(&root.field("scope"), &spec["scope"], &["Cluster", "Namespaced"]);
    check_names(&spec["names"], &root.field("names"), errors);
    check_versions(spec, &root, errors);
    let conversion = &spec["conversion"];
    let field_path = root.field("conversion");
    errors.one_of(&field_path.field("strategy"), &conversion["strategy"], &["None", "Webhook"]);
    let webhook = field_path.field("webhook");
    match (text(&conversion["strategy"]), conversion["webhook"].is_object()) {
        ("Webhook", false) => {
            errors.required(&webhook.field("clientConfig"), "required when strategy is set to Webhook");
        }
        ("Webhook", true) => {
            webhook_client::check(
                &conversion["webhook"]["clientConfig"],
                &webhook.field("clientConfig"),
                errors,
            );
            let versions = &conversion["webhook"]["conversionReviewVersions"];
            let field_path = webhook.field("conversionReviewVersions");
            if !is_set(versions) {
                errors.required(&field_path, "");
            } else if !items(versions).iter().any(|version| matches!(text(version), "v1" | "v1beta1")) {
                errors.invalid(&field_path, versions.clone(), "must include at least one of v1, v1beta1");
            }
        }
        ("None", true) => errors.forbidden(&webhook, "should not be set when strategy is not set to Webhook"),
        _ => {}
    }
    if spec["preserveUnknownFields"] == true {
        let detail = "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead";
        errors.invalid(&root.field("preserveUnknownFields"), true, detail);
    }
}

fn check_names(names: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    for field in ["plural", "singular", "kind", "listKind"] {
        let value = text(&names[field]);
        match value {
            "" => errors.required(&path.field(field), ""),
            value => errors.reasons(&path.field(field), value, names::dns1035_label(&value.to_lowercase())),
        }
    }
    for (at, short) in items(&names["shortNames"]).iter().enumerate() {
        let value = text(short);
        errors.reasons(&path.field("shortNames").index(at), value, names::dns1035_label(value));
    }
    if is_set(&names["kind"]) && names["kind"] == names["listKind"] {
        let detail = "kind and listKind may not be the same";
        errors.invalid(&path.field("listKind"), names["listKind"].clone(), detail);
    }
}

fn check_versions(spec: &Value, root: &FieldPath<'_>, errors: &mut ErrorList) {
    let versions = items(&spec["versions"]);
    let field_path = root.field("versions");
    // If all versions have the same schema, report its errors once, as if it were in `spec.validation`.
    let first = versions.first().map_or(&Value::Null, |version| &version["schema"]["openAPIV3Schema"]);
    let shared = versions.iter().all(|version| version["schema"]["openAPIV3Schema"] == *first);
    if shared && !first.is_null() {
        structural_schema::check(first, &root.field("validation").field("openAPIV3Schema"), errors);
    }
    let mut seen = BTreeSet::new();
    for (at, version) in versions.iter().enumerate() {
        let field_path = field_path.index(at);
        let name = text(&version["name"]);
        errors.reasons(&field_path.field("name"), name, names::dns1035_label(name));
        if !seen.insert(name) {
            errors.invalid(&field_path.field("name"), name, "must be unique");
        }
        let schema_path = field_path.field("schema");
        let schema = &version["schema"]["openAPIV3Schema"];
        let schema_path = schema_path.field("openAPIV3Schema");
        if schema.is_null() {
            errors.required(&schema_path, "schemas are required");
        } else if !shared {
            structural_schema::check(schema, &schema_path, errors);
        }
        for (index, column) in items(&version["additionalPrinterColumns"]).iter().enumerate() {
            let field_path = field_path.field("additionalPrinterColumns");
            let field_path = field_path.index(index);
            errors.required_fields(&field_path, column, &["name", "jsonPath"]);
            let types = &["boolean", "date", "integer", "number", "string"];
            errors.one_of(&field_path.field("type"), &column["type"], types);
        }
    }
    if versions.iter().filter(|version| version["storage"] == true).count() != 1 {
        let detail = "must have exactly one version marked as storage version";
        errors.invalid(&field_path, spec["versions"].clone(), detail);
    }
    if !versions.iter().any(|version| version["served"] == true) {
        let detail = "must have at least one version marked as served";
        errors.invalid(&field_path, spec["versions"].clone(), detail);
    }
}

/// Requires a valid approval annotation for CRDs in protected groups, unless an update leaves it unchanged.
fn check_approval(new: &Value, old: Option<&Value>, errors: &mut ErrorList) {
    let approval = Approval::of(new);
    if old.is_none_or(|old| Approval::of(old) != approval)
        && let Some(error) = approval.validation_error()
    {
        errors.add(error);
    }
}

/// Checks the immutable fields of a CRD, and that its versions include all stored versions.
fn validate_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    let mut check_immutable = |path: &str, now: &Value, before: &Value| {
        if now != before {
            errors.invalid(&FieldPath::root(path), now.clone(), "field is immutable");
        }
    };
    let now = &new["spec"];
    let before = &old["spec"];
    check_immutable("spec.group", &now["group"], &before["group"]);
    check_immutable("spec.names.plural", &now["names"]["plural"], &before["names"]["plural"]);
    let conditions = items(&old["status"]["conditions"]);
    if conditions.iter().any(|condition| condition["type"] == "Established" && condition["status"] == "True")
    {
        check_immutable("spec.scope", &now["scope"], &before["scope"]);
        check_immutable("spec.names.kind", &now["names"]["kind"], &before["names"]["kind"]);
    }
    check_approval(new, Some(old), errors);
    let versions = items(&now["versions"]);
    for (at, stored) in items(&new["status"]["storedVersions"]).iter().enumerate() {
        if !versions.iter().any(|version| version["name"] == *stored) {
            let field_path = FieldPath::root("status.storedVersions");
            let version = text(stored);
            let detail = format!(
                "missing from spec.versions; {version} was previously a storage version, and must remain in spec.versions until a storage migration ensures no data remains persisted in {version} and removes {version} from status.storedVersions"
            );
            errors.invalid(&field_path.index(at), stored.clone(), detail);
        }
    }
}

/// Adds the storage version of a CRD to `status.storedVersions`.
fn add_stored_versions(map: &mut JsonObject) {
    let versions = map.get("spec").and_then(|spec| spec.get("versions")).and_then(Value::as_array);
    let stored: Vec<Value> = versions
        .into_iter()
        .flatten()
        .filter(|version| version["storage"] == true)
        .map(|version| version["name"].clone())
        .collect();
    let stored_versions = object_in(map, "status").entry("storedVersions").or_insert_with(|| json!([]));
    if let Value::Array(stored_versions) = stored_versions {
        for name in stored {
            if !stored_versions.contains(&name) {
                stored_versions.push(name);
            }
        }
    }
}
