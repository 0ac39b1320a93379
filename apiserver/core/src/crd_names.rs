//! Names of custom resources. They are assigned when a CRD is written, and released when it is
//! deleted.
//!
//! The transaction that writes a CRD also assigns its names; there is no separate controller. So a
//! CRD is served as soon as its write returns. Concurrent writes of names in one group conflict on
//! a key of that group.

use api::api_approval::Approval;
use api::crd::{CLEANUP_FINALIZER, CrdNames, GROUP, PLURAL, accept_names, set_terminating};
use api::status::Status;
use serde_json::Value;
use store_core::{Compare, Condition, Op, Txn, Value as Stored};

use crate::cluster_state::crd_index::CrdIndex;
use crate::cluster_state::orlop_registry;
use crate::errors::{self, ApiError};
use crate::object::{self, meta};
use crate::request_context::RequestContext;
use crate::storage_keys;

/// Checks that the CRD of a new custom object exists and is not terminating. Adds the precondition
/// that the CRD is unchanged at commit time.
pub(crate) fn check_definition(
    call: &RequestContext<'_>,
    compares: &mut Vec<Compare>,
) -> Result<(), ApiError> {
    if let Some(custom) = &call.resource.crd_version
        && orlop_registry::definition_of(call.resource).is_none()
    {
        let key = storage_keys::object(GROUP, PLURAL, "", &custom.definition);
        let entry = call
            .state
            .snapshot
            .get(&key)
            .ok_or_else(errors::no_such_path)?;
        if crate::json_scan::locate(&entry.value(), &["metadata", "deletionTimestamp"]).is_some() {
            let mut status = Status::method_not_allowed(call.resource, "create");
            status.message =
                "create not allowed while custom resource definition is terminating".into();
            return Err(status.into());
        }

        compares.push(Compare {
            key,
            expect: Condition::Revision(entry.mod_revision),
        });
    }
    Ok(())
}

/// Assigns the names of a CRD again if an update changes them.
pub(crate) fn update(call: &RequestContext<'_>, new: &mut Value, old: &Value, txn: &mut Txn) {
    let needs_assignment = new["spec"]["names"] != old["spec"]["names"]
        || new["status"]["conditions"].is_null()
        || Approval::of(new) != Approval::of(old);
    if needs_assignment {
        assign_names(call, new, txn);
    }
}

/// Restores the names and conditions of a CRD if a write of its status has changed them.
pub(crate) fn update_status(
    call: &RequestContext<'_>,
    new: &mut Value,
    old: &Value,
    txn: &mut Txn,
) {
    if ["acceptedNames", "conditions"]
        .iter()
        .any(|field| new["status"][field] != old["status"][field])
    {
        object::set_or_remove(
            object::object_field_mut(new, "status"),
            "acceptedNames",
            old["status"]["acceptedNames"].clone(),
        );
        assign_names(call, new, txn);
    }
}

/// Releases the names of a deleted CRD, and assigns them to CRDs that wait for them.
pub(crate) fn release_names(call: &RequestContext<'_>, definition: &Value, txn: &mut Txn) {
    let group = definition["spec"]["group"].as_str().unwrap_or_default();
    let crds = current_crds(call);
    lock_group_names(call, group, txn);
    let taken = crds.names_in_use(group, meta(definition, "name"));
    reassign_names(call, &crds, group, taken, meta(definition, "name"), txn);
}

/// Marks a CRD as terminating. Its objects are deleted before it.
pub(crate) fn mark_terminating(call: &RequestContext<'_>, definition: &mut Value) {
    object::add_finalizer(definition, CLEANUP_FINALIZER);
    set_terminating(definition, &api::time::format(call.now));
}

/// Assigns the names of a CRD.
pub(crate) fn assign_names(call: &RequestContext<'_>, new: &mut Value, txn: &mut Txn) {
    let group = new["spec"]["group"].as_str().unwrap_or_default().to_owned();
    let crd_name = meta(new, "name").to_owned();
    let crds = current_crds(call);
    let mut taken = crds.names_in_use(&group, &crd_name);
    accept_names(new, &taken, &api::time::format(call.now));
    lock_group_names(call, &group, txn);

    // The CRD may have given up names that other CRDs are waiting for.
    taken.add(&CrdNames::of(&new["status"]["acceptedNames"]));
    reassign_names(call, &crds, &group, taken, &crd_name, txn);
}

/// Returns the CRDs at the revision of the snapshot or later. Concurrent changes conflict on the
/// key of the group.
fn current_crds(call: &RequestContext<'_>) -> CrdIndex {
    let state = &call.state;
    if state.derived.revision() >= state.snapshot.revision() {
        CrdIndex::clone(state.derived.crds())
    } else {
        CrdIndex::build(state.snapshot)
    }
}

/// Makes the transaction conflict with others that change names of the group.
fn lock_group_names(call: &RequestContext<'_>, group: &str, txn: &mut Txn) {
    let key = storage_keys::crd_names_lock(group);
    let lock = call.state.snapshot.get(&key);
    let expect = lock.map_or(Condition::Absent, |entry| {
        Condition::Revision(entry.mod_revision)
    });
    txn.compares.push(Compare {
        key: key.clone(),
        expect,
    });
    txn.ops.push(Op::Put {
        key,
        value: Stored::plain(group.to_owned()),
        expires_at_ms: None,
    });
}

/// Assigns free names to CRDs that wait for them. `taken` contains the names in use, `except` is
/// the CRD that the request writes.
fn reassign_names(
    call: &RequestContext<'_>,
    crds: &CrdIndex,
    group: &str,
    mut taken: CrdNames,
    except: &str,
    txn: &mut Txn,
) {
    let time = api::time::format(call.now);

    for (key, waiting) in crds
        .of_group(group)
        .filter(|(_, crd)| crd.names_conflict && &*crd.name != except)
    {
        let Some(entry) = call.state.snapshot.get(key) else {
            continue;
        };
        let Some(mut object) = object::parse(&entry.value()) else {
            continue;
        };
        let old_status = object["status"].clone();

        // `taken` may include the names that this CRD already has. Remove them, so that it does not
        // conflict with itself.
        let mut taken_by_others = taken.clone();
        taken_by_others
            .resources
            .retain(|name| !waiting.accepted_names.resources.contains(name));
        taken_by_others
            .kinds
            .retain(|name| !waiting.accepted_names.kinds.contains(name));
        accept_names(&mut object, &taken_by_others, &time);
        if object["status"] == old_status {
            continue;
        }

        taken.add(&CrdNames::of(&object["status"]["acceptedNames"]));
        txn.compares.push(Compare {
            key: key.clone(),
            expect: Condition::Revision(entry.mod_revision),
        });
        let value = object::encode(&mut object);
        txn.ops.push(Op::Put {
            key: key.clone(),
            value,
            expires_at_ms: None,
        });
    }
}
