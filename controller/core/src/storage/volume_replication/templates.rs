//! Remembers the pod templates that use claims. A workload needs its volumes on one node also while
//! it has no pod, such as a CronJob between two runs.

use std::sync::Arc;

use api_typed::condition::HasConditions as _;
use api_typed::object::{Object as _, TypedObject};
use api_typed::storage::pod_claims;
use imbl::OrdMap;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, PodTemplateSpec};

use crate::framework::cache::Key;
use crate::framework::watches::Change;

/// Kind that creates pods from a template.
pub(super) trait Workload: TypedObject {
    /// Returns the template, unless no further pod is created from it.
    fn pod_template(&self) -> Option<&PodTemplateSpec>;

    /// Returns the templates of the claims that each pod gets for itself.
    fn claim_templates(&self) -> &[PersistentVolumeClaim] {
        &[]
    }
}

/// Pod template with at least one claim.
#[derive(PartialEq)]
pub(super) struct Template {
    /// Pod as the template describes it. Its name is `KIND/NAME` of the workload, which is not a
    /// valid name of a real pod.
    pub pod: Pod,
    /// Names of the claims of a StatefulSet's pods, without their ordinals.
    claim_prefixes: Vec<String>,
}

/// Templates of all workloads, by the keys of their pods. Cloning is cheap.
#[derive(Clone, Default)]
pub(super) struct Templates(OrdMap<Key, Arc<Template>>);

// === impl Template ===

impl Template {
    fn read<K: Workload>(workload: &K, key: &Key) -> Option<Self> {
        let template = workload.pod_template()?;
        let mut volumes = template.spec.as_ref()?.volumes.iter().flatten();
        let has_claim = volumes.any(|volume| volume.persistent_volume_claim.is_some());
        if !has_claim && workload.claim_templates().is_empty() {
            return None;
        }

        let mut pod = Pod {
            metadata: template.metadata.clone().unwrap_or_default(),
            spec: template.spec.clone(),
            status: None,
        };
        pod.metadata.namespace = Some(key.namespace.to_string());
        pod.metadata.name = Some(key.name.to_string());

        let claim_prefixes = workload
            .claim_templates()
            .iter()
            .map(|claim| format!("{}-{}-", claim.name(), workload.name()))
            .collect();
        Some(Self {
            pod,
            claim_prefixes,
        })
    }

    /// Returns a name for the pod that would use a claim of this namespace, if any pod would.
    pub fn user_of(&self, claim: &str) -> Option<String> {
        if pod_claims(&self.pod).any(|used| used.name == claim) {
            return Some(self.pod.key().to_string());
        }

        let ordinal = self
            .claim_prefixes
            .iter()
            .filter_map(|prefix| claim.strip_prefix(prefix.as_str()))
            .find(|rest| rest.bytes().all(|byte| byte.is_ascii_digit()))?;
        Some(format!("{}/{ordinal}", self.pod.key()))
    }
}

// === impl Templates ===

impl Templates {
    /// Follows the change of a workload. Returns whether its template has changed.
    pub fn update<K: Workload>(&mut self, change: &Change<K>) -> bool {
        let workload = change.key();
        let name = format!("{}/{}", K::kind(&()).to_lowercase(), workload.name);
        let key = Key::new(&*workload.namespace, name.as_str());

        let Some(template) = change.new.and_then(|new| Template::read::<K>(new, &key)) else {
            return self.0.remove(&key).is_some();
        };
        let template = Arc::new(template);
        self.0.insert(key, template.clone()) != Some(template)
    }

    /// Returns the templates whose pods would use a claim.
    pub fn using(&self, claim: &Key) -> Vec<Arc<Template>> {
        self.0
            .range(Key::new(&*claim.namespace, "")..)
            .take_while(|(key, _)| key.namespace == claim.namespace)
            .filter(|(_, template)| template.user_of(&claim.name).is_some())
            .map(|(_, template)| template.clone())
            .collect()
    }
}

// === impl Workload ===

impl Workload for Deployment {
    fn pod_template(&self) -> Option<&PodTemplateSpec> {
        Some(&self.spec.template)
    }
}

impl Workload for ReplicaSet {
    fn pod_template(&self) -> Option<&PodTemplateSpec> {
        // A Deployment keeps the ReplicaSets of templates that it no longer uses.
        if self.controller().is_some() {
            return None;
        }
        self.spec.template.as_ref()
    }
}

impl Workload for StatefulSet {
    fn pod_template(&self) -> Option<&PodTemplateSpec> {
        Some(&self.spec.template)
    }

    fn claim_templates(&self) -> &[PersistentVolumeClaim] {
        self.spec
            .volume_claim_templates
            .as_deref()
            .unwrap_or_default()
    }
}

impl Workload for DaemonSet {
    fn pod_template(&self) -> Option<&PodTemplateSpec> {
        Some(&self.spec.template)
    }
}

impl Workload for Job {
    fn pod_template(&self) -> Option<&PodTemplateSpec> {
        if self.true_condition("Complete").is_some() || self.true_condition("Failed").is_some() {
            return None;
        }
        Some(&self.spec.as_ref()?.template)
    }
}

impl Workload for CronJob {
    fn pod_template(&self) -> Option<&PodTemplateSpec> {
        Some(&self.spec.job_template.spec.as_ref()?.template)
    }
}
