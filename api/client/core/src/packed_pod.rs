//! Pods as a server caches them: the parts that are equal in the pods of one template are stored once.
//!
//! A decoded [`Pod`] needs about 10 KB, because its types have room for every optional field. Replicas differ in little
//! more than their names, addresses and times. See docs/adr/060-packed-pods.md.

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::mem::{swap, take};
use std::sync::Arc;

use api_typed::json::FromJson;
use api_typed::object::{Object as _, ObjectKey};
use k8s_openapi::api::core::v1::{Container, HostIP, Pod, PodIP, PodSpec, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};

use crate::reflector::{CacheObject, Indexer};
use crate::transform::{POD, skip_lists};

/// Number of cached pods before and after a pod with which it may share parts. The names of replicas have the same
/// prefix, so they are neighbors in the cache, and no table of templates has to be maintained.
const NEIGHBORS: usize = 2;

/// Pod after the transform [`POD`], in parts that other pods can share. [`PackedPod::unpack`] restores it exactly.
#[derive(Debug)]
pub struct PackedPod {
    key: ObjectKey,
    own: OwnFields,
    metadata: Arc<ObjectMeta>,
    /// Without the containers. They are often equal when the rest is not, as in a StatefulSet or a DaemonSet.
    spec: Option<Arc<PodSpec>>,
    containers: Arc<Vec<Container>>,
    status: Option<Arc<PodStatus>>,
}

/// Fields in which the replicas of a template differ.
#[derive(Clone, Debug, Default)]
struct OwnFields {
    name: Option<String>,
    uid: Option<String>,
    resource_version: Option<String>,
    creation_timestamp: Option<Time>,
    deletion_timestamp: Option<Time>,
    node_name: Option<String>,
    host_ip: Option<String>,
    host_ips: Option<Vec<HostIP>>,
    pod_ip: Option<String>,
    pod_ips: Option<Vec<PodIP>>,
    /// See [`status_times`].
    status_times: Vec<Option<Time>>,
}

// === impl PackedPod ===

impl PackedPod {
    /// Returns a copy of the pod. This takes a few microseconds, much less than decoding it.
    pub fn unpack(&self) -> Pod {
        let mut pod = Pod {
            metadata: ObjectMeta::clone(&self.metadata),
            spec: self.spec.as_deref().cloned(),
            status: self.status.as_deref().cloned(),
        };
        if let Some(spec) = &mut pod.spec {
            spec.containers = self.containers.to_vec();
        }
        self.own.clone().swap_with(&mut pod);
        pod
    }

    /// Returns the namespace and the name.
    pub fn key(&self) -> &ObjectKey {
        &self.key
    }

    /// Returns the resource version as a number.
    pub fn revision(&self) -> Option<u64> {
        self.own.resource_version.as_ref()?.parse().ok()
    }

    /// Returns the metadata without name, UID, resource version and times. It has the labels and the owners.
    pub fn shared_metadata(&self) -> &ObjectMeta {
        &self.metadata
    }
}

impl From<Pod> for PackedPod {
    fn from(mut pod: Pod) -> Self {
        pod.metadata.managed_fields = None;
        (POD.object)(&mut pod);
        let (key, mut own) = (pod.key(), OwnFields::default());
        own.swap_with(&mut pod);
        own.host_ips.iter_mut().for_each(Vec::shrink_to_fit);
        own.pod_ips.iter_mut().for_each(Vec::shrink_to_fit);
        let containers = pod.spec.as_mut().map(|spec| take(&mut spec.containers)).unwrap_or_default();
        Self {
            key,
            own,
            metadata: Arc::new(pod.metadata),
            spec: pod.spec.map(Arc::new),
            containers: Arc::new(containers),
            status: pod.status.map(Arc::new),
        }
    }
}

impl FromJson for PackedPod {
    fn from_json(json: &str) -> Result<Self, serde_json::Error> {
        Pod::from_json(&skip_lists(json, POD.lists)).map(Self::from)
    }
}

impl CacheObject for PackedPod {
    fn identity(&self) -> ObjectKey {
        self.key.clone()
    }

    fn version(&self) -> Cow<'_, str> {
        Cow::Borrowed(self.own.resource_version.as_deref().unwrap_or_default())
    }

    fn is_same_object(&self, other: &Self) -> bool {
        self.own.uid == other.own.uid
    }

    fn share_with_cache(&mut self, key: &ObjectKey, cache: &Indexer<Self>) {
        self.key = key.clone();
        let others: Vec<&Arc<Self>> = cache.around(key, NEIGHBORS).collect();
        share(&mut self.metadata, others.iter().map(|other| &other.metadata));
        share(&mut self.containers, others.iter().map(|other| &other.containers));
        if let Some(spec) = &mut self.spec {
            share(spec, others.iter().filter_map(|other| other.spec.as_ref()));
        }
        if let Some(status) = &mut self.status {
            share(status, others.iter().filter_map(|other| other.status.as_ref()));
        }
    }
}

/// Replaces a part by the first equal one.
fn share<'a, T: PartialEq + 'a>(part: &mut Arc<T>, mut others: impl Iterator<Item = &'a Arc<T>>) {
    if let Some(equal) = others.find(|other| T::eq(other, part)) {
        *part = Arc::clone(equal);
    }
}

// === impl OwnFields ===

impl OwnFields {
    /// Exchanges the fields with those of a pod. This both packs and unpacks, so that neither can miss a field.
    fn swap_with(&mut self, pod: &mut Pod) {
        swap(&mut self.name, &mut pod.metadata.name);
        swap(&mut self.uid, &mut pod.metadata.uid);
        swap(&mut self.resource_version, &mut pod.metadata.resource_version);
        swap(&mut self.creation_timestamp, &mut pod.metadata.creation_timestamp);
        swap(&mut self.deletion_timestamp, &mut pod.metadata.deletion_timestamp);
        if let Some(spec) = &mut pod.spec {
            swap(&mut self.node_name, &mut spec.node_name);
        }
        let Some(status) = &mut pod.status else { return };
        swap(&mut self.host_ip, &mut status.host_ip);
        swap(&mut self.host_ips, &mut status.host_ips);
        swap(&mut self.pod_ip, &mut status.pod_ip);
        swap(&mut self.pod_ips, &mut status.pod_ips);
        if self.status_times.is_empty() {
            self.status_times = vec![None; status_times(status).count()];
        }
        self.status_times.iter_mut().zip(status_times(status)).for_each(|(own, time)| swap(own, time));
    }
}

/// Returns the start time of a pod, and the times of its conditions and of the containers that have exited.
fn status_times(status: &mut PodStatus) -> impl Iterator<Item = &mut Option<Time>> {
    let conditions =
        status.conditions.iter_mut().flatten().map(|condition| &mut condition.last_transition_time);
    let containers =
        status.init_container_statuses.iter_mut().chain(&mut status.container_statuses).flatten();
    let exits = containers.filter_map(|container| container.state.as_mut()?.terminated.as_mut());
    let exits = exits.flat_map(|exit| [&mut exit.started_at, &mut exit.finished_at]);
    std::iter::once(&mut status.start_time).chain(conditions).chain(exits)
}
