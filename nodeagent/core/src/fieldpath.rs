//! Resolves `fieldRef` and `resourceFieldRef` of the downward API.

use std::net::IpAddr;

use api::quantity::Quantity;
use k8s_openapi::api::core::v1::{Container, Pod, ResourceFieldSelector, ResourceRequirements};

use crate::{pod, qos};

/// Data that field references can read.
#[derive(Clone, Copy, Debug)]
pub struct FieldContext<'a> {
    /// The pod.
    pub pod: &'a Pod,
    /// IP addresses of the pod.
    pub pod_ips: &'a [IpAddr],
    /// IP addresses of the node.
    pub host_ips: &'a [IpAddr],
    /// Name of the node.
    pub node_name: &'a str,
    /// Allocatable CPU of the node in millicores; the default for a missing limit.
    pub node_cpu_milli: i64,
    /// Allocatable memory of the node in bytes; the default for a missing limit.
    pub node_memory: i64,
    /// Allocatable ephemeral storage of the node in bytes; the default for a missing limit.
    pub node_disk: i64,
}

/// Invalid field reference.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FieldPathError {
    /// Unknown field.
    #[error("unsupported fieldPath: {0}")]
    Path(String),
    /// Unknown container.
    #[error("container {0} not found")]
    Container(String),
    /// Unknown resource.
    #[error("unsupported container resource : {0}")]
    Resource(String),
}

/// Returns the value of a field.
///
/// # Errors
/// If the field does not exist.
pub fn field_value(context: &FieldContext<'_>, path: &str) -> Result<String, FieldPathError> {
    let meta = &context.pod.metadata;
    let spec = pod::spec(context.pod);
    let string = |value: &Option<String>| value.clone().unwrap_or_default();
    let joined = |ips: &[IpAddr]| {
        ips.iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(",")
    };
    let first = |ips: &[IpAddr]| ips.first().map(ToString::to_string).unwrap_or_default();
    let pod_ips = if pod::host_network(context.pod) {
        context.host_ips
    } else {
        context.pod_ips
    };

    if let Some((map, key)) = split_subscript(path) {
        let values = match map {
            "metadata.labels" => &meta.labels,
            "metadata.annotations" => &meta.annotations,
            _ => return Err(FieldPathError::Path(path.to_owned())),
        };
        return Ok(values
            .as_ref()
            .and_then(|values| values.get(key))
            .cloned()
            .unwrap_or_default());
    }

    let value = match path {
        "metadata.name" => string(&meta.name),
        "metadata.namespace" => string(&meta.namespace),
        "metadata.uid" => string(&meta.uid),
        "metadata.labels" => format_map(meta.labels.iter().flatten()),
        "metadata.annotations" => format_map(meta.annotations.iter().flatten()),
        "spec.nodeName" => context.node_name.to_owned(),
        "spec.serviceAccountName" => string(&spec.service_account_name),
        "status.hostIP" => first(context.host_ips),
        "status.hostIPs" => joined(context.host_ips),
        "status.podIP" => first(pod_ips),
        "status.podIPs" => joined(pod_ips),
        _ => return Err(FieldPathError::Path(path.to_owned())),
    };
    Ok(value)
}

/// Splits a path such as `metadata.labels['app']` into the map and the key.
fn split_subscript(path: &str) -> Option<(&str, &str)> {
    let (map, rest) = path.split_once("['")?;
    Some((map, rest.strip_suffix("']")?))
}

/// Formats a map with one line `key="value"` for each entry.
fn format_map<'a>(entries: impl Iterator<Item = (&'a String, &'a String)>) -> String {
    let lines: Vec<_> = entries
        .map(|(key, value)| format!("{key}={}", quoted(value)))
        .collect();
    lines.join("\n")
}

/// Quotes a string like Go's `%q`.
fn quoted(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 2);
    out.push('"');
    for c in text.chars() {
        match c {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\t' => out.push_str("\\t"),
            '\r' => out.push_str("\\r"),
            c if u32::from(c) < 0x20 => out.push_str(&format!("\\x{:02x}", u32::from(c))),
            c => out.push(c),
        }
    }
    out.push('"');
    out
}

