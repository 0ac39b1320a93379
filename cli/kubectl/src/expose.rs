//! `expose`: creates a Service for the pods of a workload.

use clap::Args;
use serde_json::{Map, Value, json};

use super::client_config::{CliSession, GlobalArgs, text_at};
use super::error::{Result, message};
use super::flag_help;
use super::flag_values::{number_or_name, pairs};
use super::generator_flags::{GeneratedArgs, services};
use super::manifest;
use super::resource_builder::{DryRun, ResourceNameArgs};
use crate::help::examples;

/// Maximum length of the name of a Service.
const MAX_NAME_CHARS: usize = 63;

/// Create a Service for a Deployment, ReplicaSet, pod or another Service
#[derive(Args, Debug)]
#[command(after_help = examples(&[
    ("Serve port 8080 of a Deployment's pods on port 80", "orlop expose deployment web --port 80 --target-port 8080"),
    ("Open the ports of a pod on all nodes", "orlop expose pod web --type NodePort"),
]))]
pub struct ExposeArgs {
    #[command(flatten)]
    resources: ResourceNameArgs,
    /// Name of the Service (default: that of the resource)
    #[arg(long)]
    name: Option<String>,
    /// Ports of the Service (default: those of the resource)
    #[arg(long, value_delimiter = ',')]
    port: Vec<u16>,
    /// Number or name of the containers' port (default: the port of the Service)
    #[arg(long, value_name = "PORT")]
    target_port: Option<String>,
    /// TCP, UDP or SCTP (default: that of the resource's port, or TCP)
    #[arg(long)]
    protocol: Option<String>,
    /// ClusterIP, NodePort, LoadBalancer or ExternalName
    #[arg(long = "type", value_name = "TYPE")]
    service_type: Option<String>,
    /// Labels of the pods to select (default: the selector of the resource)
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',')]
    selector: Vec<String>,
    /// Labels of the Service (default: those of the resource)
    #[arg(short, long, value_name = "KEY=VALUE", value_delimiter = ',')]
    labels: Vec<String>,
    /// Cluster IP, or None for a headless service
    #[arg(long, value_name = "IP")]
    cluster_ip: Option<String>,
    /// Further address that is routed to a node, and at which the Service is reachable
    #[arg(long, value_name = "IP")]
    external_ip: Option<String>,
    /// Address of the load balancer
    #[arg(long, value_name = "IP")]
    load_balancer_ip: Option<String>,
    /// ClientIP sends all connections of a client to the same pod
    #[arg(long, value_name = "AFFINITY", value_parser = ["None", "ClientIP"])]
    session_affinity: Option<String>,
    #[arg(long, value_name = "NAME", help = flag_help::FIELD_MANAGER, default_value = "kubectl-expose")]
    field_manager: String,
    #[command(flatten)]
    generated: GeneratedArgs,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Runs `expose`.
pub async fn run(arguments: &ExposeArgs) -> Result<()> {
    let ExposeArgs {
        resources,
        generated,
        ..
    } = arguments;
    let printer = generated.print.printer()?;
    let session = CliSession::open(&arguments.connection, &arguments.field_manager).await?;
    // The objects of manifests need not exist yet.
    let objects: Vec<Value> = if resources.files.is_empty() {
        resources
            .find(&session)
            .await?
            .into_iter()
            .map(|found| found.value)
            .collect()
    } else {
        let resolved = manifest::resolve(&session, resources.files.read()?).await?;
        resolved.into_iter().map(|found| found.value).collect()
    };
    for object in objects {
        let mut service = arguments.service(&object)?;
        let namespace = text_at(&object, "/metadata/namespace");
        if generated.dry_run != DryRun::Client || namespace != session.namespace {
            service["metadata"]["namespace"] = json!(namespace);
        }
        let service = generated
            .create(&session, &services(), generated.with_overrides(service)?)
            .await?;
        printer.print_result(service, &format!("exposed{}", generated.dry_run.suffix()))?;
    }
    Ok(())
}

// === impl ExposeArgs ===

