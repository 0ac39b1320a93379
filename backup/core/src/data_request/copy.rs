//! Turns claims and Apps of a backup into copies that share no volume, hostname, port or permission
//! with the originals.

use std::collections::BTreeSet;

use api::json::fields::{entries, items};
use api_typed::app::{
    App, AppSpec, Location, ObjectId, digest, pod_inputs, pod_template_mut, written_locations,
};
use api_typed::local_volume::DRIVER;
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::{ConfigMap, Secret, Service, ServiceAccount};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use oci::name::HOST;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::Selection;
use crate::claim::RESTORED_FROM;
use crate::namespace::{StoredObject, remove};

/// API groups whose objects are copied. Objects of other groups, such as routes and custom
/// resources, are left out because they can name hosts or storage of the original.
const COPIED_GROUPS: [&str; 7] = [
    "",
    "apps",
    "autoscaling",
    "batch",
    "policy",
    "rbac.authorization.k8s.io",
    "resource.k8s.io",
];
/// Fields of the spec of a Service that publish it.
const PUBLISHING_FIELDS: [&str; 7] = [
    "allocateLoadBalancerNodePorts",
    "externalIPs",
    "externalTrafficPolicy",
    "healthCheckNodePort",
    "loadBalancerClass",
    "loadBalancerIP",
    "loadBalancerSourceRanges",
];

/// Adds the Namespace. A Namespace with a new name keeps only the Pod Security labels, because
/// other labels can match NetworkPolicies that were meant for the original.
pub(super) fn add_namespace(selection: &mut Selection, stored: &StoredObject) {
    let mut namespace = stored.clone();
    if selection.namespace != selection.source_namespace {
        let labels = entries(&stored.object["metadata"]["labels"]);
        let labels: Value = labels
            .filter(|(key, _)| key.starts_with("pod-security."))
            .map(|(key, value)| (key, value.clone()))
            .collect();
        namespace.object["metadata"] = json!({"name": selection.namespace, "labels": labels});
    }
    selection.objects.push(namespace);
}

/// Adds a claim with its volume. Under another `name` or in another namespace, it gets a volume of
/// its own.
pub(super) fn add_claim(
    selection: &mut Selection,
    claim: &StoredObject,
    volume: Option<&StoredObject>,
    name: &str,
) {
    if selection.namespace == selection.source_namespace && name == claim.name() {
        if let Some(volume) = volume {
            selection.objects.push(volume.clone());
        }
        selection.objects.push(claim.clone());
        return;
    }

    let mut copy = selection.copy_of(claim);
    if name != claim.name() {
        // Without labels, no App or StatefulSet deletes the copy together with its own claims.
        copy.object["metadata"]["name"] = json!(name);
        remove(&mut copy.object, "/metadata", &["labels"]);
    }

    // The name is deterministic, so that a repeated command finds the file of an interrupted run.
    let source = claim.text("/spec/volumeName");
    let volume_name = format!(
        "pvc-{}",
        &digest(&json!([source, selection.namespace, name]))[..32]
    );
    if !source.is_empty() {
        copy.object["spec"]["volumeName"] = json!(volume_name);
        selection
            .sources
            .insert(volume_name.clone(), source.to_owned());
    }
    selection.objects.push(copy);

    // Copy only local volumes. With another driver, the copied PersistentVolume would refer to the
    // storage of the original.
    if let Some(volume) = volume.filter(|volume| volume.text("/spec/csi/driver") == DRIVER) {
        let mut copy = selection.copy_of(volume);
        copy.object["metadata"]["name"] = json!(volume_name);
        copy.object["spec"]["csi"]["volumeHandle"] = json!(volume_name);
        copy.object["spec"]["claimRef"] = json!({"namespace": selection.namespace, "name": name});
        remove(&mut copy.object, "/metadata/annotations", &[RESTORED_FROM]);
        selection.objects.push(copy);
    }
}

