//! Asks the scheduler's core whether the pods of a group would fit on another node.
//!
//! Each question gets a [`SchedulerCache`] of its own, with only the objects that can affect the
//! answer. So its cost does not usually depend on the size of the cluster.
//!
//! The cordon and the conditions of the node are left out: they end without a change of the
//! workload, and must not cause a full copy. Devices from ResourceClaims are left out too, because
//! the next pod gets other claims.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::component::taints::{NO_SCHEDULE, Taint, UNREACHABLE};
use api_typed::local_volume::node_of;
use api_typed::node::is_condition_taint;
use api_typed::object::Object as _;
use api_typed::pod::node_name;
use api_typed::shared_volume::{has_nfs, is_server, is_shared};
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolumeClaim, Pod, PodAffinityTerm};
use scheduler_core::node::NodeInfo;
use scheduler_core::{Misfit, PodInfo, SchedulerCache, StorageChange, StorageObject};

use super::group::Group;
use super::nodes::Nodes;
use crate::framework::cache::{Cache, Key};
use crate::storage::binding::volume_of;

/// Why the pods would move.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// The primary is lost or drained, so the pods of its other groups move too.
    Outage,
    /// A user moves this group, and may move other volumes of its pods next.
    Request,
}

/// What the questions of one reconcile share.
#[derive(Default)]
pub(super) struct Fits {
    /// Pods with required anti-affinity, which can keep a pod off other nodes than their own.
    pub repelling: imbl::OrdSet<Key>,
    /// Pods that were converted so far.
    converted: RefCell<BTreeMap<Key, Arc<PodInfo>>>,
    /// Pods that count on the room of a replica's node, by their primary and that node.
    reserved: BTreeMap<(String, String), Vec<Arc<PodInfo>>>,
}

/// Returns the required anti-affinity terms of a pod.
pub(super) fn anti_affinity_terms(pod: &Pod) -> Option<&[PodAffinityTerm]> {
    let affinity = pod.spec.as_ref()?.affinity.as_ref()?;
    let rules = affinity.pod_anti_affinity.as_ref()?;
    rules
        .required_during_scheduling_ignored_during_execution
        .as_deref()
}

fn affinity_terms(pod: &Pod) -> Option<&[PodAffinityTerm]> {
    let affinity = pod.spec.as_ref()?.affinity.as_ref()?;
    let rules = affinity.pod_affinity.as_ref()?;
    rules
        .required_during_scheduling_ignored_during_execution
        .as_deref()
}

/// Returns how a message names a pod, or the pod of a template.
pub(super) fn pod_phrase(name: &str) -> String {
    if name.contains('/') {
        format!("the pod of {name}")
    } else {
        format!("pod {name}")
    }
}

/// Returns a sentence about a pod that does not fit on a node.
pub(super) fn describe(misfit: &Misfit, node: &str) -> String {
    let reasons: Vec<String> = misfit.reasons.iter().map(ToString::to_string).collect();
    format!(
        "{} cannot run on node {node}: {}",
        pod_phrase(&misfit.pod.name),
        reasons.join(", ").replace("node(s) ", "it ")
    )
}

/// Returns a node as it will be when the pods leave `primary`.
fn node_info(node: &Node, primary: &str) -> NodeInfo {
    let mut info = NodeInfo::read(node);
    // Images only affect scores.
    info.images.clear();
    info.unschedulable = false;
    info.taints.retain(|taint| !is_condition_taint(&taint.key));

    // Spread constraints can ignore a tainted node.
    if node.name() == primary {
        info.taints.push(Taint {
            key: UNREACHABLE.to_owned(),
            value: String::new(),
            effect: NO_SCHEDULE.to_owned(),
        });
    }
    info
}

/// Adds a claim and its volume to the scheduler's cache. Returns `false` instead if the claim has
/// no volume, or a local volume on `primary`.
fn add_claim(scheduler: &mut SchedulerCache, cache: &Cache, key: &Key, primary: &str) -> bool {
    let Some(claim) = cache.get::<PersistentVolumeClaim>(key) else {
        return false;
    };
    let Some(volume) = volume_of(cache, claim) else {
        return false;
    };
    if node_of(volume) == Some(primary) {
        return false;
    }

    for object in [
        StorageObject::Claim(claim.clone()),
        StorageObject::Volume(Arc::new(volume.clone())),
    ] {
        scheduler.apply_storage(&StorageChange {
            object,
            is_deleted: false,
        });
    }
    true
}

// === impl Fits ===

impl Fits {
    fn convert(&self, pod: &Pod) -> Arc<PodInfo> {
        let mut converted = self.converted.borrow_mut();
        let entry = converted.entry(pod.key());
        entry
            .or_insert_with(|| Arc::new(PodInfo::read(pod)))
            .clone()
    }

    /// Returns the pod that would replace `pod`.
    fn replacement(&self, pod: &Pod) -> PodInfo {
        let mut info = PodInfo::clone(&self.convert(pod));
        info.node = None;
        info.terminating = false;
        info.surge_until = 0;
        info.claims.retain(|claim| !claim.is_ephemeral);
        info.device_claims.clear();
        if info.extended_claim.take().is_some() {
            info.requests.exact.extended.clear();
        }
        info
    }

