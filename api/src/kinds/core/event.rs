//! Event: report of something that happened to an object. Served in the core group and in `events.k8s.io`.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        short: &["ev"],
        ..Names::new("", "Event", "events")
    },
    allows_unqualified_finalizers: true,
    other_versions: &[EVENTS_V1],
    validate,
    generation: Generation::Absent,
    create_on_update: true,
    expires: true,
    columns,
    quota: QuotaUsage::Uncounted,
    selectable_fields: SELECTABLE_FIELDS,
    access: Access::EDIT,
    ..Kind::NAMESPACED
};

/// `events.k8s.io/v1`.
const EVENTS_V1: ServedVersion = ServedVersion {
    group: "events.k8s.io",
    version: "v1",
    to_stored,
    from_stored,
};

/// Fields of `events.k8s.io/v1` with another name in the core version.
const RENAMED_FIELDS: [(&str, &str); 7] = [
    ("deprecatedCount", "count"),
    ("deprecatedFirstTimestamp", "firstTimestamp"),
    ("deprecatedLastTimestamp", "lastTimestamp"),
    ("deprecatedSource", "source"),
    ("note", "message"),
    ("regarding", "involvedObject"),
    ("reportingController", "reportingComponent"),
];

const fn renamed(name: &'static str, path: &'static str) -> SelectableField {
    SelectableField {
        name,
        ..SelectableField::new(path)
    }
}

const SELECTABLE_FIELDS: &[SelectableField] = &[
    SelectableField::new("involvedObject.kind"),
    SelectableField::new("involvedObject.namespace"),
    SelectableField::new("involvedObject.name"),
    SelectableField::new("involvedObject.uid"),
    SelectableField::new("involvedObject.apiVersion"),
    SelectableField::new("involvedObject.resourceVersion"),
    SelectableField::new("involvedObject.fieldPath"),
    renamed("regarding.kind", "involvedObject.kind"),
    renamed("regarding.namespace", "involvedObject.namespace"),
    renamed("regarding.name", "involvedObject.name"),
    renamed("regarding.uid", "involvedObject.uid"),
    renamed("regarding.apiVersion", "involvedObject.apiVersion"),
    renamed(
        "regarding.resourceVersion",
        "involvedObject.resourceVersion",
    ),
    renamed("regarding.fieldPath", "involvedObject.fieldPath"),
    SelectableField::new("reason"),
    SelectableField::new("reportingComponent"),
    renamed("reportingController", "reportingComponent"),
    SelectableField {
        fallback: Some("reportingComponent"),
        ..renamed("source", "source.component")
    },
    SelectableField::new("type"),
];

fn to_stored(event: &mut JsonObject) {
    RENAMED_FIELDS
        .into_iter()
        .for_each(|(served, stored)| rename_field(event, served, stored));
}

fn from_stored(event: &mut JsonObject) {
    RENAMED_FIELDS
        .into_iter()
        .for_each(|(served, stored)| rename_field(event, stored, served));
}