/// Adds a new App with the content `spec`, and the `stored` objects that the App needs but does not
/// create.
pub(super) fn add_app(
    selection: &mut Selection,
    name: &str,
    mut spec: AppSpec,
    stored: &[&StoredObject],
) -> Result<(), serde_json::Error> {
    let services = stored.iter().filter(|object| object.is_core(Service::KIND));
    selection.services = services.map(|service| service.name().to_owned()).collect();

    let secret_id = |name: &str| ObjectId::new("", Secret::KIND, name);
    let mut needed: BTreeSet<ObjectId> = spec.objects.iter().flat_map(pod_inputs).collect();
    needed.insert(ObjectId::new("", ServiceAccount::KIND, "default"));
    needed.extend(spec.secrets.iter().map(|name| secret_id(name)));
    needed.extend(spec.objects.iter().flat_map(pull_secrets).map(secret_id));

    // ServiceAccounts are first, because they name pull secrets.
    for kind in [ServiceAccount::KIND, Secret::KIND, ConfigMap::KIND] {
        for object in stored.iter().filter(|object| object.is_core(kind)) {
            let id = ObjectId::of(&object.object);
            if needed.contains(&id) && spec.entry(&id).is_none() {
                needed.extend(pull_secrets(&object.object).map(secret_id));
                let mut copy = selection.copy_of(object);
                selection.rewrite_secret_data(&mut copy)?;
                selection.objects.push(copy);
            }
        }
    }

    // Copy the images that the App mentions anywhere.
    let content = json!(spec.objects).to_string();
    for image in stored.iter().filter(|object| object.is_image()) {
        let repository = format!(
            "{HOST}/{}/{}",
            image.namespace(),
            image.text("/spec/repository")
        );
        if content.contains(&repository) {
            selection.objects.push(selection.copy_of(image));
        }
    }

    // Remove what the copy must not share with the original, and tell the user about each change.
    spec.objects.retain_mut(|entry| {
        let id = ObjectId::of(entry);
        let is_copied =
            COPIED_GROUPS.contains(&id.group.as_str()) || id.kind == NetworkPolicy::KIND;
        let original = entry.clone();
        let change = if is_copied {
            isolate(entry)
        } else {
            "is left out; give the copy its own hostnames and operators"
        };
        if !is_copied || *entry != original {
            selection
                .warnings
                .push(format!("in the copy, {id} {change}"));
        }
        is_copied
    });
    selection.warnings.push(
        "the copy has the Secrets of the original, and can reach whatever they name, such as a \
         mail server or a database elsewhere. Its tasks run again"
            .to_owned(),
    );

    // The annotations of the original are left out: with them, the next deployment would take its
    // hostnames.
    let mut object = json!(App::new(
        name,
        AppSpec {
            rollback_to: None,
            retry: None,
            stop_jobs: false,
            ..spec
        }
    ));
    selection.rewrite_references(&mut object);
    object["metadata"]["namespace"] = json!(selection.namespace);
    selection.objects.push(StoredObject {
        resource: "apps".to_owned(),
        object,
    });
    Ok(())
}

/// Returns the pull secrets of a ServiceAccount, and nothing for an object of another kind.
fn pull_secrets(object: &Value) -> impl Iterator<Item = &str> {
    items(&object["imagePullSecrets"])
        .iter()
        .filter_map(|secret| secret["name"].as_str())
}

/// Removes the settings that only the original may have from an entry of an App. Returns the end of
/// the warning to show if this changed the entry.
fn isolate(entry: &mut Value) -> &'static str {
    let id = ObjectId::of(entry);
    if id.is_claim() {
        remove(entry, "/spec", &["volumeName", "selector"]);
        return "has a volume of its own";
    }

    if id.is("", Service::KIND) {
        if entry["spec"]["type"] == "LoadBalancer" || entry["spec"]["type"] == "NodePort" {
            remove(entry, "/spec", &["type"]);
        }
        if entry["spec"]["clusterIP"] != "None" {
            remove(entry, "/spec", &["clusterIP", "clusterIPs"]);
        }
        remove(entry, "/spec", &PUBLISHING_FIELDS);
        remove(
            entry,
            "/metadata/annotations",
            &["external-dns.alpha.kubernetes.io/hostname"],
        );
        for port in items_mut(entry, "/spec/ports") {
            remove(port, "", &["nodePort"]);
        }
        return "is not published; reach it with `orlop port-forward`";
    }

    if let Some(pod) = pod_template_mut(entry).and_then(|template| template.get_mut("spec")) {
        isolate_pod(pod);
    }
    if id.is("batch", "CronJob") {
        entry["spec"]["suspend"] = json!(true);
        return "is suspended";
    }
    "has no ports on its node, and empty directories in place of the node's paths and NFS exports \
     that it writes to"
}

