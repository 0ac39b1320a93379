//! Typed view of the objects of an App.
//!
//! An *entry* is an item of `spec.objects`. Its JSON is what is stored, hashed and applied, so
//! nothing is ever written back from this view. A *pod owner* is an entry of a built-in kind that
//! results in pods, such as a Deployment or a CronJob. A [`Workload`](super::Workload) is a pod
//! owner that a rollout waits for.
//!
//! The view reads whatever the API server accepts. An entry that it cannot read is an error. It
//! applies no defaults, and it does not read the entries of other kinds.

use std::collections::BTreeSet;

use api::json::fields::text;
use k8s_openapi::Resource as _;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::{
    Container, PersistentVolumeClaim, Pod, PodSpec, PodTemplateSpec, ReplicationController,
    Service, Volume,
};
use k8s_openapi::api::networking::v1::Ingress;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{
    AppSpec, Location, ObjectId, ROUTE_KINDS, SERVICE_LABEL, SpecError, pod_inputs, pod_template,
    written_locations,
};
use crate::json::FromJson;
use crate::object::Object as _;

/// Objects of one revision, in the order of their entries.
#[derive(Clone, Debug, Default)]
pub struct AppObjects<'a> {
    pod_owners: Vec<PodOwner<'a>>,
    claims: Vec<PersistentVolumeClaim>,
    services: Vec<Service>,
    ingresses: Vec<Ingress>,
    route_backends: BTreeSet<String>,
}

/// Entry that results in pods.
#[derive(Clone, Debug, PartialEq)]
pub struct PodOwner<'a> {
    /// JSON of the entry.
    pub entry: &'a Value,
    /// Identity of the entry.
    pub id: ObjectId,
    /// Value of [`SERVICE_LABEL`], or else the name of the entry.
    pub service: &'a str,
    /// Metadata of the entry.
    pub metadata: ObjectMeta,
    /// Number of replicas, if the entry has a number.
    pub replicas: Option<i32>,
    /// Claim templates of a StatefulSet.
    pub claim_templates: Vec<PersistentVolumeClaim>,
    /// Files that the pods write, and that outlive the pods.
    pub locations: BTreeSet<Location>,
    template: PodTemplateSpec,
}

/// Fields that the kinds of pod owners have in the same place.
#[derive(Deserialize)]
struct OwnerFields {
    metadata: Option<ObjectMeta>,
    spec: Option<OwnerSpec>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct OwnerSpec {
    replicas: Option<i32>,
    volume_claim_templates: Option<Vec<PersistentVolumeClaim>>,
}

/// Backends of an HTTPRoute or a GRPCRoute. Unlike a stored route, an entry can have null fields.
#[derive(Deserialize)]
struct Route {
    spec: Option<RouteSpec>,
}

#[derive(Deserialize)]
struct RouteSpec {
    rules: Option<Vec<RouteRule>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RouteRule {
    backend_refs: Option<Vec<RouteBackend>>,
}

#[derive(Deserialize)]
struct RouteBackend {
    kind: Option<String>,
    name: String,
}

// === impl AppObjects ===

impl<'a> AppObjects<'a> {
    /// Reads the objects of a revision.
    ///
    /// # Errors
    /// If a field of an entry has the wrong type.
    pub fn parse(spec: &'a AppSpec) -> Result<Self, SpecError> {
        Self::parse_entries(&spec.objects)
    }

    /// Reads entries that need not be a whole revision.
    ///
    /// # Errors
    /// If a field of an entry has the wrong type.
    pub fn parse_entries(entries: &'a [Value]) -> Result<Self, SpecError> {
        let mut objects = Self::default();
        for entry in entries {
            let id = ObjectId::of(entry);
            if let Some(owner) = PodOwner::parse(entry)? {
                objects.pod_owners.push(owner);
            } else if id.is_claim() {
                objects.claims.push(decode_entry(entry)?);
            } else if id.is_a::<Service>() {
                objects.services.push(decode_entry(entry)?);
            } else if id.is_a::<Ingress>() {
                objects.add_ingress(decode_entry(entry)?);
            } else if id.group == "gateway.networking.k8s.io"
                && ROUTE_KINDS.contains(&id.kind.as_str())
            {
                objects.add_route(read(entry, from_value)?);
            }
        }
        Ok(objects)
    }