    /// Returns a cache with the nodes and the placed pods that decide whether `pods` fit on `node`.
    fn surroundings(
        &self,
        cache: &Cache,
        pods: &[&Pod],
        primary: &str,
        node: &str,
    ) -> SchedulerCache {
        let mut others: Vec<&Arc<Pod>> = cache.on_node::<Pod>(node).collect();
        others.extend(
            self.repelling
                .iter()
                .filter_map(|key| cache.get::<Pod>(key)),
        );
        let mut names = BTreeSet::from([primary, node]);

        // Rules about other pods span nodes, and can span namespaces.
        let terms: Vec<&PodAffinityTerm> = pods
            .iter()
            .flat_map(|pod| [affinity_terms(pod), anti_affinity_terms(pod)])
            .flatten()
            .flatten()
            .collect();
        let has_spread = pods.iter().any(|pod| {
            self.convert(pod)
                .spread
                .iter()
                .any(|spread| spread.required)
        });
        let spans_namespaces = terms
            .iter()
            .any(|term| term.namespaces.is_some() || term.namespace_selector.is_some());
        if spans_namespaces {
            others.extend(cache.all::<Pod>());
        } else if (has_spread || !terms.is_empty())
            && let Some(pod) = pods.first()
        {
            others.extend(cache.in_namespace::<Pod>(pod.namespace()));
        }
        if has_spread {
            names.extend(cache.all::<Node>().map(|other| other.name()));
        }
        names.extend(others.iter().filter_map(|pod| node_name(pod)));

        let mut scheduler = SchedulerCache::new();
        for known in names
            .iter()
            .filter_map(|name| cache.named::<Node>("", name))
        {
            scheduler.set_node_info(node_info(known, primary));
        }

        let mut namespaces: BTreeSet<&str> = pods.iter().map(|pod| pod.namespace()).collect();
        namespaces.extend(others.iter().map(|pod| pod.namespace()));
        for name in namespaces {
            if let Some(namespace) = cache.named::<Namespace>("", name) {
                let labels = namespace.metadata.labels.clone().unwrap_or_default();
                scheduler.set_namespace(name, labels);
            }
        }

        for pod in others {
            if node_name(pod).is_some() && !pod.is_terminating() {
                scheduler.set_pod(self.convert(pod));
            }
        }
        scheduler
    }
}

// === impl Group ===

impl<'a> Group<'a> {
    /// Returns a pod that could not follow the volumes to a node.
    pub fn misfit(&self, nodes: &Nodes, node: &str, cause: Cause) -> Option<Misfit> {
        let pods = self.following_pods(nodes, node);
        if !pods.is_empty() || cause == Cause::Request {
            return self.check(nodes, &pods, node, cause).err();
        }

        // Workloads without pods need not run at the same time.
        self.template_pods()
            .into_iter()
            .find_map(|pod| self.check(nodes, &[pod], node, cause).err())
    }

    /// Keeps the later groups of this primary from counting on the room that the pods need.
    pub fn reserve_room(&self, nodes: &mut Nodes, node: &str) {
        for pod in self.following_pods(nodes, node) {
            let replacement = Arc::new(nodes.fits.replacement(pod));
            let key = (self.record().primary.clone(), node.to_owned());
            nodes
                .fits
                .reserved
                .entry(key)
                .or_default()
                .push(replacement);
        }
    }

    /// Returns the pods that would have to run together on `node`.
    fn following_pods(&self, nodes: &Nodes, node: &str) -> Vec<&'a Pod> {
        // With NFS, the clients of shared volumes can run on any node. Their server is not
        // scheduled. A pod with a user namespace cannot be a client.
        let is_served = nodes.get(node).is_some_and(has_nfs);
        let is_tied_to_volume = |pod: &Pod| {
            let host_users = pod.spec.as_ref().and_then(|spec| spec.host_users);
            let is_client = is_served && host_users != Some(false);
            self.volumes
                .iter()
                .filter(|volume| !(is_client && is_shared(volume.object)))
                .any(|volume| volume.pods.iter().any(|user| std::ptr::eq(*user, pod)))
        };
        let mut pods = self.pods();
        pods.retain(|pod| !is_server(pod) && is_tied_to_volume(pod));
        pods.sort_by_key(|pod| pod.key());
        pods.dedup_by_key(|pod| pod.key());

        // A pending pod beside running pods is usually the next version of a running pod. On a
        // cordoned primary, it replaces a pod that was evicted, which may still be terminating.
        let (mut following, pending): (Vec<&Pod>, Vec<&Pod>) =
            pods.into_iter().partition(|pod| node_name(pod).is_some());
        if following.is_empty() || nodes.is_cordoned(&self.record().primary) {
            for pod in pending {
                let has_sibling = pod.controller().is_some_and(|owner| {
                    following
                        .iter()
                        .any(|other| other.is_controlled_by(&owner.uid))
                });
                if !has_sibling {
                    following.push(pod);
                }
            }
        }
        following
    }

    fn check(&self, nodes: &Nodes, pods: &[&Pod], node: &str, cause: Cause) -> Result<(), Misfit> {
        let Nodes { cache, fits, .. } = nodes;
        let primary = self.record().primary.as_str();
        let mut scheduler = fits.surroundings(cache, pods, primary, node);

        if cause == Cause::Outage
            && let Some(reserved) = fits.reserved.get(&(primary.to_owned(), node.to_owned()))
        {
            for pod in reserved {
                scheduler.assume(pod, &Arc::from(node));
            }
        }

        // A volume on the primary either moves with the group, or is an obstacle of its own.
        let mut replacements = Vec::new();
        for pod in pods {
            let mut replacement = fits.replacement(pod);
            scheduler.remove_pod(&replacement.key);
            if cause == Cause::Request {
                replacement.claims.clear();
            }
            replacement
                .claims
                .retain(|claim| add_claim(&mut scheduler, cache, &claim.key, primary));
            replacements.push(Arc::new(replacement));
        }
        scheduler.assume_together(&replacements, node)
    }
}
