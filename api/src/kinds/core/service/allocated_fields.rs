//! Updates of Services keep allocated cluster IPs and node ports that the request does not contain.

use crate::kinds::prelude::*;

fn needs_cluster_ip(spec: &JsonObject) -> bool {
    text_in(spec, "type") != "ExternalName"
}

fn needs_node_port(spec: &JsonObject) -> bool {
    match text_in(spec, "type") {
        "NodePort" => true,
        "LoadBalancer" => spec.get("allocateLoadBalancerNodePorts") != Some(&Value::Bool(false)),
        _ => false,
    }
}

/// Returns whether external load balancers ask the nodes if they have endpoints of the Service.
pub fn needs_health_check_port(spec: &JsonObject) -> bool {
    text_in(spec, "type") == "LoadBalancer" && text_in(spec, "externalTrafficPolicy") == "Local"
}

/// Copies allocated IPs and ports that the updated Service still needs and does not specify.
pub fn restore_allocated(map: &mut JsonObject, before: &JsonObject) {
    let Some(old) = before.get("spec").and_then(Value::as_object) else {
        return;
    };
    let Some(Value::Object(new)) = map.get_mut("spec") else {
        return;
    };
    if needs_cluster_ip(new) && needs_cluster_ip(old) {
        if text_in(new, "clusterIP").is_empty() {
            copy(new, old, "clusterIP");
        }
        let has_ips = new
            .get("clusterIPs")
            .is_some_and(|ips| !items(ips).is_empty());
        if text_in(new, "clusterIP") == text_in(old, "clusterIP") {
            if !has_ips {
                copy(new, old, "clusterIPs");
            }
        } else if new.get("clusterIPs") == old.get("clusterIPs") {
            // The client knows only the singular field.
            new.remove("clusterIPs");
        }
        for name in ["ipFamilies", "ipFamilyPolicy"] {
            if !new.contains_key(name) {
                copy(new, old, name);
            }
        }
    }
    if needs_node_port(new) && needs_node_port(old) {
        restore_node_ports(new, old);
    }
    if needs_health_check_port(old) {
        let port = "healthCheckNodePort";
        if !needs_health_check_port(new) && new.get(port) == old.get(port) {
            new.remove(port);
        } else if needs_health_check_port(new) && new.get(port).is_none_or(|port| *port == 0) {
            copy(new, old, port);
        }
    }
    remove_unused(new, old);
}

fn copy(new: &mut JsonObject, old: &JsonObject, name: &str) {
    if let Some(value) = old.get(name) {
        new.insert(name.to_owned(), value.clone());
    }
}

fn node_port(port: &Value) -> i64 {
    port.get("nodePort")
        .and_then(Value::as_i64)
        .unwrap_or_default()
}

fn restore_node_ports(new: &mut JsonObject, old: &JsonObject) {
    let Some(Value::Array(old_ports)) = old.get("ports") else {
        return;
    };
    let Some(Value::Array(ports)) = new.get_mut("ports") else {
        return;
    };
    let mut used: Vec<i64> = ports
        .iter()
        .map(node_port)
        .filter(|port| *port != 0)
        .collect();
    for port in ports.iter_mut().filter(|port| node_port(port) == 0) {
        crate::work::charge(old_ports.len() * 16);
        let same = |other: &&Value| {
            other.get("protocol") == port.get("protocol") && other.get("port") == port.get("port")
        };
        let Some(allocated) = old_ports.iter().find(same).map(node_port) else {
            continue;
        };
        if allocated != 0 && !used.contains(&allocated) {
            used.push(allocated);
            if let Value::Object(port) = port {
                port.insert("nodePort".to_owned(), allocated.into());
            }
        }
    }
}

/// Removes allocated values that a Service with a changed type cannot have, unless the request changed them.
fn remove_unused(new: &mut JsonObject, old: &JsonObject) {
    if text_in(new, "type") == text_in(old, "type") {
        return;
    }
    if needs_cluster_ip(old)
        && !needs_cluster_ip(new)
        && new.get("clusterIP") == old.get("clusterIP")
    {
        for name in ["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy"] {
            new.remove(name);
        }
    }
    if text_in(old, "type") == "LoadBalancer" {
        for name in ["allocateLoadBalancerNodePorts", "loadBalancerClass"] {
            if new.get(name) == old.get(name) {
                new.remove(name);
            }
        }
    }
    if needs_node_port(old) && !needs_node_port(new) {
        let old_node_ports: Vec<i64> = old
            .get("ports")
            .into_iter()
            .flat_map(items)
            .map(node_port)
            .collect();
        each(new, "ports", |port| {
            if old_node_ports.contains(&port.get("nodePort").map_or(0, crate::json::fields::number))
            {
                port.remove("nodePort");
            }
        });
        if text_in(new, "type") == "ClusterIP" {
            new.remove("externalTrafficPolicy");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::KIND;
    use super::*;
    use crate::kinds::testing::*;

    #[test]
    fn update_keeps_allocated_ips_and_ports() {
        let old = json!({"metadata": {}, "spec": {"type": "NodePort", "clusterIP": "10.96.0.7", "clusterIPs": ["10.96.0.7"],
            "ports": [{"port": 80, "protocol": "TCP", "nodePort": 30080}]}});
        let new = json!({"metadata": {}, "spec": {"type": "NodePort", "ports": [{"port": 80, "protocol": "TCP"}]}});
        assert_eq!(updated(&KIND, &old, new)["spec"], old["spec"]);
        let mut cluster_ip = old.clone();
        cluster_ip["spec"]["type"] = json!("ClusterIP");
        assert!(
            updated(&KIND, &old, cluster_ip)["spec"]["ports"][0]
                .get("nodePort")
                .is_none()
        );
    }
}