    /// Returns all entries that result in pods, including CronJobs.
    pub fn pod_owners(&self) -> &[PodOwner<'a>] {
        &self.pod_owners
    }

    /// Returns the entry that runs a service.
    pub fn pod_owner(&self, service: &str) -> Option<&PodOwner<'a>> {
        self.pod_owners
            .iter()
            .find(|owner| owner.service == service)
    }

    /// Returns the claims, without the claim templates of StatefulSets.
    pub fn claims(&self) -> &[PersistentVolumeClaim] {
        &self.claims
    }

    /// Returns the claim with a name.
    pub fn claim(&self, name: &str) -> Option<&PersistentVolumeClaim> {
        self.claims.iter().find(|claim| claim.name() == name)
    }

    /// Returns the Services.
    pub fn services(&self) -> &[Service] {
        &self.services
    }

    /// Returns the Ingresses.
    pub fn ingresses(&self) -> &[Ingress] {
        &self.ingresses
    }

    /// Returns the names of the Services to which the [`ROUTE_KINDS`] send requests.
    pub fn route_backends(&self) -> &BTreeSet<String> {
        &self.route_backends
    }

    /// Returns whether a route of the App sends requests to the pods of an entry.
    pub fn has_route(&self, owner: &PodOwner<'_>) -> bool {
        self.services.iter().any(|service| {
            self.route_backends.contains(service.name()) && owner.is_selected_by(service)
        })
    }

    fn add_ingress(&mut self, ingress: Ingress) {
        if let Some(spec) = &ingress.spec {
            let rules = spec.rules.iter().flatten();
            let paths = rules
                .flat_map(|rule| &rule.http)
                .flat_map(|http| &http.paths);
            for backend in paths.map(|path| &path.backend).chain(&spec.default_backend) {
                if let Some(service) = &backend.service {
                    self.route_backends.insert(service.name.clone());
                }
            }
        }
        self.ingresses.push(ingress);
    }

    fn add_route(&mut self, route: Route) {
        let rules = route.spec.and_then(|spec| spec.rules);
        for rule in rules.into_iter().flatten() {
            for backend in rule.backend_refs.into_iter().flatten() {
                if backend.kind.is_none_or(|kind| kind == Service::KIND) {
                    self.route_backends.insert(backend.name);
                }
            }
        }
    }
}

// === impl PodOwner ===

impl<'a> PodOwner<'a> {
    /// Reads an entry, or a live object with `apiVersion` and `kind`. Returns `None` if objects of
    /// that kind result in no pods.
    ///
    /// # Errors
    /// If a field has the wrong type.
    pub fn parse(entry: &'a Value) -> Result<Option<Self>, SpecError> {
        let id = ObjectId::of(entry);
        let is_owner = id.has_pods()
            || id.is_a::<Pod>()
            || id.is_a::<ReplicaSet>()
            || id.is_a::<ReplicationController>();
        if !is_owner {
            return Ok(None);
        }

        let fields: OwnerFields = read(entry, from_value)?;
        let spec = fields.spec.unwrap_or_default();
        // The API server reports a missing template when the entry is applied.
        let template = read(entry, |entry| match pod_template(entry) {
            Some(template) => from_value(template),
            None => Ok(PodTemplateSpec::default()),
        })?;

        let metadata = &entry["metadata"];
        let label = metadata["labels"][SERVICE_LABEL].as_str();
        Ok(Some(Self {
            entry,
            id,
            service: label.unwrap_or(text(&metadata["name"])),
            metadata: fields.metadata.unwrap_or_default(),
            replicas: spec.replicas,
            claim_templates: spec.volume_claim_templates.unwrap_or_default(),
            locations: written_locations(entry),
            template,
        }))
    }

