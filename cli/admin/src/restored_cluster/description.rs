//! What `orlop backup restore-cluster` must know about a backup. A host reads it, because the user's computer may not reach
//! the repository.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use api::json::fields::{items, text};
use api::time::human_duration;
use api_typed::object::Object as _;
use api_typed::pod::is_active;
use jiff::Timestamp;
use k8s_openapi::Resource as _;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::Pod;
use kubectl::report;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Output of `orlop backup inspect --describe`.
#[derive(Default, Serialize, Deserialize)]
pub struct Description {
    /// ID of the backup.
    pub id: String,
    /// Its time.
    pub time: Timestamp,
    /// CA of its cluster (PEM).
    pub ca: String,
    /// Addresses of the servers, by their names.
    pub servers: BTreeMap<String, String>,
    /// Names of the Nodes.
    pub nodes: BTreeSet<String>,
    /// Hostnames of the Ingresses and routes.
    pub hostnames: BTreeSet<String>,
    /// Pods that no controller would create again, ready to be created.
    pub pods: Vec<Pod>,
    /// Names of the hosts to which a `nodeSelector` ties a pod.
    pub required_hosts: BTreeSet<String>,
    /// What does not come back as it was.
    pub warnings: BTreeSet<String>,
}

impl Description {
    /// Tells the user what is lost.
    pub fn report(&self) {
        report!(
            "backup {} is of {:.0}, {} ago; all changes since then are lost",
            self.id,
            self.time,
            human_duration(Timestamp::now().duration_since(self.time))
        );
        for warning in &self.warnings {
            report!("warning: {warning}");
        }
    }

    /// Adds an object whose key in the store has this prefix.
    pub fn add(&mut self, prefix: &str, object: &Value) -> Result<()> {
        let name = text(&object["metadata"]["name"]);
        let spec = &object["spec"];
        match prefix {
            "/core/nodes/" => self.nodes.extend([name.to_owned()]),
            "/core/pods/" => self.add_pod(object)?,
            "/core/persistentvolumes/"
                if spec["hostPath"].is_object() || spec["local"].is_object() =>
            {
                self.warnings.insert(format!(
                    "the volume {name} is a path of a host, whose files are in no backup"
                ));
            }
            _ => {
                let hosts = items(&spec["rules"])
                    .iter()
                    .map(|rule| &rule["host"])
                    .chain(items(&spec["hostnames"]));
                self.hostnames
                    .extend(hosts.filter_map(Value::as_str).map(str::to_owned));
            }
        }
        Ok(())
    }

    fn add_pod(&mut self, object: &Value) -> Result<()> {
        let pod = Pod::deserialize(object)?;
        if !is_active(&pod) {
            return Ok(());
        }

        let key = pod.key();
        let mut spec = object["spec"].clone();
        if let Some(node) = spec["nodeSelector"]["kubernetes.io/hostname"].as_str() {
            self.required_hosts.insert(node.to_owned());
            self.warnings.insert(format!(
                "pod {key} runs only on a host named {node}, unless you change its workload"
            ));
        }
        // A DaemonSet expects the paths that each host has.
        let is_daemon = pod
            .controller()
            .is_some_and(|owner| owner.kind == DaemonSet::KIND);
        for volume in items(&spec["volumes"]) {
            if !is_daemon && let Some(path) = volume["hostPath"]["path"].as_str() {
                self.warnings.insert(format!(
                    "pod {key} uses {path} of its host, whose files are in no backup"
                ));
            }
        }

        if pod.controller().is_none() {
            spec["nodeName"].take();
            spec["ephemeralContainers"].take();
            let mut copy = Pod::deserialize(&json!({"spec": spec}))?;
            copy.metadata = pod.metadata.clone();
            copy.metadata.uid = None;
            copy.metadata.resource_version = None;
            self.pods.push(copy);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn description_has_hostnames_ties_to_hosts_and_pods_without_a_controller() {
        let mut description = Description::default();
        let spec = json!({
            "nodeName": "a",
            "nodeSelector": {"kubernetes.io/hostname": "a"},
            "containers": [{"name": "db"}],
            "volumes": [{"name": "data", "hostPath": {"path": "/srv/db"}}],
        });
        let pod =
            json!({"metadata": {"namespace": "shop", "name": "db", "uid": "1"}, "spec": spec});
        description.add("/core/pods/", &pod).unwrap();
        description
            .add("", &json!({"spec": {"rules": [{"host": "a.example"}, {}], "hostnames": ["b.example"]}}))
            .unwrap();

        assert_eq!(
            Vec::from_iter(description.hostnames),
            ["a.example", "b.example"]
        );
        assert_eq!(Vec::from_iter(description.required_hosts), ["a"]);
        let warnings = Vec::from_iter(description.warnings).join("\n");
        assert!(
            warnings.contains("host named a") && warnings.contains("/srv/db"),
            "{warnings}"
        );
        let copy = &description.pods[0];
        assert_eq!(
            (copy.name(), copy.uid(), api_typed::pod::node_name(copy)),
            ("db", "", None)
        );
    }
}
