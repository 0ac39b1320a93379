//! ResourceSlice: devices that a driver offers.

use super::device_checks::{
    MAX_ITEMS, attribute_name, check_count, check_item_names, check_taint, driver_name,
    forbid_alpha, pool_name,
};
use crate::kinds::prelude::*;

/// Maximum number of devices in a slice.
const MAX_DEVICES: usize = 128;
/// Maximum number of counter sets in a slice.
const MAX_COUNTER_SETS: usize = 8;
/// Maximum number of counter sets that a device consumes from.
const MAX_CONSUMPTIONS: usize = 2;
/// Maximum number of taints of a device.
const MAX_TAINTS: usize = 16;
/// Maximum length of a string or version attribute.
const MAX_ATTRIBUTE_LENGTH: usize = 64;
/// Maximum number of `validValues` in a request policy.
const MAX_VALID_VALUES: usize = 10;

pub const KIND: Kind = Kind {
    names: Names::new("resource.k8s.io", "ResourceSlice", "resourceslices"),
    validate,
    validate_update: |new, old, errors| {
        check_same(new, old, &["spec", "driver"], errors);
        check_same(new, old, &["spec", "nodeName"], errors);
        check_same(new, old, &["spec", "nodeSelector"], errors);
        check_same(new, old, &["spec", "allNodes"], errors);
        check_same(new, old, &["spec", "pool", "name"], errors);
    },
    columns,
    selectable_fields: &[
        SelectableField::new("spec.nodeName"),
        SelectableField::new("spec.driver"),
    ],
    returns_deleted: true,
    set_timestamps,
    ..Kind::CLUSTER
};

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let spec = &object["spec"];
    vec![
        Column::name(object),
        Column::text("Node", cell::or_unset(text(&spec["nodeName"]))),
        Column::text("Driver", text(&spec["driver"]).into()),
        Column::text("Pool", text(&spec["pool"]["name"]).into()),
        Column::age(object, now),
    ]
}

fn set_timestamps(slice: &mut JsonObject, _: &Value, time: &str) {
    each(object_in(slice, "spec"), "devices", |device| {
        each(device, "taints", |taint| {
            set_default(taint, "timeAdded", time)
        })
    });
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let spec = Field::new(&object["spec"], &FieldPath::root("spec"));
    spec.get("driver").check_required(driver_name, errors);
    let pool = spec.get("pool");
    pool.get("name").check_required(pool_name, errors);
    errors.not_negative(&pool.get("generation"), &pool.value["generation"]);
    let count = pool.get("resourceSliceCount");
    if count.value.as_i64().unwrap_or(0) <= 0 {
        errors.invalid(&count, count.value.clone(), "must be greater than zero");
    }
    let is_per_device = spec.value["perDeviceNodeSelection"] == true;
    let detail = "exactly one of `nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection` is required";
    match check_node_selection(spec, errors) + usize::from(is_per_device) {
        0 => errors.required(&spec, detail),
        1 => {}
        _ => errors.invalid(&spec, Value::Null, detail),
    }
    forbid_alpha(
        spec,
        &["partitionTypeAttribute", "skipNodeOperations"],
        errors,
    );
    let devices = spec.get("devices");
    let sets = spec.get("sharedCounters");
    if is_set(devices.value) && is_set(sets.value) {
        errors.invalid(
            &spec,
            Value::Null,
            "only one of `sharedCounters` or `devices` is allowed",
        );
    }
    check_count(sets, MAX_COUNTER_SETS, errors);
    check_item_names(sets, errors);
    sets.items()
        .for_each(|set| check_counters(set.get("counters"), errors));
    check_count(devices, MAX_DEVICES, errors);
    check_item_names(devices, errors);
    for device in devices.items() {
        if check_node_selection(device, errors) != usize::from(is_per_device) {
            let detail = "exactly one of `nodeName`, `nodeSelector`, `allNodes` is required if `perDeviceNodeSelection` is true, and none is allowed otherwise";
            errors.invalid(&device, Value::Null, detail);
        }
        check_device(device, errors);
    }
}