    /// Returns a label of the entry.
    pub fn label(&self, key: &str) -> Option<&str> {
        self.metadata.label(key)
    }

    /// Returns an annotation of the entry.
    pub fn annotation(&self, key: &str) -> Option<&str> {
        self.metadata.annotation(key)
    }

    /// Returns the pod template.
    pub fn template(&self) -> &PodTemplateSpec {
        &self.template
    }

    /// Returns a pod with the metadata and the spec of the template, for rules that take a pod.
    pub fn to_pod(&self) -> Pod {
        Pod {
            metadata: self.template.metadata.clone().unwrap_or_default(),
            spec: self.template.spec.clone(),
            status: None,
        }
    }

    /// Returns a label of the pods.
    pub fn pod_label(&self, key: &str) -> Option<&str> {
        self.template.metadata.as_ref()?.label(key)
    }

    /// Returns an annotation of the pods.
    pub fn pod_annotation(&self, key: &str) -> Option<&str> {
        self.template.metadata.as_ref()?.annotation(key)
    }

    /// Returns the spec of the pods.
    pub fn pod_spec(&self) -> Option<&PodSpec> {
        self.template.spec.as_ref()
    }

    /// Returns the containers, without init containers.
    pub fn main_containers(&self) -> &[Container] {
        match self.pod_spec() {
            Some(spec) => &spec.containers,
            None => &[],
        }
    }

    /// Returns the main containers, and then the init containers.
    pub fn all_containers(&self) -> impl Iterator<Item = &Container> {
        let init_containers = self
            .pod_spec()
            .and_then(|spec| spec.init_containers.as_ref());
        self.main_containers()
            .iter()
            .chain(init_containers.into_iter().flatten())
    }

    /// Returns the images of the main containers.
    pub fn images(&self) -> BTreeSet<&str> {
        self.main_containers()
            .iter()
            .filter_map(|container| container.image.as_deref())
            .collect()
    }

    /// Returns the volumes of the pods.
    pub fn volumes(&self) -> &[Volume] {
        let volumes = self.pod_spec().and_then(|spec| spec.volumes.as_deref());
        volumes.unwrap_or_default()
    }

    /// Returns the ConfigMaps, Secrets, claims and ServiceAccounts that the pods refer to.
    pub fn inputs(&self) -> BTreeSet<ObjectId> {
        pod_inputs(self.entry)
    }

