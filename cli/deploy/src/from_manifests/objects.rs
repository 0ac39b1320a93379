//! Turns manifests into the objects of an App, without I/O.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, bail, ensure};
use api_typed::app::{
    AppSpec, DATA_FROM, ObjectId, digest, is_headless, pod_configuration, pod_template,
    pod_template_mut, template_pointer,
};
use compose_core::{HashedSecret, HostOption, PullPolicy, object_name};
use k8s_openapi::ByteString;
use kubectl::client_config::text_at;
use serde_json::{Value, json};

use crate::record;

/// Annotation of a pod template: a hash of the Secrets and ConfigMaps of the App that it refers to.
const CONFIG_DIGEST: &str = "app.orlop.dev/config-digest";
/// Annotation of `kubectl apply`, which has the data of a Secret.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Objects of manifests. `Debug` is left out because of the secrets.
#[derive(Clone, Default)]
pub struct Objects {
    entries: BTreeMap<ObjectId, Value>,
    /// Data of the Secrets, which their entries lack.
    data: BTreeMap<ObjectId, BTreeMap<String, Vec<u8>>>,
}

/// Returns the paths of the images in an object, each with the path of its pull policy.
fn image_paths(object: &Value) -> Vec<(String, String)> {
    let Some(template) = template_pointer(object) else {
        return Vec::new();
    };
    let places = [
        ("containers", "image", "imagePullPolicy"),
        ("initContainers", "image", "imagePullPolicy"),
        ("volumes", "image/reference", "image/pullPolicy"),
    ];
    let mut paths = Vec::new();
    for (list, image, policy) in places {
        let list = format!("{template}/spec/{list}");
        let count = object
            .pointer(&list)
            .and_then(Value::as_array)
            .map_or(0, Vec::len);
        paths.extend((0..count).map(|index| {
            (
                format!("{list}/{index}/{image}"),
                format!("{list}/{index}/{policy}"),
            )
        }));
    }
    paths.retain(|(image, _)| !text_at(object, image).is_empty());
    paths
}

/// Replaces each reference to an image by its pinned reference.
fn pin_images(object: &mut Value, pins: &BTreeMap<String, String>) {
    for (path, _) in image_paths(object) {
        if let Some(pinned) = pins.get(text_at(object, &path))
            && let Some(image) = object.pointer_mut(&path)
        {
            *image = json!(pinned);
        }
    }
}

/// Sets an annotation. Metadata of the wrong type is left for the server to refuse.
fn annotate(object: &mut Value, key: &str, text: String) {
    let annotations = ["metadata", "annotations"]
        .into_iter()
        .try_fold(object, |parent, name| {
            Some(
                parent
                    .as_object_mut()?
                    .entry(name)
                    .or_insert_with(|| json!({})),
            )
        });
    if let Some(annotations) = annotations.and_then(Value::as_object_mut) {
        annotations.insert(key.to_owned(), text.into());
    }
}

/// Returns the port of a Service that gets the requests for a host.
fn http_port(service: &Value, wanted: Option<u16>) -> Option<u16> {
    let ports = service["spec"]["ports"].as_array()?;
    let port = match (wanted, ports.as_slice()) {
        (Some(number), _) => ports.iter().find(|port| port["port"] == number)?,
        (None, [only]) => only,
        (None, _) => ports
            .iter()
            .find(|port| port["name"] == "http" || port["port"] == 80)?,
    };
    port["port"].as_u64()?.try_into().ok()
}

// === impl Objects ===

impl Objects {
    /// Adds a namespaced object, without what the server sets.
    pub fn add(&mut self, mut object: Value, namespace: &str) -> Result<()> {
        let id = ObjectId::of(&object);
        let own = text_at(&object, "/metadata/namespace");
        ensure!(!id.name.is_empty(), "it has no name; add metadata.name");
        ensure!(
            own.is_empty() || own == namespace,
            "its namespace is {own}, but that of the App is {namespace}"
        );
        ensure!(
            !self.entries.contains_key(&id),
            "it occurs twice; remove one"
        );
        // The server may remove nulls too, and the next deployment would then see a change.
        api::json::remove_nulls(&mut object);
        let members = object.as_object_mut().context("it is not an object")?;
        members.remove("status");
        if let Some(metadata) = members.get_mut("metadata").and_then(Value::as_object_mut) {
            metadata.retain(|field, _| matches!(field.as_str(), "name" | "labels" | "annotations"));
            if let Some(annotations) = metadata
                .get_mut("annotations")
                .and_then(Value::as_object_mut)
            {
                annotations.remove(LAST_APPLIED);
                // On a Secret, it would say what the user has confirmed for an App of this
                // namespace.
                annotations.remove(record::ANNOTATION);
            }
        }
        if id.is("", "Secret") {
            // The errors of the decoder could quote the data.
            let mut take = |field| members.remove(field).unwrap_or_else(|| json!({}));
            // Error ignored: it could quote the data, so the next line returns another one.
            let encoded = serde_json::from_value::<BTreeMap<String, ByteString>>(take("data")).ok();
            let encoded = encoded.context("a value of data is not in base64")?;
            // Error ignored: it could quote the data, so the next line returns another one.
            let plain = serde_json::from_value::<BTreeMap<String, String>>(take("stringData")).ok();
            let plain = plain.context("a value of stringData is not a string; quote it")?;
            let mut data: BTreeMap<_, _> = encoded
                .into_iter()
                .map(|(key, bytes)| (key, bytes.0))
                .collect();
            data.extend(
                plain
                    .into_iter()
                    .map(|(key, text)| (key, text.into_bytes())),
            );
            if !data.is_empty() {
                self.data.insert(id.clone(), data);
            }
        }
        self.entries.insert(id, object);
        Ok(())
    }

