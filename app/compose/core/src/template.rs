//! A pod template while it is being made.

use std::collections::{BTreeMap, BTreeSet};

use api_typed::annotations::{CONTAINER_OPTIONS, OWN_NAMES};
use api_typed::app::{PodOwner, RESTARTED_AT, RUN, SERVICE_LABEL, pod_template};
use api_typed::awaited_ports::AWAITED_PORTS;
use api_typed::container_options::PodOptions;
use serde_json::{Value, json};

use crate::context::{Context, Key, prune};

/// Field of `nodeAffinity`, `podAffinity` and `podAntiAffinity`.
pub(crate) const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
/// Field of `podAffinity`.
pub(crate) const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

#[derive(Default)]
pub(crate) struct Template {
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
    /// Fields of `spec`, other than the fields below.
    pub spec: Value,
    pub init_containers: Vec<Value>,
    pub containers: Vec<Value>,
    /// Sources of the volumes, by name.
    pub volumes: BTreeMap<String, Value>,
    pub options: PodOptions,
    /// Claims of the named volumes and directories that its containers mount.
    pub claims: BTreeSet<String>,
    /// Paths of the anonymous volumes that may have data, by the names of their `emptyDir`.
    pub anonymous: BTreeMap<String, String>,
    /// Entry of `volumeClaimTemplates`. With it, the workload is a StatefulSet.
    pub claim_template: Option<Value>,
    /// Paths of the node that its containers mount, and that differ between nodes.
    pub host_paths: BTreeSet<String>,
    /// Whether an old and a new pod must not run at the same time: they would write the same files,
    /// or need the same port or device.
    pub is_exclusive: bool,
}

/// Returns a pod template without its hints: the last restart or run, and the settings that depend
/// on other services and matter only at the start. A changed hint alone is no reason to replace
/// pods.
pub(crate) fn without_hints(template: &Value) -> Value {
    let mut template = template.clone();
    for annotation in [AWAITED_PORTS, OWN_NAMES, RESTARTED_AT, RUN] {
        template["metadata"]["annotations"][annotation] = Value::Null;
    }
    template["spec"]["affinity"]["podAffinity"][PREFERRED] = Value::Null;
    prune(&mut template);
    template
}

// === impl Template ===

impl Template {
    /// Returns the entry that the App has for the same service.
    pub fn previous<'c, 'a>(&self, cx: &'c Context<'a>) -> Option<&'c PodOwner<'a>> {
        let service = self.labels.get(SERVICE_LABEL)?.as_str();
        let mut owners = cx.previous.pod_owners().iter();
        owners.find(|owner| owner.pod_label(SERVICE_LABEL) == Some(service))
    }

    /// Returns the stored pod template of [`Self::previous`], or null. Only the exact JSON tells
    /// whether the pods would be replaced.
    pub fn previous_json<'a>(&self, cx: &Context<'a>) -> &'a Value {
        let entry = self.previous(cx).map(|owner| owner.entry);
        entry.and_then(pod_template).unwrap_or(&Value::Null)
    }

    /// Sets a field of `spec` for one of the pod's services. Refuses a value that contradicts
    /// another service.
    pub fn set(&mut self, cx: &mut Context<'_>, key: &Key<'_>, path: &[&str], value: Value) {
        let field = path
            .iter()
            .fold(&mut self.spec, |parent, name| &mut parent[*name]);
        if !field.is_null() && *field != value {
            cx.refuse(
                key,
                "contradicts another setting of the same pod; remove one of them",
            );
        }
        *field = value;
    }

    /// Adds an item to a list in `spec`.
    pub fn push(&mut self, path: &[&str], item: Value) {
        match path
            .iter()
            .fold(&mut self.spec, |parent, name| &mut parent[*name])
        {
            Value::Array(items) if items.contains(&item) => {}
            Value::Array(items) => items.push(item),
            field => *field = json!([item]),
        }
    }

    pub fn to_json(&self) -> Value {
        let mut annotations = self.annotations.clone();
        if let Some(options) = self.options.to_annotation() {
            annotations.insert(CONTAINER_OPTIONS.to_owned(), options);
        }

        let volumes = self.volumes.iter().map(|(name, source)| {
            let mut volume = source.clone();
            volume["name"] = json!(name);
            volume
        });
        let mut spec = self.spec.clone();
        spec["initContainers"] = json!(self.init_containers);
        spec["containers"] = json!(self.containers);
        spec["volumes"] = volumes.collect();

        let mut template =
            json!({"metadata": {"labels": self.labels, "annotations": annotations}, "spec": spec});
        prune(&mut template);
        template
    }
}
