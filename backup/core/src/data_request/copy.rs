//! Turns claims and Apps of a backup into copies that share no volume, hostname, port or permission with the originals.

use api::json::fields::entries;
use api_typed::app::{App, AppSpec, Location, ObjectId, digest, refers_to, written_locations};
use api_typed::local_volume::DRIVER;
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::{ConfigMap, Secret, Service, ServiceAccount};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use oci::name::HOST;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::{Selection, pod_spec_pointer};
use crate::claim::RESTORED_FROM;
use crate::namespace::{StoredObject, remove};

/// API groups whose objects are copied. Those of others, such as routes and custom resources, can name hosts or storage
/// of the original.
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

/// Adds the Namespace. Another one gets only the labels of Pod Security: the others can open NetworkPolicies to it.
pub(super) fn add_namespace(selection: &mut Selection, stored: &StoredObject) {
    let mut namespace = stored.clone();
    if selection.namespace != selection.source_namespace {
        let labels = entries(&stored.object["metadata"]["labels"]);
        let labels: Value = labels
            .filter(|(key, _)| key.starts_with("pod-security."))
            .map(|(key, it)| (key, it.clone()))
            .collect();
        namespace.object["metadata"] = json!({"name": selection.namespace, "labels": labels});
    }
    selection.objects.push(namespace);
}

/// Adds a claim with its volume. Under another `name` or in another namespace, it gets a volume of its own.
pub(super) fn add_claim(
    selection: &mut Selection,
    claim: &StoredObject,
    volume: Option<&StoredObject>,
    name: &str,
) {
    if selection.namespace == selection.source_namespace && name == claim.name() {
        selection
            .objects
            .extend(volume.into_iter().chain([claim]).cloned());
        return;
    }

    let mut copy = selection.copy_of(claim);
    if name != claim.name() {
        // It belongs to no App or StatefulSet, which would delete it with their own claims.
        copy.object["metadata"]["name"] = json!(name);
        remove(&mut copy.object, "/metadata", &["labels"]);
    }

    // A repeated command finds the file of an interrupted one by this name.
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

    // The copy of any other PersistentVolume would be the same storage.
    if let Some(volume) = volume.filter(|it| it.text("/spec/csi/driver") == DRIVER) {
        let mut copy = selection.copy_of(volume);
        copy.object["metadata"]["name"] = json!(volume_name);
        copy.object["spec"]["csi"]["volumeHandle"] = json!(volume_name);
        copy.object["spec"]["claimRef"] = json!({"namespace": selection.namespace, "name": name});
        remove(&mut copy.object, "/metadata/annotations", &[RESTORED_FROM]);
        selection.objects.push(copy);
    }
}

/// Adds a new App with the content `spec`, and those of the `stored` objects that it needs and does not create.
pub(super) fn add_app(
    selection: &mut Selection,
    name: &str,
    mut spec: AppSpec,
    stored: &[&StoredObject],
) -> Result<(), serde_json::Error> {
    let services = stored.iter().filter(|it| it.is_core(Service::KIND));
    selection.services = services.map(|it| it.name().to_owned()).collect();

    let mut users = spec.objects.clone();
    // ServiceAccounts are first, because they name pull secrets.
    for kind in [ServiceAccount::KIND, Secret::KIND, ConfigMap::KIND] {
        for object in stored.iter().filter(|it| it.is_core(kind)) {
            let name = object.name();
            let is_needed = (kind == ServiceAccount::KIND && name == "default")
                || (kind == Secret::KIND && spec.secrets.iter().any(|it| it == name))
                || users.iter().any(|it| {
                    refers_to(&it["spec"], name) || refers_to(&it["imagePullSecrets"], name)
                });
            if is_needed && spec.entry(&ObjectId::of(&object.object)).is_none() {
                users.push(object.object.clone());
                let mut copy = selection.copy_of(object);
                selection.rename_in_secret(&mut copy)?;
                selection.objects.push(copy);
            }
        }
    }

    let content = json!(spec.objects).to_string();
    for image in stored.iter().filter(|it| it.is_image()) {
        let repository = format!(
            "{HOST}/{}/{}",
            image.namespace(),
            image.text("/spec/repository")
        );
        if content.contains(&repository) {
            selection.objects.push(selection.copy_of(image));
        }
    }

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
        "the copy has the Secrets of the original, and can reach whatever they name, such as a mail server or a database \
         elsewhere. Its one-shot services run again"
            .to_owned(),
    );

    // The annotations of the original are left out: with them, the next deployment would take its hostnames.
    let mut object = json!(App::new(
        name,
        AppSpec {
            rollback_to: None,
            retry: None,
            stop_jobs: false,
            ..spec
        }
    ));
    selection.rename(&mut object);
    object["metadata"]["namespace"] = json!(selection.namespace);
    selection.objects.push(StoredObject {
        resource: "apps".to_owned(),
        object,
    });
    Ok(())
}

