//! Node: host that runs pods.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        short: &["no"],
        ..Names::new("", "Node", "nodes")
    },
    subresources: &[
        Subresource::operation(
            "proxy",
            ("", "NodeProxyOptions"),
            PROXY_VERBS,
            Action::NodeProxy,
        ),
        STATUS,
    ],
    set_defaults,
    validate,
    validate_update,
    keeps_status: true,
    generation: Generation::Absent,
    columns,
    selectable_fields: &[SelectableField {
        default: "false",
        ..SelectableField::new("spec.unschedulable")
    }],
    allocation: Some(Allocation::NodeName),
    ..Kind::CLUSTER
};

const ROLE_LABEL: &str = "node-role.kubernetes.io/";

fn set_defaults(map: &mut JsonObject) {
    if let Some(status) = existing_child(map, "status")
        && let Some(capacity) = status.get("capacity").cloned()
    {
        set_default(status, "allocatable", capacity);
    }
}

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let spec = &object["spec"];
    let status = &object["status"];
    let ready = items(&status["conditions"])
        .iter()
        .find(|condition| text(&condition["type"]) == "Ready");
    let mut state = match ready.map(|condition| text(&condition["status"])) {
        Some("True") => "Ready",
        Some(_) => "NotReady",
        None => "Unknown",
    }
    .to_owned();
    if spec["unschedulable"] == true {
        state.push_str(",SchedulingDisabled");
    }
    let labels = object["metadata"]["labels"].as_object();
    let roles = labels.into_iter().flatten().filter_map(|(key, value)| {
        match key.strip_prefix(ROLE_LABEL) {
            Some(role) if !role.is_empty() => Some(role),
            _ if key == "kubernetes.io/role" => value.as_str().filter(|role| !role.is_empty()),
            _ => None,
        }
    });
    let roles = cell::joined(roles);
    let address = |kind: &str| {
        let found = items(&status["addresses"])
            .iter()
            .find(|address| text(&address["type"]) == kind);
        cell::or_none(
            found
                .map(|address| text(&address["address"]))
                .unwrap_or_default(),
        )
    };
    let info = |field: &str| -> Value {
        let text = text(&status["nodeInfo"][field]);
        if text.is_empty() {
            "<unknown>".into()
        } else {
            text.into()
        }
    };
    vec![
        Column::name(object),
        Column::text("Status", state.into()),
        Column::text("Roles", cell::or_none(&roles)),
        Column::age(object, now),
        Column::text(
            "Version",
            text(&status["nodeInfo"]["kubeletVersion"]).into(),
        ),
        Column::wide("Internal-IP", address("InternalIP")),
        Column::wide("External-IP", address("ExternalIP")),
        Column::wide("OS-Image", info("osImage")),
        Column::wide("Kernel-Version", info("kernelVersion")),
        Column::wide("Container-Runtime", info("containerRuntimeVersion")),
    ]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let spec = Field::spec(object);
    scheduling::check_taints(spec.get("taints"), errors);
    let networks = spec.get("podCIDRs");
    for network in networks
        .items()
        .filter(|network| cidr::parse(network.text()).is_none())
    {
        network.invalid(NOT_A_CIDR, errors);
    }
    let ipv6 = networks
        .items()
        .filter(|network| network.text().contains(':'))
        .count();
    if ipv6 > 1 || items(networks.value).len() - ipv6 > 1 {
        networks.invalid(
            "may specify no more than one CIDR for each IP family",
            errors,
        );
    }
    for field in ["capacity", "allocatable"] {
        for (_, amount) in Field::root(object).get("status").get(field).entries() {
            amount.quantity_not_negative(errors);
        }
    }
}

fn validate_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    let spec = FieldPath::root("spec");
    for field in ["podCIDRs", "providerID"] {
        if is_set(&old["spec"][field]) && new["spec"][field] != old["spec"][field] {
            errors.forbidden(
                &spec.field(field),
                "node updates may not change it once it is set",
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::testing::*;

    #[test]
    fn prints_state_and_roles() {
        check_row(
            &KIND,
            json!({"metadata": {"labels": {"node-role.kubernetes.io/worker": ""}}, "spec": {"unschedulable": true},
                "status": {"conditions": [{"type": "Ready", "status": "True"}], "nodeInfo": {"kubeletVersion": "v1"},
                    "addresses": [{"type": "InternalIP", "address": "10.89.0.11"}]}}),
            "it | Ready,SchedulingDisabled | worker | 60m | v1 | 10.89.0.11 | <none> | <unknown> | <unknown> | <unknown>",
        );
    }
}