    /// Adds an Ingress for each port of a Service that has hosts.
    pub fn add_ingresses(&mut self, hosts: &[HostOption], issuer: Option<&str>) -> Result<()> {
        let mut backends = BTreeMap::<(String, u16), Vec<String>>::new();
        for HostOption {
            service,
            port,
            host,
        } in hosts
        {
            let services = self.entries.iter().filter(|(id, _)| id.is("", "Service"));
            let is_candidate = |(id, object): &(&ObjectId, &Value)| {
                service
                    .as_ref()
                    .map_or(!is_headless(object), |name| *name == id.name)
            };
            let [(id, object)] = services.filter(is_candidate).collect::<Vec<_>>()[..] else {
                bail!(
                    "cannot tell which Service gets {host}; name one of the manifests: --host SERVICE={host}"
                );
            };
            let name = &id.name;
            let port = http_port(object, *port).with_context(|| {
                format!(
                    "cannot tell which port gets {host}; name one of the Service: --host {name}:PORT={host}"
                )
            })?;
            backends
                .entry((name.clone(), port))
                .or_default()
                .push(host.clone());
        }
        for ((service, port), hosts) in backends {
            let ingress =
                compose_core::ingress(&format!("{service}-{port}"), &service, port, &hosts, issuer);
            let id = ObjectId::of(&ingress);
            ensure!(
                !self.entries.contains_key(&id),
                "--host needs the name {id}, which the manifests have; rename it"
            );
            self.entries.insert(id, ingress);
        }
        Ok(())
    }

    /// Returns the references to images, and the references whose pods have pull secrets.
    pub fn images(&self) -> (BTreeMap<String, PullPolicy>, BTreeSet<String>) {
        let mut images = BTreeMap::new();
        let mut private = BTreeSet::new();
        for object in self.entries.values() {
            let template = pod_template(object);
            for (image, policy) in image_paths(object) {
                let policy = match text_at(object, &policy) {
                    "Always" => PullPolicy::Always,
                    "Never" => PullPolicy::Never,
                    _ => PullPolicy::Missing,
                };
                let reference = text_at(object, &image).to_owned();
                if template.is_some_and(|template| template["spec"]["imagePullSecrets"].is_array())
                {
                    private.insert(reference.clone());
                }
                let greatest = images.entry(reference).or_insert(policy);
                *greatest = policy.max(*greatest);
            }
        }
        (images, private)
    }

    /// Returns the specification and its Secrets. `images` has the pinned reference for each one
    /// that is written.
    pub fn into_spec(
        mut self,
        app: &str,
        hash_key: &[u8],
        images: BTreeMap<String, String>,
    ) -> (AppSpec, Vec<HashedSecret>) {
        let mut secrets = BTreeMap::new();
        for (id, data) in std::mem::take(&mut self.data) {
            let secret = HashedSecret::new(app, &object_name(&id.name), hash_key, data);
            self.entries
                .entry(id)
                .and_modify(|entry| annotate(entry, DATA_FROM, secret.name.clone()));
            secrets.insert(secret.name.clone(), secret);
        }

        let mut objects = Vec::new();
        for entry in self.entries.values() {
            let mut object = entry.clone();
            pin_images(&mut object, &images);
            if let Some(digest) = self.config_digest(entry)
                && let Some(template) = pod_template_mut(&mut object)
            {
                annotate(template, CONFIG_DIGEST, digest);
            }
            objects.push(object);
        }

        let spec = AppSpec {
            objects,
            secrets: secrets.keys().cloned().collect(),
            images,
            ..AppSpec::default()
        };
        (spec, secrets.into_values().collect())
    }

