//! NetworkPolicy: connections that pods accept and open.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        short: &["netpol"],
        ..Names::new("networking.k8s.io", "NetworkPolicy", "networkpolicies")
    },
    set_defaults,
    validate,
    columns,
    access: Access::EDIT,
    ..Kind::NAMESPACED
};

fn set_defaults(map: &mut JsonObject) {
    let Some(spec) = child(map, "spec") else { return };
    for direction in ["ingress", "egress"] {
        each(spec, direction, |rule| each(rule, "ports", |port| set_default(port, "protocol", "TCP")));
    }
    let is_not_empty =
        |value: Option<&Value>| value.and_then(Value::as_array).is_some_and(|list| !list.is_empty());
    if !is_not_empty(spec.get("policyTypes")) {
        let types =
            if is_not_empty(spec.get("egress")) { json!(["Ingress", "Egress"]) } else { json!(["Ingress"]) };
        spec.insert("policyTypes".to_owned(), types);
    }
}

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    vec![
        Column::name(object),
        Column::text("Pod-Selector", cell::selector(&object["spec"]["podSelector"])),
        Column::age(object, now),
    ]
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let root = FieldPath::root("spec");
    let spec = &object["spec"];
    labels::check_selector(&spec["podSelector"], &root.field("podSelector"), errors);
    for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
        for rule in Field::new(spec, &root).get(direction).items() {
            rule.get("ports").items().for_each(|port| check_policy_port(port.value, &port, errors));
            rule.get(peers).items().for_each(|peer| check_peer(peer.value, &peer, errors));
        }
    }
    let types = items(&spec["policyTypes"]);
    let field_path = root.field("policyTypes");
    if types.len() > 2 {
        let detail = "may not specify more than two policyTypes";
        errors.invalid(&field_path, spec["policyTypes"].clone(), detail);
        return;
    }
    for (at, kind) in types.iter().enumerate() {
        errors.one_of(&field_path.index(at), kind, &["Egress", "Ingress"]);
    }
}

fn check_policy_port(port: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    errors.one_of(&path.field("protocol"), &port["protocol"], &["SCTP", "TCP", "UDP"]);
    if !port["port"].is_null() {
        errors.port_or_name(&path.field("port"), &port["port"]);
    }
    let Some(end) = port["endPort"].as_i64() else { return };
    let field_path = path.field("endPort");
    match &port["port"] {
        Value::Null => errors.required(&path.field("port"), "must be specified when `endPort` is specified"),
        Value::Number(first) if first.as_i64().is_some_and(|first| end < first) => {
            errors.invalid(&field_path, end, "must be greater than or equal to `port`");
        }
        Value::String(_) => {
            errors.invalid(&field_path, end, "may not be specified when `port` is non-numeric");
        }
        _ => errors.port(&field_path, &port["endPort"]),
    }
}

fn check_peer(peer: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    let selectors = ["podSelector", "namespaceSelector"];
    for field in selectors {
        labels::check_selector(&peer[field], &path.field(field), errors);
    }
    let has_selector = selectors.iter().any(|field| !peer[*field].is_null());
    let block = &peer["ipBlock"];
    if block.is_null() {
        if !has_selector {
            errors.required(path, "must specify a peer");
        }
        return;
    }
    if has_selector {
        errors.forbidden(path, "may not specify both ipBlock and another peer");
    }
    let field_path = path.field("ipBlock");
    let cidr = text(&block["cidr"]);
    if cidr.is_empty() {
        errors.required(&field_path.field("cidr"), "");
        return;
    }
    let Some(network) = cidr::parse(cidr) else {
        errors.invalid(&field_path.field("cidr"), cidr, NOT_A_CIDR);
        return;
    };
    let field_path = field_path.field("except");
    for (at, except) in items(&block["except"]).iter().enumerate() {
        let except = text(except);
        match cidr::parse(except) {
            None => errors.invalid(&field_path.index(at), except, NOT_A_CIDR),
            Some(inner) if inner.prefix_len() <= network.prefix_len() || !network.contains(&inner) => {
                errors.invalid(&field_path.index(at), except, "must be a strict subset of `cidr`");
            }
            Some(_) => {}
        }
    }
}
