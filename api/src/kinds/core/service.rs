//! Service: stable address for a set of pods.

use std::collections::BTreeSet;

use crate::kinds::prelude::*;

mod allocated_fields;
mod ip_families;
mod load_balancer;

pub use ip_families::ip_family_errors;

pub const KIND: Kind = Kind {
    names: Names {
        short: &["svc"],
        categories: &["all"],
        ..Names::new("", "Service", "services")
    },
    subresources: &[
        Subresource::operation(
            "proxy",
            ("", "ServiceProxyOptions"),
            PROXY_VERBS,
            Action::ServiceProxy,
        ),
        STATUS,
    ],
    set_defaults,
    prepare_for_create: |service, _| {
        drop(service.insert("status".to_owned(), json!({"loadBalancer": {}})))
    },
    prepare_for_update: allocated_fields::restore_allocated,
    check_name: names::dns1123_label,
    validate,
    validate_update,
    generation: Generation::Absent,
    create_on_update: true,
    returns_deleted: true,
    columns,
    quota: QuotaUsage::Measured(QUOTA_USAGE),
    selectable_fields: &[
        SelectableField::new("spec.clusterIP"),
        SelectableField::new("spec.type"),
    ],
    access: Access::EDIT,
    allocation: Some(Allocation::ServiceAddresses),
    ..Kind::NAMESPACED
};

const TYPES: [&str; 4] = ["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"];

const MAX_AFFINITY_SECONDS: i64 = 86_400;

fn set_defaults(map: &mut JsonObject) {
    let Some(spec) = child(map, "spec") else {
        return;
    };
    set_default(spec, "type", "ClusterIP");
    set_default(spec, "sessionAffinity", "None");
    if text_in(spec, "sessionAffinity") == "ClientIP"
        && let Some(client_ip) =
            child(spec, "sessionAffinityConfig").and_then(|config| child(config, "clientIP"))
    {
        set_default(client_ip, "timeoutSeconds", 10_800);
    } else if text_in(spec, "sessionAffinity") == "None" {
        spec.remove("sessionAffinityConfig");
    }
    each(spec, "ports", |port| {
        set_default(port, "protocol", "TCP");
        let unset = port
            .get("targetPort")
            .is_none_or(|target| *target == 0 || *target == "");
        if unset && let Some(number) = port.get("port").cloned() {
            port.insert("targetPort".to_owned(), number);
        }
    });
    let kind = text_in(spec, "type").to_owned();
    if matches!(kind.as_str(), "NodePort" | "LoadBalancer") {
        set_default(spec, "externalTrafficPolicy", "Cluster");
    }
    if matches!(kind.as_str(), "NodePort" | "LoadBalancer" | "ClusterIP") {
        set_default(spec, "internalTrafficPolicy", "Cluster");
    }
    if kind == "LoadBalancer" {
        set_default(spec, "allocateLoadBalancerNodePorts", true);
    }
}

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    let spec = &object["spec"];
    let cluster_ip = items(&spec["clusterIPs"])
        .first()
        .map_or(text(&spec["clusterIP"]), text);
    vec![
        Column::name(object),
        Column::text("Type", text(&spec["type"]).into()),
        Column::text("Cluster-IP", cell::or_none(cluster_ip)),
        Column::text("External-IP", external_ip(object).into()),
        Column::text("Port(s)", service_ports(&spec["ports"]).into()),
        Column::age(object, now),
        Column::wide("Selector", cell::pairs(&spec["selector"])),
    ]
}

fn external_ip(object: &Value) -> String {
    let spec = &object["spec"];
    let external_ips = cell::joined(items(&spec["externalIPs"]).iter().map(text));
    let or = |text: String, other: &str| {
        if text.is_empty() {
            other.to_owned()
        } else {
            text
        }
    };
    match text(&spec["type"]) {
        "ExternalName" => text(&spec["externalName"]).to_owned(),
        "LoadBalancer" => {
            let ingress = items(&object["status"]["loadBalancer"]["ingress"]).iter();
            let load_balancer_ips = cell::joined(
                ingress.map(|ingress| ingress["ip"].as_str().unwrap_or(text(&ingress["hostname"]))),
            );
            match (load_balancer_ips.is_empty(), external_ips.is_empty()) {
                (false, false) => format!("{load_balancer_ips},{external_ips}"),
                (false, true) => load_balancer_ips,
                _ => or(external_ips, "<pending>"),
            }
        }
        _ => or(external_ips, "<none>"),
    }
}