/// Returns a request or limit, divided by the divisor and rounded up. `default_container` is used
/// if the selector names no container. A missing limit defaults to the pod's limit, and then to
/// what the node can allocate.
///
/// # Errors
/// If the container or resource does not exist.
pub fn resource_field_value(
    context: &FieldContext<'_>,
    default_container: Option<&Container>,
    selector: &ResourceFieldSelector,
) -> Result<String, FieldPathError> {
    let container_name = selector
        .container_name
        .as_deref()
        .filter(|name| !name.is_empty());
    let container = match container_name {
        Some(name) => pod::container(context.pod, name),
        None => default_container,
    }
    .ok_or_else(|| FieldPathError::Container(container_name.unwrap_or_default().to_owned()))?;

    let unknown = || FieldPathError::Resource(selector.resource.clone());
    let (list, name) = selector.resource.split_once('.').ok_or_else(unknown)?;
    let resources = container.resources.as_ref();
    let quantity = match list {
        "limits" => {
            let pod_resources = pod::spec(context.pod).resources.as_ref();
            nonzero_limit(resources, name).or_else(|| nonzero_limit(pod_resources, name))
        }
        "requests" => {
            resources.and_then(|resources| qos::resource_quantity(&resources.requests, name))
        }
        _ => return Err(unknown()),
    };
    let default = match (list, name) {
        ("limits", "cpu") => context.node_cpu_milli,
        ("limits", "memory") => context.node_memory,
        ("limits", "ephemeral-storage") => context.node_disk,
        _ => 0,
    };
    let amount = quantity.map_or(default, |quantity| qos::in_units(name, quantity));

    let divisor: Option<Quantity> = selector
        .divisor
        .as_ref()
        .and_then(|text| text.0.parse().ok());
    let divisor = match divisor {
        Some(divisor) if !divisor.is_zero() => qos::in_units(name, divisor).max(1),
        // The default divisor is one core, and CPU is counted in millicores.
        _ if name == "cpu" => 1000,
        _ => 1,
    };
    let rounded_up = amount / divisor + i64::from(amount % divisor > 0);
    Ok(rounded_up.to_string())
}

fn nonzero_limit(resources: Option<&ResourceRequirements>, name: &str) -> Option<Quantity> {
    qos::resource_quantity(&resources?.limits, name).filter(|limit| !limit.is_zero())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_limit_defaults_to_that_of_the_pod() {
        let spec = serde_json::json!({"containers": [], "resources": {"limits": {"memory": "1k"}}});
        let pod: Pod = serde_json::from_value(serde_json::json!({"spec": spec})).expect("a pod");
        let context = FieldContext {
            pod: &pod,
            pod_ips: &[],
            host_ips: &[],
            node_name: "",
            node_cpu_milli: 4000,
            node_memory: 1 << 30,
            node_disk: 0,
        };
        for (resource, expected) in [("limits.memory", "1000"), ("limits.cpu", "4")] {
            let selector = ResourceFieldSelector {
                resource: resource.into(),
                ..Default::default()
            };
            let value = resource_field_value(&context, Some(&Container::default()), &selector);
            assert_eq!(value.as_deref(), Ok(expected));
        }
    }

    #[test]
    fn field_and_resource_values() {
        let pod: Pod = serde_json::from_value(serde_json::json!({
            "metadata": {"name": "p", "namespace": "n", "labels": {"a": "b\"c", "x": "y"}},
            "spec": {"containers": [{"name": "c", "resources": {"limits": {"cpu": "1500m"}, "requests": {"memory": "10Mi"}}}]},
        }))
        .expect("a pod");
        let ips = ["10.0.0.1".parse().expect("an address")];
        let context = FieldContext {
            pod: &pod,
            pod_ips: &ips,
            host_ips: &[],
            node_name: "node-1",
            node_cpu_milli: 2000,
            node_memory: 1 << 30,
            node_disk: 1 << 20,
        };
        let check = |path: &str, expected: &str| {
            assert_eq!(
                field_value(&context, path).as_deref(),
                Ok(expected),
                "{path}"
            )
        };
        check("metadata.name", "p");
        check("metadata.labels", "a=\"b\\\"c\"\nx=\"y\"");
        check("metadata.labels['x']", "y");
        check("status.podIPs", "10.0.0.1");
        assert!(field_value(&context, "spec.foo").is_err());
        let own = Some(&pod::spec(&pod).containers[0]);
        let check = |resource: &str, divisor: &str, expected: &str| {
            let selector = ResourceFieldSelector {
                container_name: None,
                divisor: Some(k8s_openapi::apimachinery::pkg::api::resource::Quantity(
                    divisor.into(),
                )),
                resource: resource.into(),
            };
            assert_eq!(
                super::resource_field_value(&context, own, &selector).as_deref(),
                Ok(expected),
                "{resource}"
            );
        };
        check("limits.cpu", "0", "2");
        check("limits.cpu", "1m", "1500");
        check("requests.memory", "1Mi", "10");
        check("limits.memory", "1Mi", "1024");
        check("limits.ephemeral-storage", "1Ki", "1024");
    }
}