    /// Returns whether a Service sends connections to the pods.
    pub fn is_selected_by(&self, service: &Service) -> bool {
        let Some(selector) = service
            .spec
            .as_ref()
            .and_then(|spec| spec.selector.as_ref())
        else {
            return false;
        };
        !selector.is_empty()
            && selector
                .iter()
                .all(|(key, value)| self.pod_label(key) == Some(value.as_str()))
    }
}

/// Reads a whole entry as an object of its kind, such as a `Deployment`.
///
/// # Errors
/// If the entry has another kind, or a field has the wrong type.
pub fn decode_entry<K: FromJson>(entry: &Value) -> Result<K, SpecError> {
    read(entry, |entry| K::from_json(&entry.to_string()))
}

/// Decodes an entry as leniently as the API server, which accepts a null label, for example.
fn read<T>(entry: &Value, decode: fn(&Value) -> serde_json::Result<T>) -> Result<T, SpecError> {
    // Error ignored: the second attempt reports the error, with the path of the field.
    if let Ok(decoded) = decode(entry) {
        return Ok(decoded);
    }
    decode(&normalize(entry)?)
        .map_err(|error| SpecError::Unreadable(ObjectId::of(entry), error.to_string()))
}

/// Returns an entry of a built-in kind as the API server decodes it.
fn normalize(entry: &Value) -> Result<Value, SpecError> {
    let id = ObjectId::of(entry);
    let schemas = api::schema::builtin();
    let version = text(&entry["apiVersion"])
        .rsplit('/')
        .next()
        .unwrap_or_default();

    let mut normalized = entry.clone();
    if let Some(type_id) = schemas.type_of(&id.group, version, &id.kind) {
        let report = schemas.decode(type_id, &mut normalized);
        if let Some(error) = report.errors.first() {
            return Err(SpecError::Unreadable(id, error.to_string()));
        }
    }
    Ok(normalized)
}

/// Decodes by way of text, so that the large decoders of pods are not compiled a second time.
fn from_value<T: DeserializeOwned>(value: &Value) -> serde_json::Result<T> {
    serde_json::from_str(&value.to_string())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::app::{pod_configuration, template_pointer};

    fn entry(api_version: &str, kind: &str, spec: Value) -> Value {
        json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": "a"}, "spec": spec})
    }

    fn cron_job(template: Value) -> Value {
        let spec = json!({"jobTemplate": {"spec": {"template": template}}});
        entry("batch/v1", "CronJob", spec)
    }

    #[test]
    fn reads_what_the_api_server_accepts() {
        let container = json!({"image": "a:1", "env": null, "resources": {"limits": {"cpu": 1}}});
        let entries = [cron_job(json!({
            "metadata": {"labels": {"empty": null}, "creationTimestamp": null},
            "spec": {"containers": [container], "unknown": 1},
        }))];

        let objects = AppObjects::parse_entries(&entries).unwrap();
        let owner = objects.pod_owner("a").unwrap();
        assert_eq!(owner.images(), BTreeSet::from(["a:1"]));
        assert_eq!(owner.pod_label("empty"), Some(""));
        assert!(objects.workloads().is_empty());
    }

    #[test]
    fn unreadable_entry_is_an_error_that_names_the_field() {
        let entries = [cron_job(json!({"spec": {"volumes": "data"}}))];

        let error = AppObjects::parse_entries(&entries).unwrap_err().to_string();
        assert!(error.starts_with("cannot read CronJob/a: "), "{error}");
        assert!(error.contains("template.spec.volumes"), "{error}");
    }

    #[test]
    fn only_services_in_the_fields_for_backends_are_backends() {
        let backend = json!({"service": {"name": "web", "port": {"name": "db"}}});
        let ingress = json!({"rules": [{"http": {"paths": [{"backend": backend}]}}]});
        let backends = json!([{"name": "api", "kind": null}, {"name": "db", "kind": "Bucket"}]);
        let route = json!({"parentRefs": [{"name": "db"}], "rules": [{"backendRefs": backends}]});
        let entries = [
            entry("networking.k8s.io/v1", "Ingress", ingress),
            entry("gateway.networking.k8s.io/v1", "HTTPRoute", route),
        ];

        let objects = AppObjects::parse_entries(&entries).unwrap();
        assert_eq!(Vec::from_iter(objects.route_backends()), ["api", "web"]);
    }

    #[test]
    fn inputs_have_kinds_and_only_some_are_configuration() {
        let entry = cron_job(json!({"spec": {
            "imagePullSecrets": [{"name": "pull"}],
            "containers": [{"name": "web", "envFrom": [{"secretRef": {"name": "env"}}]}],
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}],
        }}));
        let names = |ids: BTreeSet<ObjectId>| Vec::from_iter(ids.iter().map(ObjectId::to_string));

        assert_eq!(
            names(pod_inputs(&entry)),
            ["PersistentVolumeClaim/data", "Secret/env", "Secret/pull"]
        );
        assert_eq!(names(pod_configuration(&entry)), ["Secret/env"]);
    }

    #[test]
    fn decoy_does_not_hide_the_template_of_a_built_in_kind() {
        let spec = json!({"template": {"spec": {"containers": []}}});
        let pointer =
            |version: &str, kind: &str| template_pointer(&entry(version, kind, spec.clone()));

        assert_eq!(pointer("v1", "Pod"), Some(""));
        assert_eq!(
            pointer("batch/v1", "CronJob"),
            Some("/spec/jobTemplate/spec/template")
        );
        assert_eq!(pointer("example.org/v1", "Canary"), Some("/spec/template"));
    }
}