fn service_ports(ports: &Value) -> String {
    let shown = items(ports).iter().map(|port| {
        let protocol = port["protocol"].as_str().unwrap_or("TCP");
        match port["nodePort"].as_i64().unwrap_or(0) {
            0 => format!("{}/{protocol}", port["port"]),
            node_port => format!("{}:{node_port}/{protocol}", port["port"]),
        }
    });
    let shown = shown.collect::<Vec<_>>().join(",");
    if shown.is_empty() {
        "<none>".to_owned()
    } else {
        shown
    }
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let spec = Field::spec(object);
    spec.get("type").require_one_of(&TYPES, errors);
    spec.get("sessionAffinity")
        .require_one_of(&["ClientIP", "None"], errors);
    check_affinity(spec, errors);
    labels::check(&spec.value["selector"], &spec.field("selector"), errors);
    let kind = spec.text_of("type");
    let external = kind == "ExternalName";
    let headless = spec.text_of("clusterIP") == "None";
    if external {
        let name = Value::from(spec.text_of("externalName").trim_end_matches('.'));
        Field::new(&name, &spec.field("externalName"))
            .check_required(names::dns1123_subdomain, errors);
        if is_set(&spec.value["clusterIP"]) {
            errors.forbidden(
                &spec.field("clusterIPs"),
                "may not be set when `type` is 'ExternalName'",
            );
        }
    } else if !headless {
        spec.get("ports").require(errors);
    }
    if headless && matches!(kind, "NodePort" | "LoadBalancer") {
        let detail = format!("may not be set to 'None' for {kind} services");
        errors.invalid(&spec.field("clusterIPs").index(0), "None", detail);
    }
    if !external {
        ip_families::validate(spec, errors);
    }
    spec.get("externalIPs")
        .items()
        .for_each(|ip| endpoints::check_address(ip, errors));
    check_ports(spec.get("ports"), kind, errors);
    load_balancer::validate(spec.value, &spec, errors);
    let distributions = ["PreferClose", "PreferSameNode", "PreferSameZone"];
    spec.get("trafficDistribution")
        .empty_or_one_of(&distributions, errors);
    for field in ["externalTrafficPolicy", "internalTrafficPolicy"] {
        spec.get(field)
            .empty_or_one_of(&["Cluster", "Local"], errors);
    }
}

fn check_affinity(spec: Field<'_, '_>, errors: &mut ErrorList) {
    let Some(config) = spec.find("sessionAffinityConfig") else {
        return;
    };
    if spec.text_of("sessionAffinity") == "None" {
        errors.forbidden(&config, "must not be set when session affinity is None");
    } else {
        let detail = format!("must be greater than 0 and less than {MAX_AFFINITY_SECONDS}");
        config.get("clientIP").get("timeoutSeconds").in_range(
            1..=MAX_AFFINITY_SECONDS,
            &detail,
            errors,
        );
    }
}

fn check_ports(ports: Field<'_, '_>, kind: &str, errors: &mut ErrorList) {
    let mut names = BTreeSet::new();
    let mut numbers = BTreeSet::new();
    let mut node_ports = BTreeSet::new();
    for port in ports.items() {
        let name = port.get("name");
        if is_set(name.value) {
            name.check(names::dns1123_label, errors);
            name.unique(&mut names, errors);
        } else if items(ports.value).len() > 1 {
            errors.required(&name, "");
        }
        let number = port.get("port");
        errors.port(&number, number.value);
        port.get("protocol")
            .require_one_of(&["SCTP", "TCP", "UDP"], errors);
        if is_set(&port.value["targetPort"]) {
            errors.port_or_name(&port.field("targetPort"), &port.value["targetPort"]);
        }
        let protocol = port.text_of("protocol");
        if !numbers.insert((protocol, number.value.as_i64())) {
            errors.duplicate(&port, json!({"port": number.value, "protocol": protocol}));
        }
        let node_port = port.value["nodePort"].as_i64().unwrap_or(0);
        if node_port != 0 {
            if matches!(kind, "ClusterIP" | "ExternalName") {
                errors.forbidden(
                    &port.field("nodePort"),
                    format!("may not be used when `type` is '{kind}'"),
                );
            }
            if !node_ports.insert((protocol, node_port)) {
                errors.duplicate(&port.field("nodePort"), node_port);
            }
        }
    }
}

fn validate_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    let old_ip = text(&old["spec"]["clusterIP"]);
    let new_ip = text(&new["spec"]["clusterIP"]);
    let has_cluster_ip = text(&new["spec"]["type"]) != "ExternalName"
        && text(&old["spec"]["type"]) != "ExternalName";
    if has_cluster_ip && is_set(&old["spec"]["clusterIP"]) && old_ip != new_ip {
        let ips = FieldPath::root("spec.clusterIPs");
        errors.invalid(&ips.index(0), new_ip, "may not change once set");
    }
    load_balancer::validate_update(&new["spec"], &old["spec"], errors);
}

