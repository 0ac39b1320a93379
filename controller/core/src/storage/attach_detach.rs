//! Attach/detach controller: creates the VolumeAttachments that attach CSI volumes to the nodes of
//! their pods. The driver's attacher does the work, and keeps a deleted attachment until the volume
//! is detached.
//!
//! There are two sorts of keys, so that decisions which must not be concurrent have the same key:
//!
//! - A volume key creates the attachments of one volume, and keeps it off a second node
//!   ([`attach`]).
//! - A node key lists the attached volumes in the status of one node, and deletes its attachments
//!   ([`detach`]).

mod attach;
mod detach;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use api::component::storage::attachment_name;
use api::rbac::{READ, Rule};
use api_typed::object::Object;
use api_typed::pod::{is_terminal, node_name};
use api_typed::storage::{
    bound_volume_name, claim_key, csi_source, is_bound_to, pod_claim_keys, pod_claims, unique_name,
};
use client_core::clock::ClockStep;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::{CSIDriver, VolumeAttachment};

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, ControllerState, rule};
use crate::framework::plan::Plan;
use crate::framework::watches::{Change, Watches};

/// Namespace of node keys. A volume key has no namespace, and holds the volume's unique name.
const NODE_KEY_NAMESPACE: &str = "node";

/// Controller of VolumeAttachments.
#[derive(Default)]
pub struct AttachDetachController {
    /// What the controller remembers about the nodes that have attachments to delete.
    detaches: ControllerState<BTreeMap<Key, detach::PendingDetaches>>,
}

/// Volume that must be attached to a node, because a pod there uses it.
struct RequiredVolume<'a> {
    pod: &'a Pod,
    node: &'a str,
    volume: &'a PersistentVolume,
    driver: &'a str,
    handle: &'a str,
}

impl Controller for AttachDetachController {
    const NAME: &'static str = "attachdetach-controller";
    const RULES: &'static [Rule] = &[
        rule(
            "",
            &[
                "nodes",
                "persistentvolumeclaims",
                "persistentvolumes",
                "pods",
            ],
            READ,
        ),
        rule("", &["nodes/status"], &["patch"]),
        rule("storage.k8s.io", &["csidrivers"], READ),
        rule(
            "storage.k8s.io",
            &["volumeattachments"],
            &["create", "delete", "get", "list", "watch"],
        ),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.maps::<Pod>(|_, change| {
            change
                .states()
                .flat_map(|pod| keys_for_pod(&change.cache, pod))
                .collect()
        })
        .when(|change| change.differs(|pod| (pod.uid(), node_name(pod), is_terminal(pod))))
        .maps::<PersistentVolumeClaim>(|_, change| keys_for_claim(&change.cache, &change.key()))
        .when(|change| change.differs(|claim| (claim.uid(), bound_volume_name(claim))))
        .maps::<PersistentVolume>(|_, change| {
            let claims = change.states().filter_map(|volume| claim_key(volume));
            claims
                .flat_map(|claim| keys_for_claim(&change.cache, &claim))
                .collect()
        })
        .maps::<CSIDriver>(|_, change| {
            let claims = change.cache.all::<PersistentVolumeClaim>();
            claims
                .flat_map(|claim| keys_for_claim(&change.cache, &claim.key()))
                .collect()
        })
        .when(|change| change.differs(Object::uid))
        .maps::<VolumeAttachment>(|_, change| keys_for_attachment(change))
        .maps::<Node>(|_, change| {
            let node = change.object.name();
            let mut keys = Vec::new();
            if change.is_created() {
                for pod in change.cache.on_node::<Pod>(node) {
                    keys.extend(keys_for_pod(&change.cache, pod));
                }
            }
            keys.push(Key::new(NODE_KEY_NAMESPACE, node));
            keys
        })
        .when(|change| change.differs(detach::NodeVolumes::from_node));
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        // A key without a namespace is a volume to attach. Any other is a node, from which volumes
        // may be detached.
        if key.namespace.is_empty() {
            return attach::reconcile(cache, key, cx);
        }

        let mut pending = self.detaches.lock().remove(key).unwrap_or_default();
        let plan = detach::reconcile(cache, &key.name, &mut pending, cx);
        if !pending.is_empty() {
            self.detaches.lock().insert(key.clone(), pending);
        }
        plan
    }

    fn clock_stepped(&self, step: ClockStep) {
        let mut detaches = self.detaches.lock();
        for detach in detaches.values_mut().flat_map(BTreeMap::values_mut) {
            step.shift(&mut detach.since);
        }
    }
}

/// Returns the keys of the node and the volumes of a pod, if it has both a node and claims.
fn keys_for_pod(cache: &Cache, pod: &Pod) -> Vec<Key> {
    let Some(node) = node_name(pod) else {
        return Vec::new();
    };
    if pod_claims(pod).next().is_none() {
        return Vec::new();
    }

    let volumes =
        pod_claim_keys(pod).flat_map(|claim| cache.referring_to::<PersistentVolume>(&claim));
    volumes
        .filter_map(|volume| unique_name(volume))
        .map(Key::cluster)
        .chain([Key::new(NODE_KEY_NAMESPACE, node)])
        .collect()
}

fn keys_for_claim(cache: &Cache, claim: &Key) -> Vec<Key> {
    cache
        .referring_to::<Pod>(claim)
        .flat_map(|pod| keys_for_pod(cache, pod))
        .collect()
}

fn keys_for_attachment(change: &Change<VolumeAttachment>) -> Vec<Key> {
    let spec = &change.object.spec;
    let mut keys = Vec::new();
    if let Some(name) = &spec.source.persistent_volume_name
        && let Some(volume) = change.cache.named::<PersistentVolume>("", name)
        && let Some(unique_name) = unique_name(volume)
    {
        keys.push(Key::cluster(unique_name));
    }
    keys.push(Key::new(NODE_KEY_NAMESPACE, spec.node_name.as_str()));
    keys
}

/// Returns whether the volumes of a driver must be attached. This is the default without a
/// CSIDriver.
fn requires_attach(cache: &Cache, driver: &str) -> bool {
    cache
        .named::<CSIDriver>("", driver)
        .is_none_or(|driver| driver.spec.attach_required != Some(false))
}

/// Returns the volumes that must be attached for a pod.
fn required_volumes<'a>(
    cache: Cache<'a>,
    pod: &'a Pod,
) -> impl Iterator<Item = RequiredVolume<'a>> {
    pod_claims(pod).filter_map(move |used| {
        if is_terminal(pod) {
            return None;
        }
        let node = node_name(pod)?;
        let claim = cache.named::<PersistentVolumeClaim>(pod.namespace(), &used.name)?;
        let volume = cache.named::<PersistentVolume>("", bound_volume_name(claim)?)?;
        let source = csi_source(volume)?;

        let may_use =
            is_bound_to(volume, claim) && (!used.is_ephemeral || claim.is_controlled_by(pod.uid()));
        if !may_use || !requires_attach(&cache, &source.driver) {
            return None;
        }

        Some(RequiredVolume {
            pod,
            node,
            volume,
            driver: &source.driver,
            handle: &source.volume_handle,
        })
    })
}

// === impl RequiredVolume ===

impl RequiredVolume<'_> {
    /// Returns the name that the attachment of the volume has on a node.
    fn attachment_on(&self, node: &str) -> String {
        attachment_name(self.handle, self.driver, node)
    }
}
