//! Objects of the cluster. Writes have the defaults and strategies of the API server, but no admission or validation.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use api::kind::CreateContext;
use api::registry::ResourceRegistry;
use api_typed::app::App;
use api_typed::object::TypedObject;
use client_core::clock::ClockReading;
use client_core::object::{ObjectRef, RestMapping};
use client_core::writes::{ApiWrite, PatchType, Precondition, Propagation};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

/// Condition of a pod that is evicted.
pub const DISRUPTION_TARGET: &str = "DisruptionTarget";
/// Time at which every run starts.
const START: Timestamp = Timestamp::constant(1_700_000_000, 0);
/// Annotations that controllers own, so that an apply leaves them.
const FOREIGN_ANNOTATIONS: [&str; 2] = [
    "deployment.kubernetes.io/revision",
    "pv.kubernetes.io/bind-completed",
];
/// The same for fields of the spec of a claim.
const FOREIGN_FIELDS: [&str; 2] = ["storageClassName", "volumeName"];

/// All objects, and the clock.
#[derive(Default)]
pub struct Store {
    /// Seconds since the start.
    pub now: u64,
    /// Changes that the components have not seen yet.
    pub events: VecDeque<Event>,
    /// Objects by plural and name. There is only one namespace.
    objects: BTreeMap<String, BTreeMap<String, Rc<Value>>>,
    /// Number of all changes.
    pub revision: u64,
}

/// Change of an object.
pub struct Event {
    pub resource: RestMapping,
    pub object: Rc<Value>,
    pub is_created: bool,
    pub is_deleted: bool,
}

/// Reason why a write is refused.
#[derive(Clone, Copy, Debug)]
pub enum Refusal {
    NotFound,
    AlreadyExists,
    Conflict,
}

impl Store {
    pub fn clock(&self) -> ClockReading {
        let moment = Duration::from_secs(self.now);
        ClockReading {
            moment,
            wall: START + moment,
        }
    }

    pub fn time(&self) -> String {
        self.clock().wall.to_string()
    }

    pub fn get(&self, plural: &str, name: &str) -> Option<&Rc<Value>> {
        self.objects.get(plural)?.get(name)
    }

    pub fn list(&self, plural: &str) -> impl Iterator<Item = &Value> {
        self.objects
            .get(plural)
            .into_iter()
            .flat_map(BTreeMap::values)
            .map(Rc::as_ref)
    }

    /// Stores an object of kind `K` as it is.
    pub fn put<K: TypedObject>(&mut self, object: Value) -> Result<()> {
        self.commit(RestMapping::of::<K>(), object)
    }

    /// Marks a pod as disrupted, and deletes it.
    pub fn evict(&mut self, name: &str) -> Result<()> {
        let resource = RestMapping::of::<Pod>();
        let old = self.get("pods", name).context("a pod is missing")?;
        let mut pod = self.deleted(&resource, old, None);
        if let Some(conditions) = pod["status"]["conditions"].as_array_mut() {
            conditions.push(json!({"type": DISRUPTION_TARGET, "status": "True"}));
        }
        self.commit(resource, pod)
    }

    /// Executes a write of a component. The outer error means that this model lacks the write.
    pub fn write(&mut self, write: ApiWrite) -> Result<Result<(), Refusal>> {
        let (target, precondition) = match &write {
            ApiWrite::Create {
                resource, object, ..
            } => {
                return self.create(resource.clone(), object.clone());
            }
            ApiWrite::Event(_) => return Ok(Ok(())),
            ApiWrite::Patch {
                target,
                precondition,
                ..
            }
            | ApiWrite::Delete {
                target,
                precondition,
                ..
            } => (target.clone(), precondition.clone()),
            ApiWrite::CreateSubresource { target, .. }
            | ApiWrite::ReplaceSubresource { target, .. } => (target.clone(), Precondition::none()),
        };
        let ObjectRef { resource, key } = target;
        let Some(old) = self.get(&resource.plural, &key.name).cloned() else {
            return match write {
                ApiWrite::Patch {
                    kind: PatchType::ForcedApply(_),
                    body,
                    ..
                } => self.create(resource, body),
                _ => Ok(Err(Refusal::NotFound)),
            };
        };
        let differs = |expected: Option<String>, field| {
            expected.is_some_and(|expected| old["metadata"][field] != expected)
        };
        if differs(precondition.uid, "uid")
            || differs(precondition.resource_version, "resourceVersion")
        {
            return Ok(Err(Refusal::Conflict));
        }

        let new = match write {
            ApiWrite::Patch {
                kind: PatchType::ForcedApply(_),
                body,
                ..
            } => self.applied(&resource, &old, body)?,
            ApiWrite::Patch {
                kind,
                body,
                subresource,
                ..
            } => {
                let Some(mut new) = patched(&resource, &old, kind, &body)? else {
                    return Ok(Err(Refusal::Conflict));
                };
                if subresource.is_none() && new["spec"] != old["spec"] {
                    increment_generation(&mut new);
                }
                new
            }
            ApiWrite::Delete { propagation, .. } => self.deleted(&resource, &old, propagation),
            ApiWrite::CreateSubresource {
                subresource: "binding",
                object,
                ..
            } => {
                let mut pod = Value::clone(&old);
                pod["spec"]["nodeName"] = object["target"]["name"].clone();
                pod
            }
            other => bail!("cannot execute {other:?}"),
        };
        self.commit(resource, new).map(Ok)
    }

