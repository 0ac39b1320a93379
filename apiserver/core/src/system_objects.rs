//! Objects that the server creates itself. They get defaults, a UID and managed fields like objects
//! from clients.

use api::managed_fields::{self, BuiltinVersions, ManagerInfo, ManagerOperation};
use api::registry::Resource;
use bytes::Bytes;
use jiff::Timestamp;
use serde_json::Value;
use store_core::Op;

use crate::object::{self, meta};
use crate::resource_ops::{self, ObjectPart};
use crate::storage_keys;

/// Field manager of the server.
const MANAGER: &str = "orlop-apiserver";

/// Returns the key of an object of a built-in kind.
pub(crate) fn key(resource: &Resource, object: &Value) -> Bytes {
    storage_keys::object(
        &resource.group,
        &resource.plural,
        meta(object, "namespace"),
        meta(object, "name"),
    )
}

/// Returns the operation that creates an object of a built-in kind, including its status.
pub(crate) fn put_object(resource: &Resource, mut object: Value, uid: &str, now: Timestamp) -> Op {
    object["apiVersion"] = resource.api_version().into_owned().into();
    object["kind"] = resource.kind.clone().into_owned().into();

    // Creation resets the status, so set it aside.
    let status = object::map_of(&mut object).remove("status");
    // Cannot fail for a built-in resource.
    let _ = resource_ops::set_defaults(resource, &mut object);
    resource_ops::before_create(resource, &mut object, uid, now);
    if let Some(status) = status {
        object["status"] = status;
    }

    update_managed_fields(resource, ObjectPart::Main, None, &mut object, now);
    Op::Put {
        key: key(resource, &object),
        value: object::encode(&mut object),
        expires_at_ms: None,
    }
}

/// Updates `managedFields` of a built-in object, of which the server writes `part`.
pub(crate) fn update_managed_fields(
    resource: &Resource,
    part: ObjectPart,
    old: Option<&Value>,
    new: &mut Value,
    now: Timestamp,
) {
    let writer = ManagerInfo {
        manager: MANAGER,
        operation: ManagerOperation::Update,
        subresource: part.name(),
        api_version: &resource.api_version(),
        time: &api::time::format(now),
    };
    managed_fields::update(&BuiltinVersions, resource, old, new, &writer);
}
