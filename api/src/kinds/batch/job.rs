//! Job: runs pods until enough of them have succeeded.

mod policies;

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        categories: &["all"],
        ..Names::new("batch", "Job", "jobs")
    },
    subresources: &[STATUS],
    orphans_dependents: true,
    propagation_warning: Some(
        "child pods are preserved by default when jobs are deleted; set propagationPolicy=Background to remove \
         them or set propagationPolicy=Orphan to suppress this warning",
    ),
    set_defaults,
    prepare_for_create: |job, context| add_job_selector(job, context.uid),
    validate,
    validate_update,
    columns,
    selectable_fields: &[SelectableField {
        name: "status.successful",
        default: "0",
        ..SelectableField::new("status.succeeded")
    }],
    pod_template: &["spec", "template"],
    access: Access::EDIT,
    warnings_on_create: pod_warnings::of_workload_name,
    ..Kind::NAMESPACED
};

/// Labels that a Job sets on its pods, with their legacy names.
const JOB_NAME: [&str; 2] = ["batch.kubernetes.io/job-name", "job-name"];

const CONTROLLER_UID: [&str; 2] = ["batch.kubernetes.io/controller-uid", "controller-uid"];

fn set_defaults(map: &mut JsonObject) {
    pod_defaults::labels_from_template(map);
    let Some(spec) = child(map, "spec") else {
        return;
    };
    // Without both fields, the Job runs one pod to completion.
    if !spec.contains_key("completions") && !spec.contains_key("parallelism") {
        set_default(spec, "completions", 1);
    }
    set_default(spec, "parallelism", 1);
    let limit = if spec.contains_key("backoffLimitPerIndex") {
        i32::MAX
    } else {
        6
    };
    set_default(spec, "backoffLimit", limit);
    set_default(spec, "completionMode", "NonIndexed");
    set_default(spec, "suspend", false);
    set_default(spec, "manualSelector", false);
    let replacement = if spec.contains_key("podFailurePolicy") {
        "Failed"
    } else {
        "TerminatingOrFailed"
    };
    set_default(spec, "podReplacementPolicy", replacement);
    if let Some(policy) = existing_child(spec, "podFailurePolicy") {
        each(policy, "rules", |rule| {
            each(rule, "onPodConditions", |pattern| {
                set_default_if_zero(pattern, "status", "True")
            });
        });
    }
    // Create the template even if it is missing: the strategy adds labels to it on creation.
    child(spec, "template");
    pod_defaults::template(spec);
}

fn has_condition(object: &Value, name: &str) -> bool {
    let conditions = items(&object["status"]["conditions"]);
    conditions
        .iter()
        .any(|condition| condition["type"] == name && condition["status"] == "True")
}

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let spec = &object["spec"];
    let status = &object["status"];
    let deleting = object["metadata"]["deletionTimestamp"].is_string();
    let state = [
        "Complete",
        "Failed",
        "Terminating",
        "Suspended",
        "FailureTarget",
        "SuccessCriteriaMet",
    ]
    .into_iter()
    .find(|name| {
        if *name == "Terminating" {
            deleting
        } else {
            has_condition(object, name)
        }
    });
    let succeeded = status["succeeded"].as_i64().unwrap_or(0);
    let completions = match (
        spec["completions"].as_i64(),
        spec["parallelism"].as_i64().unwrap_or(0),
    ) {
        (Some(desired), _) => format!("{succeeded}/{desired}"),
        (None, parallelism) if parallelism > 1 => format!("{succeeded}/1 of {parallelism}"),
        _ => format!("{succeeded}/1"),
    };
    let timestamp = |name: &str| {
        status[name]
            .as_str()
            .and_then(|text| text.parse::<Timestamp>().ok())
    };
    let duration = match (timestamp("startTime"), timestamp("completionTime")) {
        (None, _) => String::new(),
        (Some(start), end) => time::human_duration(end.unwrap_or(now).duration_since(start)),
    };
    let [names, images] = cell::containers(&spec["template"]["spec"]);
    vec![
        Column::name(object),
        Column::text("Status", state.unwrap_or("Running").into()),
        Column::text("Completions", completions.into()),
        Column::text("Duration", duration.into()),
        Column::age(object, now),
        Column::wide("Containers", names),
        Column::wide("Images", images),
        Column::wide("Selector", cell::selector(&spec["selector"])),
    ]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let spec = &object["spec"];
    let root = FieldPath::root("spec");
    if spec["selector"].is_null() {
        errors.required(&root.field("selector"), "");
    } else {
        labels::check_selector(&spec["selector"], &root.field("selector"), errors);
        let template = &spec["template"]["metadata"]["labels"];
        let nothing = serde_json::Map::new();
        let matches = LabelSelector::from_object(&spec["selector"])
            .is_ok_and(|selector| selector.matches(template.as_object().unwrap_or(&nothing)));
        if !matches {
            let field_path = FieldPath::root("spec.template.metadata.labels");
            errors.invalid(
                &field_path,
                template.clone(),
                "`selector` does not match template `labels`",
            );
        }
    }
    check_spec(Field::spec(object), errors);
}

