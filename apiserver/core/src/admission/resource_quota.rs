//! ResourceQuota: charges a write to all quotas that count its object, in the same transaction.
//!
//! The transaction updates the quota's `status.used`, and fails if the quota has changed meanwhile.
//! So concurrent writes cannot exceed a quota, not even through different servers. The quota
//! controller subtracts released resources: it recalculates the usage from the existing objects.

use api::quota::{self, Quota, QuotaResource, ResourceList};
use store_core::{Compare, Condition, KeyValue, Op, Txn};

use super::plugin::prelude::*;
use crate::storage_keys;

pub const PLUGIN: Plugin = Plugin {
    handles,
    validate,
    ..Plugin::NO_OP
};

/// A quota and its stored entry.
struct StoredQuota<'a> {
    key: &'a bytes::Bytes,
    entry: &'a KeyValue,
    document: Value,
    quota: Quota,
}

fn handles(admission: &Admission<'_>) -> bool {
    let resource = admission.call.resource;
    (resource.is_stored() && admission.creates(resource.behavior))
        || admission.updates_subresource(kinds::POD, "resize")
        || [kinds::POD, kinds::PERSISTENT_VOLUME_CLAIM, kinds::SERVICE]
            .iter()
            .any(|kind| admission.updates(kind))
}

fn validate(admission: &mut Admission<'_>, new: &Value) -> PlanResult<()> {
    let old = admission.attributes.old;
    // An update of a pod matters only if it moves the pod into the scope `Terminating`.
    let has_deadline = |pod: &Value| !pod["spec"]["activeDeadlineSeconds"].is_null();
    if admission.updates(kinds::POD) && has_deadline(new) == has_deadline(old) {
        return Ok(());
    }

    let old = if old.is_null() { None } else { Some(old) };
    charge_quotas(admission.call, new, old, &mut admission.txn)?;
    Ok(())
}

/// Charges the quotas of the namespace for `new`, which replaces `old`. Rejects an object that
/// exceeds a quota.
fn charge_quotas(
    call: &RequestContext<'_>,
    new: &Value,
    old: Option<&Value>,
    txn: &mut Txn,
) -> Result<(), ApiError> {
    let resource = QuotaResource {
        group: &call.storage_resource().group,
        plural: &call.resource.plural,
    };
    if !call.resource.namespaced() || !resource.is_counted() {
        return Ok(());
    }

    let prefix = storage_keys::namespace_prefix("", "resourcequotas", call.namespace());
    let mut covering_quotas = Vec::new();
    for (key, entry) in call.state.snapshot.prefix(prefix.as_bytes()) {
        let document = call.parse_entry(entry)?;
        let quota = Quota::of(&document);
        if quota.covers(resource, new) {
            check_usage_known(call, resource, &quota, new)?;
            covering_quotas.push(StoredQuota {
                key,
                entry,
                document,
                quota,
            });
        }
    }
    if covering_quotas.is_empty() {
        return Ok(());
    }

    let mut usage = resource.usage(new, call.now);
    if call.is(kinds::RESOURCE_CLAIM) {
        let snapshot = call.state.snapshot;
        let find_device_class = |name: &str| {
            object::find(snapshot, resource.group, "deviceclasses", "", name).unwrap_or_default()
        };
        let pod = |name: &str| {
            object::find(snapshot, "", "pods", call.namespace(), name).unwrap_or_default()
        };
        quota::add_extended_resources(new, &find_device_class, &pod, call.now, &mut usage);
    }

    let negative: Vec<&str> = usage
        .iter()
        .filter(|(_, amount)| amount.is_negative())
        .map(|(name, _)| name.as_str())
        .collect();
    if !negative.is_empty() {
        let why = format!(
            "quota usage is negative for resource(s): {}",
            negative.join(",")
        );
        return Err(call.forbidden(meta(new, "name"), why));
    }

    // A quota that already counts the old object is charged only for the increase.
    for stored in covering_quotas {
        let counted_old = old.filter(|old| stored.quota.covers(resource, old));
        let added = match counted_old {
            Some(old) => growth(&usage, &resource.usage(old, call.now)),
            None => usage.clone(),
        };
        reserve(call, stored, &added, new, txn)?;
    }
    Ok(())
}

