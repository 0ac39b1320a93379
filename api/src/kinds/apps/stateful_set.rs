//! StatefulSet: runs pods with stable names and storage.

use super::workload::{check_rolling, check_selector, check_template, is_zero};
use crate::kinds::core::persistent_volume_claim;
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        short: &["sts"],
        categories: &["all"],
        ..Names::new("apps", "StatefulSet", "statefulsets")
    },
    subresources: &[SCALE, WORKLOAD_STATUS],
    set_defaults,
    validate,
    validate_update,
    columns,
    pod_template: &["spec", "template"],
    access: Access::EDIT,
    ..Kind::NAMESPACED
};

fn set_defaults(map: &mut JsonObject) {
    let Some(spec) = child(map, "spec") else {
        return;
    };
    set_default(spec, "podManagementPolicy", "OrderedReady");
    set_default(spec, "replicas", 1);
    set_default(spec, "revisionHistoryLimit", 10);
    if let Some(strategy) = child(spec, "updateStrategy") {
        // With an explicit type, Kubernetes adds no `rollingUpdate`.
        if text_in(strategy, "type").is_empty() {
            strategy.insert("type".into(), "RollingUpdate".into());
            set_default(strategy, "rollingUpdate", json!({}));
        }
        if text_in(strategy, "type") == "RollingUpdate"
            && let Some(rolling) = existing_child(strategy, "rollingUpdate")
        {
            set_default(rolling, "partition", 0);
            set_default(rolling, "maxUnavailable", 1);
        }
    }
    if let Some(policy) = child(spec, "persistentVolumeClaimRetentionPolicy") {
        set_default(policy, "whenDeleted", "Retain");
        set_default(policy, "whenScaled", "Retain");
    }
    each(spec, "volumeClaimTemplates", |claim| {
        set_default(claim, "apiVersion", "v1");
        set_default(claim, "kind", "PersistentVolumeClaim");
        persistent_volume_claim::set_defaults(claim);
    });
    pod_defaults::template(spec);
}

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let ready = object["status"]["readyReplicas"].as_i64().unwrap_or(0);
    let desired = object["spec"]["replicas"].as_i64().unwrap_or(0);
    let [names, images] = cell::containers(&object["spec"]["template"]["spec"]);
    vec![
        Column::name(object),
        Column::text("Ready", format!("{ready}/{desired}").into()),
        Column::age(object, now),
        Column::wide("Containers", names),
        Column::wide("Images", images),
    ]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let spec = Field::spec(object);
    spec.fields_not_negative(
        &["replicas", "minReadySeconds", "revisionHistoryLimit"],
        errors,
    );
    spec.get("podManagementPolicy")
        .require_one_of(&["OrderedReady", "Parallel"], errors);
    let strategy = spec.get("updateStrategy");
    strategy
        .get("type")
        .require_one_of(&["OnDelete", "RollingUpdate"], errors);
    let rolling = strategy.get("rollingUpdate");
    if strategy.text_of("type") == "OnDelete" && !rolling.value.is_null() {
        rolling.invalid("only allowed for updateStrategy 'RollingUpdate'", errors);
    }
    rolling.fields_not_negative(&["partition"], errors);
    check_rolling(rolling, false, errors);
    if is_zero(rolling.get("maxUnavailable")) {
        rolling.get("maxUnavailable").invalid("cannot be 0", errors);
    }
    let retention = spec.get("persistentVolumeClaimRetentionPolicy");
    for field in ["whenDeleted", "whenScaled"] {
        retention
            .get(field)
            .require_one_of(&["Delete", "Retain"], errors);
    }
    spec.get("ordinals").fields_not_negative(&["start"], errors);
    spec.get("serviceName")
        .empty_or_check(names::dns1123_label, errors);
    check_selector(spec, "statefulset", errors);
    check_template(Field::new(&with_claims(spec.value), &spec), errors);
}

/// Returns a StatefulSet's spec with a volume for each claim template. It replaces a volume with the same name.
fn with_claims(spec: &Value) -> Value {
    let mut spec = spec.clone();
    let claims: Vec<Value> = items(&spec["volumeClaimTemplates"])
        .iter()
        .map(|claim| claim["metadata"]["name"].clone())
        .collect();
    if claims.is_empty() || !spec["template"]["spec"].is_object() {
        return spec;
    }
    let mut volumes = items(&spec["template"]["spec"]["volumes"]).to_vec();
    for name in claims {
        let volume = json!({"name": name, "persistentVolumeClaim": {"claimName": name}});
        match volumes.iter_mut().find(|volume| volume["name"] == name) {
            Some(existing) => *existing = volume,
            None => volumes.push(volume),
        }
    }
    spec["template"]["spec"]["volumes"] = volumes.into();
    spec
}

/// Checks the immutable fields of a StatefulSet.
fn validate_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    const MUTABLE: [&str; 7] = [
        "replicas",
        "ordinals",
        "template",
        "updateStrategy",
        "revisionHistoryLimit",
        "persistentVolumeClaimRetentionPolicy",
        "minReadySeconds",
    ];
    let immutable_fields = |spec: &Value| -> Vec<(String, Value)> {
        let fields = entries(spec).filter(|(name, _)| !MUTABLE.contains(name));
        fields
            .map(|(name, value)| (name.to_owned(), value.clone()))
            .collect()
    };
    if immutable_fields(&new["spec"]) != immutable_fields(&old["spec"]) {
        let detail = "updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', 'updateStrategy', 'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and 'minReadySeconds' are forbidden";
        errors.add(FieldError::new(
            ErrorKind::Forbidden,
            "spec",
            Value::Null,
            detail,
        ));
    }
}
