//! DeviceTaintRule: taints devices, so that no pod uses them.

use super::device_checks::{check_taint, driver_name, pool_name};
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new("resource.k8s.io", "DeviceTaintRule", "devicetaintrules"),
    requires_resource_version: true,
    subresources: &[STATUS_ONLY],
    validate,
    columns,
    set_timestamps,
    ..Kind::CLUSTER
};

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let taint = &object["spec"]["taint"];
    let [key, value, effect] = ["key", "value", "effect"].map(|field| text(&taint[field]).into());
    vec![
        Column::name(object),
        Column::text("Key", key),
        Column::text("Value", value),
        Column::text("Effect", effect),
        Column::text("TimeAdded", cell::since(&taint["timeAdded"], now).into()),
        Column::age(object, now),
    ]
}

/// Sets `timeAdded` if it is missing, or if the effect has changed and the client has left the time as it was.
fn set_timestamps(rule: &mut JsonObject, old: &Value, time: &str) {
    let taint = object_in(object_in(rule, "spec"), "taint");
    let old = &old["spec"]["taint"];
    if taint.get("effect") != old.get("effect") && taint.get("timeAdded") == old.get("timeAdded") {
        taint.remove("timeAdded");
    }
    set_default(taint, "timeAdded", time);
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let spec = Field::new(&object["spec"], &FieldPath::root("spec"));
    check_taint(spec.get("taint"), errors);
    let selector = spec.get("deviceSelector");
    selector
        .find("driver")
        .into_iter()
        .for_each(|name| name.check_required(driver_name, errors));
    selector
        .find("pool")
        .into_iter()
        .for_each(|name| name.check_required(pool_name, errors));
    selector
        .find("device")
        .into_iter()
        .for_each(|name| name.check_required(names::dns1123_label, errors));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::testing::*;

    #[test]
    fn time_added_is_that_of_the_effect() {
        let new = created(
            &KIND,
            json!({"spec": {"taint": {"key": "k", "effect": "None"}}}),
        );
        check_row(&KIND, new, "it | k |  | None | 60m | 60m");
        let rule = |effect: &str| json!({"spec": {"taint": {"key": "k", "effect": effect, "timeAdded": "2025-12-22T01:00:00Z"}}});
        check_row(
            &KIND,
            updated(&KIND, &rule("None"), rule("None")),
            "it | k |  | None | 10d | 60m",
        );
        check_row(
            &KIND,
            updated(&KIND, &rule("None"), rule("NoExecute")),
            "it | k |  | NoExecute | 60m | 60m",
        );
    }
}
