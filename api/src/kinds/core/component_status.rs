//! ComponentStatus: health of the control plane, computed on request.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        short: &["cs"],
        ..Names::new("", "ComponentStatus", "componentstatuses")
    },
    verbs: &[ResourceVerb::Get, ResourceVerb::List],
    computed_by: Some(Action::ComponentStatus),
    deprecation: Some("v1 ComponentStatus is deprecated in v1.19+"),
    columns,
    ..Kind::COMPUTED
};

fn columns(object: &Value, _: Timestamp) -> Vec<Column> {
    let healthy = items(&object["conditions"])
        .iter()
        .find(|condition| condition["type"] == "Healthy");
    let healthy = healthy.unwrap_or(&Value::Null);
    let state = match text(&healthy["status"]) {
        "True" => "Healthy",
        "False" => "Unhealthy",
        _ => "Unknown",
    };
    vec![
        Column::name(object),
        Column::text("Status", state.into()),
        Column::text("Message", text(&healthy["message"]).into()),
        Column::text("Error", text(&healthy["error"]).into()),
    ]
}