const QUOTA_USAGE: MeasuredUsage = MeasuredUsage {
    counts_as: |name| {
        matches!(
            name,
            "services" | "services.loadbalancers" | "services.nodeports"
        )
    },
    add: add_usage,
    is_in_scope: |_, _| false,
};

/// Adds the service, its node ports and its load balancer. Counts the requested node ports: they may not be allocated yet.
fn add_usage(service: &Value, _: Timestamp, usage: &mut ResourceList) {
    let spec = &service["spec"];
    let ports = spec["ports"]
        .as_array()
        .map(Vec::as_slice)
        .unwrap_or_default();
    let explicit_node_ports = || {
        ports
            .iter()
            .filter(|port| port["nodePort"].as_u64().unwrap_or(0) != 0)
            .count()
    };
    let kind = spec["type"].as_str().unwrap_or_default();
    let node_ports = match kind {
        "NodePort" => ports.len(),
        "LoadBalancer" if spec["allocateLoadBalancerNodePorts"] == false => explicit_node_ports(),
        "LoadBalancer" => ports.len(),
        _ => 0,
    };
    usage.insert("services".to_owned(), quantity_of(1));
    usage.insert("services.nodeports".to_owned(), quantity_of(node_ports));
    usage.insert(
        "services.loadbalancers".to_owned(),
        quantity_of(usize::from(kind == "LoadBalancer")),
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::testing::*;

    #[test]
    fn defaults_depend_on_the_type() {
        check_defaults(
            &KIND,
            json!({"spec": {"type": "NodePort", "ports": [{"port": 80}]}}),
            json!({"spec": {"type": "NodePort", "sessionAffinity": "None", "externalTrafficPolicy": "Cluster",
                "internalTrafficPolicy": "Cluster", "ports": [{"port": 80, "targetPort": 80, "protocol": "TCP"}]}}),
        );
    }

    #[test]
    fn checks_ports_and_addresses() {
        check_errors(
            &KIND,
            json!({"spec": {"selector": {"a": "b"}}}),
            &["spec.ports: Required value"],
        );
        check_errors(
            &KIND,
            json!({"spec": {"ports": [{"port": 80}, {"port": 80}]}}),
            &[
                "spec.ports[0].name: Required value",
                "spec.ports[1].name: Required value",
                "spec.ports[1]: Duplicate value: {\"port\":80,\"protocol\":\"TCP\"}",
            ],
        );
        check_errors(
            &KIND,
            json!({"spec": {"ports": [{"port": 80}],
                "externalIPs": ["192.0.2.7", "0.0.0.0", "127.0.0.1", "169.254.1.1", "fe80::1", "224.0.0.1"]}}),
            &[
                "spec.externalIPs[1]: Invalid value: \"0.0.0.0\": may not be unspecified (0.0.0.0 or ::)",
                "spec.externalIPs[2]: Invalid value: \"127.0.0.1\": may not be in the loopback range (127.0.0.0/8, ::1/128)",
                "spec.externalIPs[3]: Invalid value: \"169.254.1.1\": may not be in the link-local range (169.254.0.0/16, fe80::/10)",
                "spec.externalIPs[4]: Invalid value: \"fe80::1\": may not be in the link-local range (169.254.0.0/16, fe80::/10)",
                "spec.externalIPs[5]: Invalid value: \"224.0.0.1\": may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)",
            ],
        );
    }

    #[test]
    fn cluster_ip_is_immutable() {
        check_update_errors(
            &KIND,
            json!({"spec": {"clusterIP": "10.96.0.7", "ports": [{"port": 80}]}}),
            json!({"spec": {"clusterIP": "10.96.0.8", "ports": [{"port": 80}]}}),
            &["spec.clusterIPs[0]: Invalid value: \"10.96.0.8\": may not change once set"],
        );
    }

    #[test]
    fn prints_ports() {
        check_row(
            &KIND,
            json!({"spec": {"type": "NodePort", "clusterIP": "10.96.0.7", "selector": {"app": "web"},
                "ports": [{"port": 80, "nodePort": 30080, "protocol": "TCP"}, {"port": 53, "protocol": "UDP"}]}}),
            "it | NodePort | 10.96.0.7 | <none> | 80:30080/TCP,53/UDP | 60m | app=web",
        );
    }
}