    fn create(&mut self, resource: RestMapping, mut object: Value) -> Result<Result<(), Refusal>> {
        if self.get(&resource.plural, name(&object)?).is_some() {
            return Ok(Err(Refusal::AlreadyExists));
        }

        object["apiVersion"] = resource.api_version().into();
        object["kind"] = resource.kind.as_ref().into();
        let builtin = builtin(&resource)?;
        // Defaulting is slow, and these kinds are made from templates that have their defaults.
        if !resource.is::<Pod>() && !resource.is::<ReplicaSet>() {
            api::defaults::apply(builtin, &mut object)?;
        }
        let context = CreateContext {
            uid: &self.next_uid(),
            time: &self.time(),
        };
        api::strategy::create(builtin, &mut object, &context);
        self.commit(resource, object).map(Ok)
    }

    /// Returns the result of a forced apply. Its field manager is taken to own all that clients may set.
    fn applied(&self, resource: &RestMapping, old: &Value, mut new: Value) -> Result<Value> {
        for name in FOREIGN_ANNOTATIONS {
            if let Some(value) = old["metadata"]["annotations"].get(name) {
                new["metadata"]["annotations"][name] = value.clone();
            }
        }
        for name in FOREIGN_FIELDS {
            if let Some(value) = old["spec"].get(name) {
                new["spec"][name] = value.clone();
            }
        }

        let builtin = builtin(resource)?;
        api::defaults::apply(builtin, &mut new)?;
        api::strategy::update(builtin, &mut new, old, &self.time());
        Ok(new)
    }

    /// Returns an object whose deletion has been requested.
    fn deleted(
        &self,
        resource: &RestMapping,
        old: &Value,
        propagation: Option<Propagation>,
    ) -> Value {
        let mut new = old.clone();
        if old["metadata"]["deletionTimestamp"].is_string() {
            return new;
        }

        let has_ended = matches!(
            old["status"]["phase"].as_str(),
            Some("Succeeded" | "Failed")
        );
        let is_running = resource.is::<Pod>() && old["spec"]["nodeName"].is_string() && !has_ended;
        let grace_period = match old["spec"]["terminationGracePeriodSeconds"].as_i64() {
            Some(seconds) if is_running => seconds,
            _ => 0,
        };

        let metadata = &mut new["metadata"];
        metadata["deletionGracePeriodSeconds"] = grace_period.into();
        metadata["deletionTimestamp"] = (self.clock().wall
            + SignedDuration::from_secs(grace_period))
        .to_string()
        .into();
        if propagation == Some(Propagation::Foreground) {
            let others = metadata["finalizers"]
                .as_array()
                .into_iter()
                .flatten()
                .cloned();
            metadata["finalizers"] = others.chain([json!("foregroundDeletion")]).collect();
        }
        new
    }

    /// Stores an object, or removes it if nothing delays its deletion any more.
    fn commit(&mut self, resource: RestMapping, mut object: Value) -> Result<()> {
        let name = name(&object)?.to_owned();
        if object["metadata"]["uid"].is_null() {
            object["metadata"]["uid"] = self.next_uid().into();
            object["metadata"]["creationTimestamp"] = self.time().into();
        }
        self.revision += 1;
        object["metadata"]["resourceVersion"] = self.revision.to_string().into();

        let metadata = &object["metadata"];
        let is_deleted =
            metadata["deletionGracePeriodSeconds"] == 0 && metadata["finalizers"][0].is_null();
        let object = Rc::new(object);
        let objects = self.objects.entry(resource.plural.to_string()).or_default();
        let old = if is_deleted {
            objects.remove(&name)
        } else {
            objects.insert(name, Rc::clone(&object))
        };
        self.events.push_back(Event {
            resource,
            object,
            is_created: old.is_none(),
            is_deleted,
        });
        Ok(())
    }

    fn next_uid(&self) -> String {
        format!("00000000-0000-4000-8000-{:012}", self.revision)
    }
}

pub fn name(object: &Value) -> Result<&str> {
    object["metadata"]["name"]
        .as_str()
        .context("an object has no name")
}

pub fn increment_generation(object: &mut Value) {
    let generation = &mut object["metadata"]["generation"];
    *generation = (generation.as_i64().unwrap_or(0) + 1).into();
}

/// Returns a patched object, or `None` if a test of a JSON patch fails.
fn patched(
    resource: &RestMapping,
    old: &Value,
    kind: PatchType,
    body: &Value,
) -> Result<Option<Value>> {
    let mut new = old.clone();
    match kind {
        PatchType::Merge => api::patch::merge(&mut new, body)?,
        PatchType::Json if api::patch::json(&mut new, body).is_ok() => {}
        PatchType::Json => return Ok(None),
        PatchType::Strategic if !resource.is::<App>() => {
            let builtin = builtin(resource)?;
            api::patch::strategic(builtin.schemas(), builtin.schema, &mut new, body)?;
        }
        _ => bail!("cannot apply a patch of the type {kind:?} to {resource}"),
    }
    Ok(Some(new))
}

fn builtin(resource: &RestMapping) -> Result<&'static api::registry::Resource> {
    let found = ResourceRegistry::builtin().by_type(&resource.api_version(), &resource.kind);
    found.with_context(|| format!("{resource} is not built in"))
}