pub fn check_spec(spec: Field<'_, '_>, errors: &mut ErrorList) {
    for field in [
        "parallelism",
        "completions",
        "activeDeadlineSeconds",
        "backoffLimit",
        "ttlSecondsAfterFinished",
        "backoffLimitPerIndex",
        "maxFailedIndexes",
    ] {
        errors.not_negative(&spec.field(field), &spec.value[field]);
    }
    spec.get("completionMode")
        .empty_or_one_of(&["Indexed", "NonIndexed"], errors);
    if spec.text_of("completionMode") == "Indexed" {
        spec.get("completions")
            .require_with("when completion mode is Indexed", errors);
    }
    if spec.has("maxFailedIndexes") {
        spec.get("backoffLimitPerIndex")
            .require_with("when maxFailedIndexes is specified", errors);
    }
    policies::check(spec, errors);
    let template = spec.get("template");
    pod_spec::check_template(template.value, &template, errors);
    let pod_spec = template.get("spec");
    let policy = pod_spec.get("restartPolicy").or_empty();
    match policy.text() {
        "OnFailure" if spec.has("podFailurePolicy") => {
            policy.invalid(
                "only \"Never\" is supported when podFailurePolicy is specified",
                errors,
            );
        }
        "Always" => errors.required(&policy, "valid values: \"OnFailure\", \"Never\""),
        _ => policy.one_of(&["Never", "OnFailure"], errors),
    }
}

/// Checks the immutable fields of a Job.
fn validate_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    const IMMUTABLE: [&str; 7] = [
        "selector",
        "completionMode",
        "podFailurePolicy",
        "backoffLimitPerIndex",
        "managedBy",
        "successPolicy",
        "manualSelector",
    ];
    let now = &new["spec"];
    let before = &old["spec"];
    IMMUTABLE
        .into_iter()
        .for_each(|field| check_same(new, old, &["spec", field], errors));
    let is_elastic =
        text(&now["completionMode"]) == "Indexed" && now["completions"] == now["parallelism"];
    if !is_elastic {
        check_same(new, old, &["spec", "completions"], errors);
    }
    if !is_stopped(old) {
        check_same(new, old, &["spec", "template"], errors);
    } else if fixed_pod_spec(now) != fixed_pod_spec(before) {
        let pod_spec = &now["template"]["spec"];
        errors.invalid(
            &FieldPath::root("spec.template.spec"),
            pod_spec.clone(),
            "field is immutable",
        );
    }
}

/// Whether a Job is suspended and has no pods left.
fn is_stopped(job: &Value) -> bool {
    let status = &job["status"];
    job["spec"]["suspend"] == true
        && (status["startTime"].is_null() || has_condition(job, "Suspended"))
        && status["active"].as_i64().unwrap_or(0) == 0
}

