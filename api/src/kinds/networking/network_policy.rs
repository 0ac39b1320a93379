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
    let Some(spec) = child(map, "spec") else {
        return;
    };
    for direction in ["ingress", "egress"] {
        each(spec, direction, |rule| {
            each(rule, "ports", |port| set_default(port, "protocol", "TCP"))
        });
    }
    let is_not_empty = |value: Option<&Value>| {
        value
            .and_then(Value::as_array)
            .is_some_and(|list| !list.is_empty())
    };
    if !is_not_empty(spec.get("policyTypes")) {
        let types = if is_not_empty(spec.get("egress")) {
            json!(["Ingress", "Egress"])
        } else {
            json!(["Ingress"])
        };
        spec.insert("policyTypes".to_owned(), types);
    }
}

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    Column::text(
        "Pod-Selector",
        cell::selector(&object["spec"]["podSelector"]),
    )
    .between_name_and_age(object, now)
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let spec = Field::spec(object);
    labels::check_selector(
        &spec.value["podSelector"],
        &spec.field("podSelector"),
        errors,
    );
    for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
        for rule in spec.get(direction).items() {
            rule.get("ports")
                .items()
                .for_each(|port| check_policy_port(port, errors));
            rule.get(peers)
                .items()
                .for_each(|peer| check_peer(peer, errors));
        }
    }
    let types = spec.get("policyTypes");
    if items(types.value).len() > 2 {
        return types.invalid("may not specify more than two policyTypes", errors);
    }
    types
        .items()
        .for_each(|kind| kind.require_one_of(&["Egress", "Ingress"], errors));
}

fn check_policy_port(range: Field<'_, '_>, errors: &mut ErrorList) {
    range
        .get("protocol")
        .require_one_of(&["SCTP", "TCP", "UDP"], errors);
    let first = range.get("port");
    errors.port_or_name(&first, first.value);
    let Some(end) = range.find("endPort") else {
        return;
    };
    match first.value {
        Value::Null => errors.required(&first, "must be specified when `endPort` is specified"),
        Value::String(_) => end.invalid("may not be specified when `port` is non-numeric", errors),
        number if end.value.as_i64() < number.as_i64() => {
            end.invalid("must be greater than or equal to `port`", errors);
        }
        _ => errors.port(&end, end.value),
    }
}

fn check_peer(peer: Field<'_, '_>, errors: &mut ErrorList) {
    let selectors = ["podSelector", "namespaceSelector"];
    for field in selectors {
        labels::check_selector(&peer.value[field], &peer.field(field), errors);
    }
    match (
        peer.has("ipBlock"),
        selectors.iter().any(|field| peer.has(field)),
    ) {
        (false, false) => errors.required(&peer, "must specify a peer"),
        (true, true) => errors.forbidden(&peer, "may not specify both ipBlock and another peer"),
        _ => {}
    }
    let Some(block) = peer.find("ipBlock") else {
        return;
    };
    let range = block.get("cidr");
    if !range.require(errors) {
        return;
    }
    let Some(network) = cidr::parse(range.text()) else {
        return range.invalid(NOT_A_CIDR, errors);
    };
    for except in block.get("except").items().map(Field::or_empty) {
        match cidr::parse(except.text()) {
            None => except.invalid(NOT_A_CIDR, errors),
            Some(inner)
                if inner.prefix_len() <= network.prefix_len() || !network.contains(&inner) =>
            {
                except.invalid("must be a strict subset of `cidr`", errors);
            }
            Some(_) => {}
        }
    }
}