    /// Returns the [`CONFIG_DIGEST`] of an entry, if its pods read configuration from the App.
    fn config_digest(&self, entry: &Value) -> Option<String> {
        let mut contents = Vec::new();
        for id in pod_configuration(entry) {
            if let Some(input) = self.entries.get(&id) {
                let data_source = &input["metadata"]["annotations"][DATA_FROM];
                contents.push(json!([input["data"], input["binaryData"], data_source]));
            }
        }
        if contents.is_empty() {
            return None;
        }

        let mut digest = digest(&contents.into());
        digest.truncate(16);
        Some(digest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MANIFESTS: &str = "
{apiVersion: v1, kind: Secret, metadata: {name: db, uid: x}, data: {a: YQ==}, stringData: {b: PASSWORD}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: site}, data: {a: SETTING}}
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {ports: [{port: 9}, {name: http, port: 8000}]}, status: {}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: shop, creationTimestamp: null}
spec: {template: {spec: {containers: [{image: shop, envFrom: [{secretRef: {name: db}}]}]}}}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: tidy}
spec:
  jobTemplate:
    spec:
      template:
        spec:
          imagePullSecrets: [{name: x}]
          containers: [{image: private, imagePullPolicy: Always}]
          volumes: [{configMap: {name: site}}]
";

    fn objects(text: &str) -> Result<Objects> {
        let mut objects = Objects::default();
        for value in kubectl::yaml::parse(text.as_bytes()).unwrap() {
            objects.add(value, "shop")?;
        }
        Ok(objects)
    }

    fn spec(text: &str) -> (AppSpec, Vec<HashedSecret>) {
        objects(text).unwrap().into_spec(
            "shop",
            b"key",
            BTreeMap::from([("shop".into(), "shop@pinned".into())]),
        )
    }

    #[test]
    fn app_has_pinned_images_and_neither_secret_data_nor_fields_of_the_server() {
        let (spec, secrets) = spec(MANIFESTS);
        let text = json!(spec.objects).to_string();
        for absent in [
            "PASSWORD",
            "YQ==",
            "uid",
            "status",
            "namespace",
            "creationTimestamp",
        ] {
            assert!(!text.contains(absent), "{absent} in {text}");
        }
        assert!(
            text.contains("shop@pinned") && text.contains(&spec.secrets[0]),
            "{text}"
        );
        assert_eq!(
            secrets[0].data,
            BTreeMap::from([("a".into(), "a".into()), ("b".into(), "PASSWORD".into())])
        );
        let (images, private) = objects(MANIFESTS).unwrap().images();
        assert_eq!(
            (images["private"], images["shop"]),
            (PullPolicy::Always, PullPolicy::Missing)
        );
        assert_eq!(Vec::from_iter(private), ["private"]);
    }

    #[test]
    fn changed_configuration_replaces_only_the_pods_that_use_it() {
        let changed = |word| {
            let old = spec(MANIFESTS).0.objects;
            let new = spec(&MANIFESTS.replace(word, "other")).0.objects;
            Vec::from_iter(
                old.iter()
                    .zip(&new)
                    .filter(|(old, new)| old != new)
                    .map(|(entry, _)| ObjectId::of(entry).kind),
            )
        };
        assert_eq!(changed("PASSWORD"), ["Secret", "Deployment"]);
        assert_eq!(changed("SETTING"), ["ConfigMap", "CronJob"]);
    }

    #[test]
    fn host_goes_to_the_http_port_of_the_only_service() {
        let ingress = |host: &str| {
            let mut objects = objects(MANIFESTS).unwrap();
            let added = objects.add_ingresses(&[host.parse().unwrap()], None);
            added
                .ok()
                .and_then(|()| objects.entries.into_keys().find(|id| id.kind == "Ingress"))
                .map(|id| id.name)
        };
        assert_eq!(
            (ingress("a.org").unwrap(), ingress("web:9=a.org").unwrap()),
            ("web-8000".into(), "web-9".into())
        );
        assert_eq!((ingress("db=a.org"), ingress("web:1=a.org")), (None, None));
    }

    #[test]
    fn mistakes_are_refused_without_quoting_secrets() {
        for (from, to, expected) in [
            (
                "namespace: shop",
                "namespace: other",
                "its namespace is other, but that of the App is shop",
            ),
            ("YQ==", "PASSWORD!", "a value of data is not in base64"),
            (
                "kind: ConfigMap, metadata: {name: site}",
                "kind: Secret, metadata: {name: db}",
                "it occurs twice; remove one",
            ),
        ] {
            assert_eq!(
                format!("{:#}", objects(&MANIFESTS.replace(from, to)).err().unwrap()),
                expected
            );
        }
    }
}