/// Returns the pod spec without the fields that can change while a Job is stopped: resources and scheduling
/// directives. Queueing systems such as Kueue set them before the Job starts.
fn fixed_pod_spec(job_spec: &Value) -> Value {
    let mut spec = job_spec["template"]["spec"].clone();
    let Value::Object(fields) = &mut spec else {
        return spec;
    };
    for field in ["nodeSelector", "tolerations", "schedulingGates"] {
        fields.remove(field);
    }
    if let Some(affinity) = existing_child(fields, "affinity") {
        affinity.remove("nodeAffinity");
        if affinity.is_empty() {
            fields.remove("affinity");
        }
    }
    for containers in ["containers", "initContainers"] {
        each(fields, containers, |container| {
            drop(container.remove("resources"))
        });
    }
    spec
}

/// Adds a selector and pod labels with the UID of a Job, unless `manualSelector` is true.
fn add_job_selector(map: &mut JsonObject, uid: &str) {
    let name = map
        .get("metadata")
        .map_or("", |metadata| text(&metadata["name"]))
        .to_owned();
    let spec = object_in(map, "spec");
    if spec.get("manualSelector") == Some(&Value::Bool(true)) {
        return;
    }
    let labels = object_in(object_in(object_in(spec, "template"), "metadata"), "labels");
    for label in JOB_NAME {
        labels.insert(label.to_owned(), name.as_str().into());
    }
    for label in CONTROLLER_UID {
        labels.insert(label.to_owned(), uid.into());
    }
    let labels = labels.clone();
    let match_labels = object_in(object_in(spec, "selector"), "matchLabels");
    match_labels
        .entry(CONTROLLER_UID[0])
        .or_insert_with(|| uid.into());
    // A Job without labels inherits the labels of its pod template.
    object_in(map, "metadata")
        .entry("labels")
        .or_insert(Value::Object(labels));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::testing::*;

    /// Checks the errors of an update that changes these fields of the pod template's spec.
    fn check_update(suspended: bool, status: Value, fields: Value, expected: &[&str]) {
        let job = |fields: Value| {
            let mut pod =
                json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]});
            pod.as_object_mut()
                .unwrap()
                .extend(fields.as_object().cloned().unwrap());
            json!({"spec": {"suspend": suspended, "selector": {"matchLabels": {"a": "b"}},
                "template": {"metadata": {"labels": {"a": "b"}}, "spec": pod}}, "status": status})
        };
        let update = |old: Value, new: Value| {
            let errors = crate::validation::update(resource(&KIND), &new, &old);
            errors
                .iter()
                .map(|error| error.path.clone())
                .collect::<Vec<_>>()
        };
        let complete = |mut job: Value| {
            job["metadata"] = json!({"name": "it", "namespace": "default"});
            crate::defaults::apply(resource(&KIND), &mut job).unwrap();
            job
        };
        assert_eq!(
            update(complete(job(json!({}))), complete(job(fields))),
            expected
        );
    }

    #[test]
    fn suspended_job_can_be_scheduled_differently() {
        let directives = || {
            json!({"nodeSelector": {"zone": "a"}, "tolerations": [{"key": "k", "operator": "Exists"}],
                "affinity": {"nodeAffinity": {}}, "schedulingGates": [{"name": "example.com/queue"}],
                "containers": [{"name": "c", "image": "i", "resources": {"requests": {"cpu": "1"}}}]})
        };
        check_update(true, json!({}), directives(), &[]);
        check_update(false, json!({}), directives(), &["spec.template"]);
        check_update(true, json!({"active": 1}), directives(), &["spec.template"]);
        let started = |condition: &str| json!({"startTime": "2026-01-01T00:00:00Z", "conditions": [{"type": condition, "status": "True"}]});
        check_update(true, started("Suspended"), directives(), &[]);
        check_update(
            true,
            started("FailureTarget"),
            directives(),
            &["spec.template"],
        );
    }

    #[test]
    fn suspended_job_keeps_its_image() {
        let image = || json!({"containers": [{"name": "c", "image": "other"}]});
        check_update(true, json!({}), image(), &["spec.template.spec"]);
    }
}
