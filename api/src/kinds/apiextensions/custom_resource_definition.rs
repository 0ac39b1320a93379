//! CustomResourceDefinition: adds a kind to the API.

use std::collections::BTreeSet;

use crate::api_approval::Approval;
use crate::checks::structural_schema;
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    subresources: &[STATUS],
    set_defaults,
    prepare_for_create: |definition, _| add_stored_versions(definition),
    prepare_for_update: |definition, _| add_stored_versions(definition),
    validate,
    validate_create: |object, errors| check_approval(object, None, errors),
    validate_update,
    allocation: Some(Allocation::CustomResourceNames),
    deletion: Deletion::CustomObjects,
    ..Kind::api_extension(Names {
        short: &["crd", "crds"],
        ..Names::new(
            "apiextensions.k8s.io",
            "CustomResourceDefinition",
            "customresourcedefinitions",
        )
    })
};

fn set_defaults(map: &mut JsonObject) {
    let Some(spec) = child(map, "spec") else {
        return;
    };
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
    let spec = Field::spec(object);
    let group = spec.get("group");
    let plural = text(&spec.value["names"]["plural"]);
    let name = text(&object["metadata"]["name"]);
    if name != format!("{plural}.{}", group.text()) {
        errors.invalid(
            &FieldPath::root("metadata.name"),
            name,
            "must be spec.names.plural+\".\"+spec.group",
        );
    }
    if group.require(errors) {
        group.check(names::dns1123_subdomain, errors);
        if !group.text().contains('.') {
            group.invalid("should be a domain with at least one dot", errors);
        }
    }
    spec.get("scope")
        .require_one_of(&["Cluster", "Namespaced"], errors);
    check_names(spec.get("names"), errors);
    check_versions(spec, errors);
    let conversion = spec.get("conversion");
    conversion
        .get("strategy")
        .require_one_of(&["None", "Webhook"], errors);
    let webhook = conversion.get("webhook");
    let client = webhook.get("clientConfig");
    match (conversion.text_of("strategy"), webhook.value.is_object()) {
        ("Webhook", false) => errors.required(&client, "required when strategy is set to Webhook"),
        ("Webhook", true) => {
            webhook_client::check(client.value, &client, errors);
            let versions = webhook.get("conversionReviewVersions");
            if versions.require(errors)
                && !versions
                    .items()
                    .any(|version| matches!(version.text(), "v1" | "v1beta1"))
            {
                versions.invalid("must include at least one of v1, v1beta1", errors);
            }
        }
        ("None", true) => errors.forbidden(
            &webhook,
            "should not be set when strategy is not set to Webhook",
        ),
        _ => {}
    }
    if spec.value["preserveUnknownFields"] == true {
        let detail = "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead";
        spec.get("preserveUnknownFields").invalid(detail, errors);
    }
}

fn check_names(names: Field<'_, '_>, errors: &mut ErrorList) {
    for field in ["plural", "singular", "kind", "listKind"] {
        names
            .get(field)
            .check_required(|name| names::dns1035_label(&name.to_lowercase()), errors);
    }
    for short in names.get("shortNames").items() {
        short.or_empty().check(names::dns1035_label, errors);
    }
    if is_set(&names.value["kind"]) && names.value["kind"] == names.value["listKind"] {
        names
            .get("listKind")
            .invalid("kind and listKind may not be the same", errors);
    }
}

fn check_versions(spec: Field<'_, '_>, errors: &mut ErrorList) {
    let versions = spec.get("versions");
    // If all versions have the same schema, report its errors once, as if it were in `spec.validation`.
    let first = &versions.value[0]["schema"]["openAPIV3Schema"];
    let shared = versions
        .items()
        .all(|version| version.value["schema"]["openAPIV3Schema"] == *first);
    if shared && !first.is_null() {
        structural_schema::check(
            first,
            &spec.field("validation").field("openAPIV3Schema"),
            errors,
        );
    }
    let mut seen = BTreeSet::new();
    for version in versions.items() {
        let name = version.get("name").or_empty();
        name.check(names::dns1035_label, errors);
        if !seen.insert(name.text()) {
            name.invalid("must be unique", errors);
        }
        let validation = version.get("schema");
        let schema = validation.get("openAPIV3Schema");
        if schema.value.is_null() {
            errors.required(&schema, "schemas are required");
        } else if !shared {
            structural_schema::check(schema.value, &schema, errors);
        }
        for column in version.get("additionalPrinterColumns").items() {
            errors.required_fields(&column, column.value, &["name", "jsonPath"]);
            column
                .get("type")
                .require_one_of(&["boolean", "date", "integer", "number", "string"], errors);
        }
    }
    if versions
        .items()
        .filter(|version| version.value["storage"] == true)
        .count()
        != 1
    {
        versions.invalid(
            "must have exactly one version marked as storage version",
            errors,
        );
    }
    if !versions
        .items()
        .any(|version| version.value["served"] == true)
    {
        versions.invalid("must have at least one version marked as served", errors);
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
    check_same(new, old, &["spec", "group"], errors);
    check_same(new, old, &["spec", "names", "plural"], errors);
    let conditions = items(&old["status"]["conditions"]);
    if conditions
        .iter()
        .any(|condition| condition["type"] == "Established" && condition["status"] == "True")
    {
        check_same(new, old, &["spec", "scope"], errors);
        check_same(new, old, &["spec", "names", "kind"], errors);
    }
    check_approval(new, Some(old), errors);
    let versions = items(&new["spec"]["versions"]);
    for stored in Field::root(new).get("status").get("storedVersions").items() {
        if !versions
            .iter()
            .any(|version| version["name"] == *stored.value)
        {
            let version = stored.text();
            let detail = format!(
                "missing from spec.versions; {version} was previously a storage version, and must remain in spec.versions until a storage migration ensures no data remains persisted in {version} and removes {version} from status.storedVersions"
            );
            stored.invalid(detail, errors);
        }
    }
}

/// Adds the storage version of a CRD to `status.storedVersions`.
fn add_stored_versions(map: &mut JsonObject) {
    let versions = map
        .get("spec")
        .map(|spec| items(&spec["versions"]))
        .unwrap_or_default();
    let storage_versions = versions.iter().filter(|version| version["storage"] == true);
    let stored: Vec<Value> = storage_versions
        .map(|version| version["name"].clone())
        .collect();
    let stored_versions = object_in(map, "status")
        .entry("storedVersions")
        .or_insert_with(|| json!([]));
    if let Value::Array(stored_versions) = stored_versions {
        for name in stored {
            if !stored_versions.contains(&name) {
                stored_versions.push(name);
            }
        }
    }
}