fn rename_field(event: &mut JsonObject, from: &str, to: &str) {
    if let Some(value) = event.remove(from) {
        event.insert(to.to_owned(), value);
    }
}

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let mut object = object.clone();
    object.as_object_mut().into_iter().for_each(to_stored);
    let object = &object;
    let times = [
        &object["series"]["lastObservedTime"],
        &object["lastTimestamp"],
        &object["firstTimestamp"],
        &object["eventTime"],
    ];
    let age_of_first = |times: &[&Value]| {
        cell::since(
            times
                .iter()
                .find(|time| time.is_string())
                .unwrap_or(&&Value::Null),
            now,
        )
    };
    let first = age_of_first(&times[2..]);
    let last = age_of_first(&times);
    let involved_object = &object["involvedObject"];
    let source = &object["source"];
    let component = match text(&source["component"]) {
        "" => text(&object["reportingComponent"]),
        component => component,
    };
    let host = match text(&source["host"]) {
        "" => text(&object["reportingInstance"]),
        host => host,
    };
    let source = if host.is_empty() {
        component.to_owned()
    } else {
        format!("{component}, {host}")
    };
    let count = [&object["series"]["count"], &object["count"]];
    let count = count
        .iter()
        .find_map(|value| value.as_i64().filter(|count| *count > 0))
        .unwrap_or(1);
    let message = text(&object["message"]).trim();
    vec![
        Column::text("Last Seen", last.into()),
        Column::text("Type", text(&object["type"]).into()),
        Column::text("Reason", text(&object["reason"]).into()),
        Column::text(
            "Object",
            format!(
                "{}/{}",
                text(&involved_object["kind"]).to_lowercase(),
                text(&involved_object["name"])
            )
            .trim_end_matches('/')
            .into(),
        ),
        Column::wide("Subobject", text(&involved_object["fieldPath"]).into()),
        Column::wide("Source", source.into()),
        Column::text("Message", message.into()),
        Column::wide("First Seen", first.into()),
        Column::wide("Count", count.to_string().into()),
        Column::wide("Name", cell::name(object)),
    ]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let namespace = text(&object["metadata"]["namespace"]);
    let (field, involved_object) = match &object["regarding"] {
        Value::Null => ("involvedObject.namespace", &object["involvedObject"]),
        involved_object => ("regarding.namespace", involved_object),
    };
    let involved_namespace = text(&involved_object["namespace"]);
    let same_namespace = if involved_namespace.is_empty() {
        matches!(namespace, "default" | "kube-system")
    } else {
        involved_namespace == namespace
    };
    if !same_namespace {
        errors.invalid(
            &FieldPath::root(field),
            involved_namespace,
            "does not match event.namespace",
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::testing::*;
    use crate::registry::ResourceRegistry;
    use crate::{conversion, schema};

    #[test]
    fn row_uses_the_fields_that_are_set() {
        let event = json!({"deprecatedFirstTimestamp": "2026-01-01T00:30:00Z", "regarding": {"kind": "Node"}, "note": "m",
            "reportingController": "c", "reportingInstance": "n", "type": "Normal", "reason": "R"});
        check_row(
            &KIND,
            event,
            "30m | Normal | R | node |  | c, n | m | 30m | 1 | it",
        );
    }

    #[test]
    fn prints_involved_object_and_source() {
        check_row(
            &KIND,
            json!({"type": "Normal", "reason": "Scheduled", "message": "bound",
                "involvedObject": {"kind": "Pod", "name": "web"}, "eventTime": "2026-01-01T00:59:30Z",
                "reportingComponent": "default-scheduler"}),
            "30s | Normal | Scheduled | pod/web |  | default-scheduler | bound | 30s | 1 | it",
        );
    }

    #[test]
    fn conversion_round_trips() {
        let events = ResourceRegistry::builtin()
            .resource("events.k8s.io", "v1", "events")
            .unwrap();
        let served = json!({"apiVersion": "events.k8s.io/v1", "kind": "Event", "note": "hello", "reason": "Started",
            "regarding": {"kind": "Pod"}, "deprecatedCount": 2, "reportingController": "kubelet"});
        let mut object = served.clone();
        conversion::to_storage_version(events, &mut object);
        assert_eq!(object["message"], "hello");
        assert_eq!(object["apiVersion"], "v1");
        assert!(
            schema::builtin()
                .decode(resource(&KIND).schema, &mut object)
                .is_clean()
        );
        conversion::from_storage_version(events, &mut object);
        assert!(
            schema::builtin()
                .decode(events.schema, &mut object)
                .is_clean()
        );
        assert_eq!(
            (&object["note"], &object["regarding"]),
            (&served["note"], &served["regarding"])
        );
        assert_eq!(object["apiVersion"], served["apiVersion"]);
    }
}
