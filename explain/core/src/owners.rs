//! Finds out whether the fields of an object were set by its controller or by a user.

use api_typed::app::CONTROLLER;
use explain_types::ObjectId;
use serde_json::Value;

use crate::write_request::without_indexes;

/// Returns the controller in the metadata of an object.
pub(crate) fn controller(metadata: &Value) -> Option<ObjectId> {
    let owner = metadata["ownerReferences"]
        .as_array()?
        .iter()
        .find(|owner| owner["controller"] == true)?;
    let (group, _) = api::registry::split_api_version(owner["apiVersion"].as_str()?);
    let namespace = metadata["namespace"].as_str()?;
    Some(ObjectId::new(
        group,
        owner["kind"].as_str()?,
        namespace,
        owner["name"].as_str()?,
    ))
}

/// Whether somebody other than the App controller has set a field with this name in the spec of an App's object.
///
/// The App does not undo that before its project changes, so the project is not the place to correct it.
pub(crate) fn is_changed_by_hand(metadata: &Value, field: &str) -> bool {
    let path = without_indexes(field);
    let member = format!("\"f:{}\"", path.rsplit('.').next().unwrap_or_default());

    let mut managers = metadata["managedFields"].as_array().into_iter().flatten();
    managers.any(|entry| {
        entry["manager"] != CONTROLLER && entry["fieldsV1"]["f:spec"].to_string().contains(&member)
    })
}
