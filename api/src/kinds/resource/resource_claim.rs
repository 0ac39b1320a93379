//! ResourceClaim: request for devices.

use std::collections::{BTreeMap, BTreeSet};

use super::device_checks::{check_count, check_driver_data, driver_name, pool_name};
use super::device_claims;
use crate::component::devices::{self, DeviceId, MAX_ALLOCATED_DEVICES, MAX_CONSUMERS};
use crate::kinds::prelude::*;
use crate::quota_usage::devices::{PER_CLASS, counts_as};

/// Maximum number of conditions of an allocated device.
const MAX_CONDITIONS: usize = 8;
/// Maximum number of addresses of an allocated device.
const MAX_ADDRESSES: usize = 16;

pub const KIND: Kind = Kind {
    names: Names::new("resource.k8s.io", "ResourceClaim", "resourceclaims"),
    subresources: &[Subresource {
        prepare_for_update: drop_deallocated,
        validate_update: validate_status,
        ..STATUS_ONLY
    }],
    set_defaults: |claim| {
        existing_child(claim, "spec")
            .into_iter()
            .for_each(device_claims::set_defaults);
    },
    validate: |object, errors| {
        device_claims::check_device_claim(&object["spec"], &FieldPath::root("spec"), errors)
    },
    validate_update: |new, old, errors| check_same(new, old, &["spec"], errors),
    generation: Generation::Absent,
    columns,
    quota: QuotaUsage::Measured(MeasuredUsage {
        counts_as,
        add: add_usage,
        is_in_scope: |_, _| false,
    }),
    access: Access::EDIT,
    returns_deleted: true,
    ..Kind::NAMESPACED
};

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let status = &object["status"];
    let mut states = Vec::new();
    if object["metadata"]["deletionTimestamp"].is_string() {
        states.push("deleted");
    }
    if status["allocation"].is_null() {
        if states.is_empty() {
            states.push("pending");
        }
    } else {
        states.push("allocated");
        let reserved = !items(&status["reservedFor"]).is_empty();
        states.extend(reserved.then_some("reserved"));
    }
    Column::text("State", cell::joined(states.into_iter()).into()).between_name_and_age(object, now)
}

/// Adds the most devices of each class that the claim can get.
fn add_usage(claim: &Value, _: Timestamp, usage: &mut ResourceList) {
    for request in items(&claim["spec"]["devices"]["requests"]) {
        let mut most: BTreeMap<&str, usize> = BTreeMap::new();
        for alternative in devices::alternatives(request) {
            let count = match text(&alternative["allocationMode"]) {
                "All" => MAX_ALLOCATED_DEVICES,
                _ => usize::try_from(alternative["count"].as_u64().unwrap_or(1))
                    .unwrap_or(usize::MAX),
            };
            let known = most
                .entry(text(&alternative["deviceClassName"]))
                .or_default();
            *known = count.max(*known);
        }
        for (class, count) in most {
            *usage.entry(format!("{class}{PER_CLASS}")).or_default() += quantity_of(count);
        }
    }
}

/// Removes the status of devices that the update deallocates.
fn drop_deallocated(new: &mut Value, old: &Value, _: &str) {
    let Some(status) = new.get_mut("status").and_then(Value::as_object_mut) else {
        return;
    };
    let before = &old["status"]["allocation"];
    if before.is_null() || status.get("allocation").is_some_and(Value::is_object) {
        return;
    }
    let Some(Value::Array(statuses)) = status.get_mut("devices") else {
        return;
    };
    statuses.retain(|entry| !devices::is_allocated(before, entry));
    if statuses.is_empty() {
        status.remove("devices");
    }
}

fn validate_status(new: &Value, old: &Value, errors: &mut ErrorList) {
    let status = Field::new(&new["status"], &FieldPath::root("status"));
    let before = &old["status"];
    let allocation = status.get("allocation");
    let consumers = status.get("reservedFor");
    if allocation.value.is_object() && before["allocation"].is_object() {
        check_same(new, old, &["status", "allocation"], errors);
    } else if allocation.value.is_object() {
        check_allocation(allocation, &new["spec"], errors);
    } else if is_set(consumers.value) {
        errors.forbidden(
            &consumers,
            "may not be specified when `allocated` is not set",
        );
    }
    if !check_count(consumers, MAX_CONSUMERS, errors) {
        return;
    }
    let known: BTreeSet<&str> = items(&before["reservedFor"])
        .iter()
        .map(|consumer| text(&consumer["uid"]))
        .collect();
    let mut uids = BTreeSet::new();
    for consumer in consumers.items() {
        for field in ["resource", "name", "uid"] {
            consumer.get(field).check_required(|_| Vec::new(), errors);
        }
        consumer.get("uid").at(&consumer).unique(&mut uids, errors);
    }
    if old["metadata"]["deletionTimestamp"].is_string() && !uids.is_subset(&known) {
        errors.forbidden(
            &consumers,
            "new entries may not be added while the claim is being deleted",
        );
    }
    check_device_statuses(status.get("devices"), allocation.value, errors);
}

/// Checks a new allocation. `spec` is null in a patch that has not parsed it.
fn check_allocation(allocation: Field<'_, '_>, spec: &Value, errors: &mut ErrorList) {
    if let Some(selector) = allocation.find("nodeSelector") {
        scheduling::check_node_selector(selector, errors);
    }
    let allocated = allocation.get("devices");
    let results = allocated.get("results");
    check_count(results, MAX_ALLOCATED_DEVICES, errors);
    for result in results.items() {
        if !spec.is_null() {
            device_claims::check_reference(
                result.get("request"),
                &spec["devices"]["requests"],
                errors,
            );
        }
        result.get("driver").check_required(driver_name, errors);
        result.get("pool").check_required(pool_name, errors);
        result
            .get("device")
            .check_required(names::dns1123_label, errors);
    }
}

fn check_device_statuses(statuses: Field<'_, '_>, allocation: &Value, errors: &mut ErrorList) {
    if !check_count(statuses, MAX_ALLOCATED_DEVICES, errors) {
        return;
    }
    let mut seen = BTreeSet::new();
    for status in statuses.items() {
        let id = DeviceId::of(status.value);
        let name = format!("{}/{}/{}", id.driver, id.pool, id.device);
        if !devices::is_allocated(allocation, status.value) {
            errors.invalid(&status, name, "must be an allocated device in the claim");
        } else if !seen.insert((id, text(&status.value["shareID"]))) {
            errors.duplicate(&status, name);
        }
        check_count(status.get("conditions"), MAX_CONDITIONS, errors);
        check_count(status.get("networkData").get("ips"), MAX_ADDRESSES, errors);
        if let Some(data) = status.find("data") {
            check_driver_data(data, errors);
        }
    }
}