/// Removes the host ports from a pod spec, and replaces the locations that the pod writes to, other
/// than claims, with empty directories.
fn isolate_pod(pod: &mut Value) {
    remove(pod, "", &["hostNetwork"]);
    for list in ["/containers", "/initContainers"] {
        let ports = items_mut(pod, list).flat_map(|container| items_mut(container, "/ports"));
        for port in ports {
            remove(port, "", &["hostPort", "hostIP"]);
        }
    }

    let written = written_locations(&json!({"spec": pod}));
    for volume in items_mut(pod, "/volumes") {
        if Location::of(volume).is_some_and(|location| {
            written.contains(&location) && !matches!(location, Location::Claim(_))
        }) {
            *volume = json!({"name": volume["name"], "emptyDir": {}});
        }
    }
}

/// Returns the items of the array at a JSON pointer; none if it is missing.
fn items_mut<'a>(
    value: &'a mut Value,
    pointer: &'static str,
) -> impl Iterator<Item = &'a mut Value> {
    value
        .pointer_mut(pointer)
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
}

// === impl Selection ===

impl Selection {
    /// Returns an object in the namespace of the copy, without its owners.
    fn copy_of(&self, stored: &StoredObject) -> StoredObject {
        let mut copy = stored.clone();
        remove(
            &mut copy.object,
            "/metadata",
            &["ownerReferences", "managedFields"],
        );
        self.rewrite_references(&mut copy.object);
        copy
    }

    /// Rewrites all references to the original's namespace, so that they refer to the copy's
    /// namespace.
    fn rewrite_references(&self, value: &mut Value) {
        match value {
            Value::String(text) => *text = self.rewrite_text(text),
            Value::Array(items) => items
                .iter_mut()
                .for_each(|item| self.rewrite_references(item)),
            Value::Object(fields) => {
                for (key, mut field) in std::mem::take(fields) {
                    let is_namespace = key == "namespace" || key == "kubernetes.io/metadata.name";
                    if is_namespace && field == self.source_namespace {
                        field = json!(self.namespace);
                    }
                    self.rewrite_references(&mut field);
                    fields.insert(self.rewrite_text(&key), field);
                }
            }
            _ => {}
        }
    }

    /// Rewrites the references in the data of a Secret, which often contains the address of a
    /// database. Other objects stay unchanged.
    fn rewrite_secret_data(&self, copy: &mut StoredObject) -> Result<(), serde_json::Error> {
        if !copy.is_core(Secret::KIND) {
            return Ok(());
        }

        let mut data = Secret::deserialize(&copy.object)?.data;
        for value in data.iter_mut().flat_map(|data| data.values_mut()) {
            if let Ok(text) = std::str::from_utf8(&value.0) {
                value.0 = self.rewrite_text(text).into_bytes();
            }
        }
        copy.object["data"] = json!(data);
        Ok(())
    }

    /// Returns `host` without the source namespace, if it is the short DNS name of a Service or of
    /// one of its pods. For example, `db-0.db.shop` yields `db-0.db`.
    fn strip_source_namespace<'a>(&self, host: &'a str) -> Option<&'a str> {
        let prefix = host
            .strip_suffix(self.source_namespace.as_str())?
            .strip_suffix('.')?;
        let service = prefix.rsplit('.').next()?;
        if self.services.iter().any(|name| name == service) {
            Some(prefix)
        } else {
            None
        }
    }

    /// Returns a text with the names of the copy's images, Services and ServiceAccounts.
    fn rewrite_text(&self, text: &str) -> String {
        let Self {
            source_namespace: from,
            namespace: to,
            ..
        } = self;
        if let Some(repository) = text.strip_prefix(&format!("{HOST}/{from}/")) {
            return format!("{HOST}/{to}/{repository}");
        }
        if text.strip_prefix("system:serviceaccounts:") == Some(from.as_str()) {
            return format!("system:serviceaccounts:{to}");
        }

        // A short name such as `db.shop` reaches the original too. It could also be a public
        // domain, so it is rewritten only if `db` is a known Service.
        let is_separator = |character: char| {
            !character.is_ascii_alphanumeric() && character != '-' && character != '.'
        };
        let mut renamed = String::new();
        for part in text.split_inclusive(is_separator) {
            let host = part.trim_end_matches(is_separator);
            match self.strip_source_namespace(host) {
                Some(prefix) => renamed.push_str(&format!("{prefix}.{to}{}", &part[host.len()..])),
                None => renamed.push_str(part),
            }
        }

        renamed
            .replace(&format!(".{from}.svc"), &format!(".{to}.svc"))
            .replace(
                &format!("system:serviceaccount:{from}:"),
                &format!("system:serviceaccount:{to}:"),
            )
    }
}
