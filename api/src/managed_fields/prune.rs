//! Removes the fields that a manager no longer applies, unless other managers own them in any version.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::merge_type::MergeType;
use super::versions::{NotConverted, Versions};
use super::{field_set, fields_of, remove_unowned, typed_value};
use crate::json::fields::text_in;
use crate::registry::Resource;

type FieldsV1 = Map<String, Value>;

/// Prunes the merged object of an apply. `applied` has the fields of the configuration, `previous` is the entry of
/// the manager's last apply, and `others` are the entries of all other managers.
pub(super) fn prune(
    versions: Versions<'_>,
    merged: Value,
    applied: &FieldsV1,
    previous: &Map<String, Value>,
    others: &[Map<String, Value>],
) -> Result<Value, NotConverted> {
    let requested = versions.requested;
    let requested_name = requested.api_version();
    let last_name = text_in(previous, "apiVersion");
    let Some(last_version) = versions.get(last_name) else {
        return Ok(merged);
    };
    let last_set = fields_of(previous);
    if last_name == requested_name && field_set::difference(&last_set, applied).is_empty() {
        return Ok(merged);
    }
    let last_set = remove_unowned(with_parents(last_version, &last_set));
    let mut owned = BTreeMap::from([(&*requested_name, applied.clone())]);
    for entry in others {
        field_set::union(
            owned.entry(text_in(entry, "apiVersion")).or_default(),
            fields_of(entry),
        );
    }

    // Remove all fields of the last apply, then restore those that have an owner, one version after the other.
    let whole = versions.convert(&merged, requested, last_version)?;
    let mut pruned = remove(last_version, &whole, &last_set);
    let mut current = last_version;
    let first = owned.remove_entry(last_name);
    for (name, set) in first.into_iter().chain(owned) {
        let Some(version) = versions.get(name) else {
            continue;
        };
        let whole = versions.convert(&merged, requested, version)?;
        let mut unowned = missing(
            version,
            &whole,
            &*versions.convert(&pruned, current, version)?,
        );
        field_set::subtract(&mut unowned, &with_parents(version, &set));
        (pruned, current) = (remove(version, &whole, &unowned), version);
    }

    // Fields without an owner, such as defaults, stay if their parent stays.
    let unowned = missing(
        last_version,
        &whole,
        &*versions.convert(&pruned, current, last_version)?,
    );
    let dropped = field_set::intersection(&unowned, &last_set);
    if dropped.is_empty() {
        return Ok(merged);
    }
    let pruned = remove(last_version, &whole, &dropped);
    Ok(versions
        .convert(&pruned, last_version, requested)?
        .into_owned())
}

/// Returns the fields of `whole` that `part` does not have.
fn missing(version: &Resource, whole: &Value, part: &Value) -> FieldsV1 {
    let fields = |value: &Value| {
        with_parents(
            version,
            &typed_value::fields(version.schemas(), MergeType::of_resource(version), value),
        )
    };
    field_set::difference(&fields(whole), &fields(part))
}

fn with_parents(version: &Resource, set: &FieldsV1) -> FieldsV1 {
    typed_value::with_declared_parents(version.schemas(), MergeType::of_resource(version), set)
}

fn remove(version: &Resource, value: &Value, set: &FieldsV1) -> Value {
    typed_value::remove_fields(
        version.schemas(),
        MergeType::of_resource(version),
        value,
        set,
    )
}