/// Returns the increase from `before` to `usage`.
fn growth(usage: &ResourceList, before: &ResourceList) -> ResourceList {
    let mut increases = ResourceList::new();
    for (name, amount) in usage {
        let increase = *amount - before.get(name).copied().unwrap_or_default();
        if !increase.is_negative() {
            increases.insert(name.clone(), increase);
        }
    }
    increases
}

/// Checks that the quota's usage is known, and that a pod has all requests and limits that the
/// quota counts.
fn check_usage_known(
    call: &RequestContext<'_>,
    resource: QuotaResource<'_>,
    quota: &Quota,
    new: &Value,
) -> Result<(), ApiError> {
    let limited_resources = || {
        quota
            .hard
            .keys()
            .map(String::as_str)
            .filter(|name| resource.counts_as(name))
    };

    if call.is(kinds::POD)
        && let Some(missing) = quota::missing_requests(new, limited_resources())
    {
        return Err(call.forbidden(
            meta(new, "name"),
            format!("failed quota: {}: {missing}", quota.name),
        ));
    }

    if limited_resources().any(|name| !quota.used.contains_key(name)) {
        let names = limited_resources().collect::<Vec<_>>().join(",");
        let why = format!(
            "status unknown for quota: {}, resources: {names}",
            quota.name
        );
        return Err(call.forbidden(meta(new, "name"), why));
    }
    Ok(())
}

/// Charges an amount to a quota, if enough is left.
fn reserve(
    call: &RequestContext<'_>,
    stored: StoredQuota<'_>,
    added: &ResourceList,
    new: &Value,
    txn: &mut Txn,
) -> Result<(), ApiError> {
    let StoredQuota {
        key,
        entry,
        mut document,
        quota,
    } = stored;
    let requested: ResourceList = added
        .iter()
        .filter(|(name, amount)| !amount.is_zero() && quota.hard.contains_key(*name))
        .map(|(name, amount)| (name.clone(), *amount))
        .collect();
    if requested.is_empty() {
        return Ok(());
    }

    let mut used = quota.used.clone();
    quota::add(&mut used, &requested);
    let exceeded: Vec<&String> = requested
        .keys()
        .filter(|name| used[*name] > quota.hard[*name])
        .collect();
    if !exceeded.is_empty() {
        let format_exceeded = |amounts: &ResourceList| {
            let chosen = exceeded
                .iter()
                .filter_map(|name| Some(((*name).clone(), *amounts.get(*name)?)));
            quota::format_list(&chosen.collect())
        };
        let why = format!(
            "exceeded quota: {}, requested: {}, used: {}, limited: {}",
            quota.name,
            format_exceeded(&requested),
            format_exceeded(&quota.used),
            format_exceeded(&quota.hard)
        );
        return Err(call.forbidden(meta(new, "name"), why));
    }

    object::object_field_mut(&mut document, "status").insert("used".into(), quota::document(&used));
    txn.compares.push(Compare {
        key: key.clone(),
        expect: Condition::Revision(entry.mod_revision),
    });
    let value = object::encode(&mut document);
    txn.ops.push(Op::Put {
        key: key.clone(),
        value,
        expires_at_ms: None,
    });
    Ok(())
}

/// Returns the key of a quota that the transaction charges. Many writes can contend for it, so the
/// caller serializes them to avoid optimistic-concurrency retries.
pub fn contended_key(txn: &Txn) -> Option<&bytes::Bytes> {
    // The first operation writes the requested object, which may itself be a quota.
    txn.ops.iter().skip(1).find_map(|op| match op {
        Op::Put { key, .. } if key.starts_with(storage_keys::QUOTAS) => Some(key),
        _ => None,
    })
}