/// Removes from an entry of an App what only the original may have. Returns what that means if the entry has changed.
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
        items_mut(entry, "/spec/ports").for_each(|port| remove(port, "", &["nodePort"]));
        return "is not published; reach it with `orlop port-forward`";
    }

    let pointer = pod_spec_pointer(entry);
    if let Some(pod) = entry.pointer_mut(pointer) {
        isolate_pod(pod);
    }
    if id.is("batch", "CronJob") {
        entry["spec"]["suspend"] = json!(true);
        return "is suspended";
    }
    "has no ports on its node, and empty directories in place of the node's paths and NFS exports that it writes to"
}

fn isolate_pod(pod: &mut Value) {
    remove(pod, "", &["hostNetwork"]);
    for list in ["/containers", "/initContainers"] {
        let ports = items_mut(pod, list).flat_map(|container| items_mut(container, "/ports"));
        ports.for_each(|port| remove(port, "", &["hostPort", "hostIP"]));
    }

    let written = written_locations(&json!({"spec": pod}));
    for volume in items_mut(pod, "/volumes") {
        if Location::of(volume)
            .is_some_and(|it| written.contains(&it) && !matches!(it, Location::Claim(_)))
        {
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
        self.rename(&mut copy.object);
        copy
    }

    /// Makes all references to the namespace of the original refer to that of the copy.
    fn rename(&self, value: &mut Value) {
        match value {
            Value::String(text) => *text = self.renamed(text),
            Value::Array(items) => items.iter_mut().for_each(|item| self.rename(item)),
            Value::Object(fields) => {
                for (key, mut field) in std::mem::take(fields) {
                    let is_namespace = key == "namespace" || key == "kubernetes.io/metadata.name";
                    if is_namespace && field == self.source_namespace {
                        field = json!(self.namespace);
                    }
                    self.rename(&mut field);
                    fields.insert(self.renamed(&key), field);
                }
            }
            _ => {}
        }
    }

    /// Renames in the data of an object, if it is a Secret: the address of a database is often there.
    fn rename_in_secret(&self, copy: &mut StoredObject) -> Result<(), serde_json::Error> {
        if !copy.is_core(Secret::KIND) {
            return Ok(());
        }

        let mut data = Secret::deserialize(&copy.object)?.data;
        for value in data.iter_mut().flat_map(|data| data.values_mut()) {
            if let Ok(text) = std::str::from_utf8(&value.0) {
                value.0 = self.renamed(text).into_bytes();
            }
        }
        copy.object["data"] = json!(data);
        Ok(())
    }

    /// Returns a text with the names of the copy's images, Services and ServiceAccounts.
    fn renamed(&self, text: &str) -> String {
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

        // `db.shop` reaches the original too. Only the name of a Service tells it from a public name.
        let is_separator = |it: char| !it.is_ascii_alphanumeric() && it != '-' && it != '.';
        let mut renamed = String::new();
        for part in text.split_inclusive(is_separator) {
            let host = part.trim_end_matches(is_separator);
            let prefix = host
                .strip_suffix(from.as_str())
                .and_then(|it| it.strip_suffix('.'));
            let service = prefix.and_then(|it| it.rsplit('.').next());
            match prefix.filter(|_| self.services.iter().any(|it| Some(it.as_str()) == service)) {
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
