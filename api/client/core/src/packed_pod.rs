//! Pods as a server caches them: the parts that are equal in the pods of one template are stored once.
//!
//! A decoded [`Pod`] needs about 10 KB, because its types have room for every optional field. Replicas differ in little
//! more than their names, addresses and times. See docs/adr/060-packed-pods.md.

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::mem::take;
use std::sync::Arc;

use api_typed::json::FromJson;
use api_typed::object::{Object as _, ObjectKey};
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};

use crate::packed_object::Packed;
use crate::reflector::{AnyIndexer, CacheObject};
use crate::transform::{POD, skip_lists};

/// Number of cached pods before and after a pod with which it may share parts. The names of replicas have the same
/// prefix, so they are neighbors in the cache, and no table of templates has to be maintained.
const NEIGHBORS: usize = 2;

/// Length of a text that a pod does not have. No text is that long.
const MISSING: u32 = u32::MAX;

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
#[derive(Debug)]
struct OwnFields {
    /// Concatenation of the fields of [`for_each_text`]. One allocation needs half the memory of eight.
    texts: Box<str>,
    /// Length of each of these fields, or [`MISSING`].
    lengths: Box<[u32]>,
    /// Fields of [`times`].
    times: Box<[Option<Time>]>,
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
        self.own.restore(&mut pod);
        pod
    }

    /// Returns the namespace and the name.
    pub fn key(&self) -> &ObjectKey {
        &self.key
    }

    /// Returns the metadata without name, UID, resource version and times. It has the labels and the owners.
    pub fn shared_metadata(&self) -> &ObjectMeta {
        &self.metadata
    }
}

impl Packed<Pod> for PackedPod {
    fn key(&self) -> &ObjectKey {
        &self.key
    }

    fn revision(&self) -> Option<u64> {
        self.own.resource_version()?.parse().ok()
    }

    fn unpack(&self) -> Pod {
        Self::unpack(self)
    }
}

impl From<Pod> for PackedPod {
    fn from(mut pod: Pod) -> Self {
        pod.metadata.managed_fields = None;
        (POD.object)(&mut pod);
        let key = pod.key();
        let own = OwnFields::take_from(&mut pod);
        pod.metadata
            .owner_references
            .iter_mut()
            .for_each(Vec::shrink_to_fit);
        let containers = pod
            .spec
            .as_mut()
            .map(|spec| take(&mut spec.containers))
            .unwrap_or_default();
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
        Cow::Borrowed(self.own.resource_version().unwrap_or_default())
    }

    fn is_same_object(&self, other: &dyn CacheObject) -> bool {
        self.own.uid() == other.typed::<Self>().own.uid()
    }

    fn share_with_cache(&mut self, key: &ObjectKey, cache: &AnyIndexer) {
        self.key = key.clone();
        let others: Vec<&Self> = cache
            .around(key, NEIGHBORS)
            .map(|other| other.typed())
            .collect();
        share(
            &mut self.metadata,
            others.iter().map(|other| &other.metadata),
        );
        share(
            &mut self.containers,
            others.iter().map(|other| &other.containers),
        );
        if let Some(spec) = &mut self.spec {
            share(spec, others.iter().filter_map(|other| other.spec.as_ref()));
        }
        if let Some(status) = &mut self.status {
            share(
                status,
                others.iter().filter_map(|other| other.status.as_ref()),
            );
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
    /// Moves the fields out of a pod.
    fn take_from(pod: &mut Pod) -> Self {
        let mut texts = String::with_capacity(256);
        let mut lengths = Vec::with_capacity(8);
        for_each_text(pod, |field| {
            let text = field.take();
            // The API server accepts no object that comes near this size.
            lengths.push(
                text.as_ref()
                    .and_then(|text| u32::try_from(text.len()).ok())
                    .unwrap_or(MISSING),
            );
            texts.push_str(text.as_deref().unwrap_or_default());
        });
        let times = times(pod).map(Option::take).collect();
        Self {
            texts: texts.as_str().into(),
            lengths: lengths.into(),
            times,
        }
    }

    /// Copies the fields into a pod that is equal to the one from which they were taken.
    fn restore(&self, pod: &mut Pod) {
        let mut texts = self.texts();
        for_each_text(pod, |field| {
            *field = texts.next().flatten().map(str::to_owned)
        });
        times(pod)
            .zip(&self.times)
            .for_each(|(field, time)| field.clone_from(time));
    }

    fn texts(&self) -> impl Iterator<Item = Option<&str>> {
        let mut rest = &*self.texts;
        self.lengths.iter().map(move |&length| {
            let text;
            (text, rest) = rest.split_at_checked(usize::try_from(length).ok()?)?;
            Some(text)
        })
    }

    fn resource_version(&self) -> Option<&str> {
        self.texts().next().flatten()
    }

    fn uid(&self) -> Option<&str> {
        self.texts().nth(1).flatten()
    }
}

/// Visits the resource version, the UID, the name, the node and the addresses of a pod. Packing and unpacking both use
/// it, so that neither can miss a field.
fn for_each_text(pod: &mut Pod, mut visit: impl FnMut(&mut Option<String>)) {
    visit(&mut pod.metadata.resource_version);
    visit(&mut pod.metadata.uid);
    visit(&mut pod.metadata.name);
    if let Some(spec) = &mut pod.spec {
        visit(&mut spec.node_name);
    }
    let Some(status) = &mut pod.status else {
        return;
    };
    visit(&mut status.host_ip);
    visit(&mut status.pod_ip);
    let hosts = status
        .host_ips
        .iter_mut()
        .flatten()
        .map(|host| &mut host.ip);
    for address in hosts.chain(status.pod_ips.iter_mut().flatten().map(|pod| &mut pod.ip)) {
        let mut field = Some(take(address));
        visit(&mut field);
        *address = field.unwrap_or_default();
    }
}

/// Returns the times of a pod's creation and deletion, and the times of its status.
fn times(pod: &mut Pod) -> impl Iterator<Item = &mut Option<Time>> {
    let metadata = [
        &mut pod.metadata.creation_timestamp,
        &mut pod.metadata.deletion_timestamp,
    ];
    metadata
        .into_iter()
        .chain(pod.status.iter_mut().flat_map(status_times))
}

/// Returns the start time of a pod, and the times of its conditions and of the containers that have exited.
fn status_times(status: &mut PodStatus) -> impl Iterator<Item = &mut Option<Time>> {
    let conditions = status
        .conditions
        .iter_mut()
        .flatten()
        .map(|condition| &mut condition.last_transition_time);
    let containers = status
        .init_container_statuses
        .iter_mut()
        .chain(&mut status.container_statuses)
        .flatten();
    let exits = containers.filter_map(|container| container.state.as_mut()?.terminated.as_mut());
    let exits = exits.flat_map(|exit| [&mut exit.started_at, &mut exit.finished_at]);
    std::iter::once(&mut status.start_time)
        .chain(conditions)
        .chain(exits)
}