/// Checks the fields that select the nodes of a slice or device, and returns how many are set.
fn check_node_selection(parent: Field<'_, '_>, errors: &mut ErrorList) -> usize {
    let name = parent.get("nodeName");
    let selector = parent.get("nodeSelector");
    if !name.value.is_null() {
        name.check_required(names::dns1123_subdomain, errors);
    }
    if selector.value.is_object() {
        scheduling::check_node_selector(selector, errors);
        let terms = selector.get("nodeSelectorTerms");
        if items(terms.value).len() > 1 {
            errors.invalid(
                &terms,
                Value::Null,
                "must have exactly one node selector term",
            );
        }
    }
    let selections = [
        is_set(name.value),
        selector.value.is_object(),
        parent.value["allNodes"] == true,
    ];
    selections.into_iter().filter(|is_set| *is_set).count()
}

fn check_device(device: Field<'_, '_>, errors: &mut ErrorList) {
    let attributes = device.get("attributes");
    let capacities = device.get("capacity");
    let count = entries(attributes.value).count() + entries(capacities.value).count();
    if count > MAX_ITEMS {
        let detail =
            format!("the total number of attributes and capacities must not exceed {MAX_ITEMS}");
        errors.invalid(&device, count, detail);
    }
    for (name, attribute) in attributes.entries() {
        errors.reasons(&attribute, name, attribute_name(name));
        check_attribute(attribute, errors);
    }
    for (name, capacity) in capacities.entries() {
        errors.reasons(&capacity, name, attribute_name(name));
        capacity.get("value").quantity_not_negative(errors);
        let Some(policy) = capacity.find("requestPolicy") else {
            continue;
        };
        if device.value["allowMultipleAllocations"] != true {
            errors.forbidden(&policy, "allowMultipleAllocations must be true");
        }
        check_policy(policy, errors);
    }
    let taints = device.get("taints");
    let consumptions = device.get("consumesCounters");
    check_count(taints, MAX_TAINTS, errors);
    taints.items().for_each(|taint| check_taint(taint, errors));
    check_count(consumptions, MAX_CONSUMPTIONS, errors);
    for consumption in consumptions.items() {
        consumption
            .get("counterSet")
            .check_required(names::dns1123_label, errors);
        check_counters(consumption.get("counters"), errors);
        forbid_alpha(consumption, &["compatibilityGroups"], errors);
    }
    forbid_alpha(device, &["nodeAllocatableResources"], errors);
}

fn check_attribute(attribute: Field<'_, '_>, errors: &mut ErrorList) {
    forbid_alpha(attribute, &["bools", "ints", "strings", "versions"], errors);
    let types = ["bool", "int", "string", "version"];
    if types
        .into_iter()
        .filter_map(|name| attribute.find(name))
        .count()
        != 1
    {
        errors.invalid(
            &attribute,
            Value::Null,
            "exactly one value must be specified",
        );
    }
    types
        .into_iter()
        .for_each(|name| attribute.get(name).max_bytes(MAX_ATTRIBUTE_LENGTH, errors));
    if let Some(version) = attribute.find("version")
        && !crate::cel::is_version(text(version.value))
    {
        version.invalid(
            "must be a string compatible with semver.org spec 2.0.0",
            errors,
        );
    }
}

fn check_policy(policy: Field<'_, '_>, errors: &mut ErrorList) {
    let values = policy.get("validValues");
    let range = policy.get("validRange");
    if is_set(values.value) && range.value.is_object() {
        errors.forbidden(
            &policy,
            "at most one of `validValues` or `validRange` may be specified",
        );
    }
    if (is_set(values.value) || range.value.is_object()) && policy.value["default"].is_null() {
        errors.required(
            &policy.get("default"),
            "required when `validValues` or `validRange` is specified",
        );
    }
    if range.value.is_object() && range.value["min"].is_null() {
        errors.required(&range.get("min"), "");
    }
    check_count(values, MAX_VALID_VALUES, errors);
    let amounts = [
        policy.get("default"),
        range.get("min"),
        range.get("max"),
        range.get("step"),
    ];
    values
        .items()
        .chain(amounts)
        .for_each(|amount| amount.quantity_not_negative(errors));
}

fn check_counters(counters: Field<'_, '_>, errors: &mut ErrorList) {
    match entries(counters.value).count() {
        0 => errors.required(&counters, ""),
        1..=MAX_ITEMS => {}
        count => errors.add(FieldError::too_many(counters.to_string(), count, MAX_ITEMS)),
    }
    for (name, counter) in counters.entries() {
        errors.reasons(&counter, name, names::dns1123_label(name));
        counter.get("value").quantity_not_negative(errors);
    }
}