impl ExposeArgs {
    /// Returns the Service for a resource.
    fn service(&self, object: &Value) -> Result<Value> {
        let kind = text_at(object, "/kind");
        if ![
            "Pod",
            "Service",
            "ReplicationController",
            "Deployment",
            "ReplicaSet",
        ]
        .contains(&kind)
        {
            let (group, _) = api::registry::split_api_version(text_at(object, "/apiVersion"));
            return message(format!(
                "cannot expose a {}",
                super::discovery::qualified(kind, group)
            ));
        }
        let selector = if self.selector.is_empty() {
            selector_of(object)?
        } else {
            pairs("selector", &self.selector)?
        };
        let mut spec = json!({"selector": selector});
        let ports = self.ports(object);
        if !ports.is_empty() {
            spec["ports"] = Value::Array(ports);
        } else if self.cluster_ip.as_deref() != Some("None") {
            return message("couldn't find port via --port flag or introspection");
        }
        for (field, value) in [
            ("type", &self.service_type),
            ("clusterIP", &self.cluster_ip),
            ("loadBalancerIP", &self.load_balancer_ip),
            ("sessionAffinity", &self.session_affinity),
        ] {
            if let Some(value) = value {
                spec[field] = json!(value);
            }
        }
        if let Some(address) = &self.external_ip {
            spec["externalIPs"] = json!([address]);
        }
        let own_name = || {
            text_at(object, "/metadata/name")
                .chars()
                .take(MAX_NAME_CHARS)
                .collect::<String>()
        };
        let mut metadata = json!({"name": self.name.clone().unwrap_or_else(own_name)});
        if !self.labels.is_empty() {
            metadata["labels"] = pairs("label", &self.labels)?;
        } else if let Some(labels) = object.pointer("/metadata/labels") {
            metadata["labels"] = labels.clone();
        }
        Ok(json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}))
    }

    /// Returns the ports of the Service: one for each number and each of its protocols.
    fn ports(&self, object: &Value) -> Vec<Value> {
        let declared = declared_ports(object);
        let mut numbers: Vec<u64> = self.port.iter().copied().map(u64::from).collect();
        for (number, _) in &declared {
            if self.port.is_empty() && !numbers.contains(number) {
                numbers.push(*number);
            }
        }
        let mut ports = Vec::new();
        for (number, position) in numbers.iter().zip(1_usize..) {
            let own = declared
                .iter()
                .filter(|(declared, _)| declared == number)
                .map(|(_, protocol)| *protocol);
            let mut protocols: Vec<&str> = self
                .protocol
                .as_deref()
                .map_or_else(|| own.collect(), |given| vec![given]);
            protocols.sort_unstable();
            protocols.dedup();
            if protocols.is_empty() {
                protocols.push("TCP");
            }
            for protocol in &protocols {
                let target = self
                    .target_port
                    .as_deref()
                    .map_or_else(|| json!(number), number_or_name);
                let mut port = json!({"port": number, "protocol": protocol, "targetPort": target});
                if protocols.len() > 1 {
                    port["name"] = json!(format!("port-{position}-{}", protocol.to_lowercase()));
                } else if numbers.len() > 1 {
                    port["name"] = json!(format!("port-{position}"));
                }
                ports.push(port);
            }
        }
        ports
    }
}

/// Returns the labels that select the pods of a resource.
fn selector_of(object: &Value) -> Result<Value> {
    let selector = &object["spec"]["selector"];
    let labels = match text_at(object, "/kind") {
        "Pod" => &object["metadata"]["labels"],
        "Service" | "ReplicationController" => selector,
        _ if selector["matchExpressions"][0].is_null() => &selector["matchLabels"],
        _ => {
            return message(
                "a Service cannot have the matchExpressions of this selector; use --selector",
            );
        }
    };
    if labels.as_object().is_none_or(Map::is_empty) {
        return message(
            "couldn't retrieve selectors via --selector flag or introspection: the resource has no labels that select its pods",
        );
    }
    Ok(labels.clone())
}

/// Returns the numbers and protocols of the ports of a Service, or of the containers of a pod or workload.
fn declared_ports(object: &Value) -> Vec<(u64, &str)> {
    let spec = object
        .pointer("/spec/template/spec")
        .unwrap_or(&object["spec"]);
    let containers = spec["containers"].as_array().into_iter().flatten();
    let ports = containers
        .chain([spec])
        .filter_map(|owner| owner["ports"].as_array())
        .flatten();
    ports
        .filter_map(|port| {
            let number = port["containerPort"].as_u64().or(port["port"].as_u64())?;
            Some((number, port["protocol"].as_str().unwrap_or("TCP")))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(flags: &str, ports: Value) -> Result<Value> {
        let deployment = json!({"kind": "Deployment", "metadata": {"name": "dns", "labels": {"a": "b"}}, "spec": {
            "selector": {"matchLabels": {"app": "dns"}}, "template": {"spec": {"containers": [{"ports": ports}]}}}});
        crate::test_arguments::parse::<ExposeArgs>(flags).service(&deployment)
    }

    #[test]
    fn ports_selector_and_labels_come_from_the_resource() {
        let ports = json!([{"containerPort": 53}, {"containerPort": 53, "protocol": "UDP"}, {"containerPort": 80}]);
        let found = service("", ports).unwrap();
        assert_eq!(
            found["metadata"],
            json!({"name": "dns", "labels": {"a": "b"}})
        );
        let expected = json!({"selector": {"app": "dns"}, "ports": [
            {"name": "port-1-tcp", "port": 53, "protocol": "TCP", "targetPort": 53},
            {"name": "port-1-udp", "port": 53, "protocol": "UDP", "targetPort": 53},
            {"name": "port-2", "port": 80, "protocol": "TCP", "targetPort": 80}]});
        assert_eq!(found["spec"], expected);
        service("", json!([])).expect_err("no port");
        assert_eq!(
            service("--cluster-ip=None", json!([])).unwrap()["spec"]["clusterIP"],
            "None"
        );
    }

    #[test]
    fn flags_take_precedence() {
        let flags = "--name=n --labels=l=1 --selector=s=1 --port=1 --target-port=dns --protocol=UDP --type=LoadBalancer \
            --external-ip=192.0.2.1 --load-balancer-ip=192.0.2.2 --session-affinity=ClientIP";
        let found = service(flags, json!([{"containerPort": 53}])).unwrap();
        assert_eq!(
            found["metadata"],
            json!({"name": "n", "labels": {"l": "1"}})
        );
        let expected = json!({"selector": {"s": "1"}, "ports": [{"port": 1, "protocol": "UDP", "targetPort": "dns"}],
            "type": "LoadBalancer", "externalIPs": ["192.0.2.1"], "loadBalancerIP": "192.0.2.2", "sessionAffinity": "ClientIP"});
        assert_eq!(found["spec"], expected);
    }
}
