//! ControllerRevision: previous state of a DaemonSet or StatefulSet.

use crate::component;
use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new("apps", "ControllerRevision", "controllerrevisions"),
    validate_update: |new, old, errors| check_same(new, old, &["data"], errors),
    generation: Generation::Absent,
    columns,
    access: Access::VIEW,
    ..Kind::NAMESPACED
};

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let owner = component::json::controller_of(object).map(|owner| {
        let version = text(&owner["apiVersion"]);
        let group = version
            .split_once('/')
            .map(|(group, _)| format!(".{group}"))
            .unwrap_or_default();
        format!(
            "{}{group}/{}",
            text(&owner["kind"]).to_lowercase(),
            text(&owner["name"])
        )
    });
    vec![
        Column::name(object),
        Column::text("Controller", cell::or_none(&owner.unwrap_or_default())),
        Column::number("Revision", cell::count(&object["revision"])),
        Column::age(object, now),
    ]
}
