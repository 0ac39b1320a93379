//! Values that must be unique across objects, such as the addresses of services. They are assigned
//! and released in the transaction of a write.

use api::kind::Allocation;
use serde_json::Value;
use store_core::{Compare, Txn};

use crate::errors::ApiError;
use crate::id_generator::IdGenerator;
use crate::object::meta;
use crate::request_context::RequestContext;
use crate::{crd_names, node_names, service_allocator};

/// Assigns the values of a new object. Preconditions are added to `compares`, further writes to
/// `claims`.
pub(crate) fn create(
    call: &RequestContext<'_>,
    ids: &mut IdGenerator<'_>,
    new: &mut Value,
    compares: &mut Vec<Compare>,
    claims: &mut Txn,
) -> Result<(), ApiError> {
    crd_names::check_definition(call, compares)?;
    match call.resource.behavior.allocation {
        Some(Allocation::ServiceAddresses) => {
            service_allocator::allocate(call, ids, new, None, claims)?
        }
        Some(Allocation::CustomResourceNames) => crd_names::assign_names(call, new, claims),
        // Admission assigns the name of a node when it joins.
        Some(Allocation::NodeName) | None => {}
    }
    Ok(())
}

/// Updates the values of a changed object.
pub(crate) fn update(
    call: &RequestContext<'_>,
    ids: &mut IdGenerator<'_>,
    new: &mut Value,
    old: &Value,
    txn: &mut Txn,
) -> Result<(), ApiError> {
    match call.resource.behavior.allocation {
        Some(Allocation::ServiceAddresses) => {
            service_allocator::allocate(call, ids, new, Some(old), txn)?
        }
        Some(Allocation::CustomResourceNames) => crd_names::update(call, new, old, txn),
        Some(Allocation::NodeName) | None => {}
    }
    Ok(())
}

/// Restores the values that a write of the status cannot change.
pub(crate) fn update_status(
    call: &RequestContext<'_>,
    new: &mut Value,
    old: &Value,
    txn: &mut Txn,
) {
    if call.resource.behavior.allocation == Some(Allocation::CustomResourceNames) {
        crd_names::update_status(call, new, old, txn);
    }
}

/// Returns the transaction that releases what is held under the requested name, although its object
/// does not exist.
pub(crate) fn release_unused(call: &RequestContext<'_>) -> Option<Txn> {
    if call.resource.behavior.allocation != Some(Allocation::NodeName) {
        return None;
    }
    node_names::release_unregistered(call.state.snapshot, call.name())
}

/// Checks that the values of an object may be released, before its deletion begins.
pub(crate) fn check_release(call: &RequestContext<'_>, old: &Value) -> Result<(), ApiError> {
    let name = meta(old, "name");
    let is_node = call.resource.behavior.allocation == Some(Allocation::NodeName);
    if is_node && let Some(why) = call.protected_nodes.get(name) {
        return Err(call.forbidden(name, why));
    }
    Ok(())
}

/// Releases the values that do not wait for the finalizers of a terminating object: the host of a
/// Node loses its access.
pub(crate) fn begin_release(call: &RequestContext<'_>, old: &Value, txn: &mut Txn) {
    if call.resource.behavior.allocation == Some(Allocation::NodeName) {
        release(call, old, txn);
    }
}

/// Releases the values of a deleted object. `last` is its last state.
pub(crate) fn release(call: &RequestContext<'_>, last: &Value, txn: &mut Txn) {
    match call.resource.behavior.allocation {
        Some(Allocation::ServiceAddresses) => service_allocator::release(last, txn),
        Some(Allocation::NodeName) => txn.ops.extend(node_names::release(meta(last, "name"))),
        Some(Allocation::CustomResourceNames) => crd_names::release_names(call, last, txn),
        None => {}
    }
}
