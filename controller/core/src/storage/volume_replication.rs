//! Places the replicas of local volumes, and decides which node is the primary:
//! `docs/adr/076-replicated-volumes.md`.
//!
//! A reconcile first changes the records. The next one finds them in the cache, and copies them to
//! the Nodes. So no node acts on a record that is not stored.
//!
//! # Terms
//!
//! - The *primary* is the node on which pods use a volume. Another node holds the *replica*.
//! - The *record*, an annotation of the PersistentVolume, names these nodes, and the *former* nodes
//!   that must still clean up. Its *epoch* increases when the roles change.
//! - An *assignment* is a copy of the record on a Node. The node answers with a *report*, which
//!   only counts for the epoch that it names.
//! - A *group* is a set of volumes that move together, because a workload uses several of them.
//! - A *successor* gets a copy beside the replica, and replaces the replica when it is current.
//! - A *takeover* changes the primary. A *switchover* first copies all writes. A *failover* or a
//!   *forced* takeover can lose the last writes.
//! - A *standby* is a replica that may take over automatically, because the primary has promised
//!   to fence itself.

mod assignments;
mod failover;
mod fit;
mod group;
mod nodes;
mod placement;
mod protection;
mod requests;
mod succession;
mod takeover;
mod templates;
#[cfg(test)]
mod tests;
mod transition;
mod volume;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::rbac::{READ, Rule};
use api_typed::load_balancer::internal_ips;
use api_typed::local_volume::{DRIVER, Space};
use api_typed::object::Object as _;
use api_typed::pod::{is_terminal, node_name};
use api_typed::replication::LEAVING;
use api_typed::storage;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;

use self::nodes::{Nodes, Timers};
use self::templates::{Templates, Workload};
use self::volume::{Volume, is_relevant};
use crate::cluster::pod_gc::mark_failed;
use crate::cluster::taint_eviction::add_disruption_target;
use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, ControllerState, rule};
use crate::framework::heartbeats::HeartbeatPoll;
use crate::framework::node::lifecycle_state;
use crate::framework::plan::{Plan, delete_with};
use crate::framework::time::add_seconds;
use crate::framework::watches::{Change, Watches};
use crate::storage::binding::volume_of;

/// Message of the condition of a pod that must follow its volume.
const POD_MESSAGE: &str = "Its volume moves to another node";

/// Controller of replicated volumes. It has one key, because all volumes share the Nodes and their
/// space.
#[derive(Default)]
pub struct VolumeReplicationController {
    tracked: ControllerState<Tracked>,
    timers: ControllerState<Timers>,
}

/// Objects that take part in a replication. Without any, no change causes a reconcile.
#[derive(Clone, Default)]
struct Tracked {
    volumes: BTreeSet<Key>,
    /// Nodes with an assignment or a report.
    nodes: BTreeSet<Key>,
    /// Minimum time since the last heartbeat of each of these nodes.
    silence: BTreeMap<Key, Duration>,
    templates: Templates,
    /// Pods with required anti-affinity.
    repelling: imbl::OrdSet<Key>,
}

impl Controller for VolumeReplicationController {
    const NAME: &'static str = "volume-replication-controller";
    const EVENT_SOURCE: &'static str = DRIVER;
    const RULES: &'static [Rule] = &[
        rule(
            "",
            &["nodes", "persistentvolumes"],
            &["get", "list", "patch", "watch"],
        ),
        rule("", &["namespaces", "persistentvolumeclaims"], READ),
        rule("", &["pods"], &["delete", "get", "list", "watch"]),
        rule("", &["pods/status"], &["patch"]),
        rule(
            "apps",
            &["daemonsets", "deployments", "replicasets", "statefulsets"],
            READ,
        ),
        rule("batch", &["cronjobs", "jobs"], READ),
        rule("storage.k8s.io", &["storageclasses"], READ),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.heartbeats(|this, poll, _| this.observe_heartbeats(poll));
        w.maps::<Node>(Self::node_changed)
            .maps::<PersistentVolume>(|this, change| {
                let mut tracked = this.tracked.lock();
                let was_tracked = tracked.volumes.contains(&change.key());
                change.track(&mut tracked.volumes, |volume| {
                    is_relevant(&change.cache, volume)
                });
                keys_if(was_tracked || tracked.volumes.contains(&change.key()))
            })
            .maps::<PersistentVolumeClaim>(|this, change| {
                let volume = volume_of(&change.cache, change.object);
                keys_if(volume.is_some_and(|volume| this.track(&change.cache, volume)))
            })
            .maps::<StorageClass>(|this, change| {
                let mut is_any_tracked = false;
                for volume in change.cache.all::<PersistentVolume>() {
                    is_any_tracked |= this.track(&change.cache, volume);
                }
                keys_if(is_any_tracked)
            })
            .maps::<Pod>(Self::pod_changed)
            .maps::<CronJob>(Self::workload_changed)
            .maps::<DaemonSet>(Self::workload_changed)
            .maps::<Deployment>(Self::workload_changed)
            .maps::<Job>(Self::workload_changed)
            .maps::<ReplicaSet>(Self::workload_changed)
            .maps::<StatefulSet>(Self::workload_changed)
            .reads::<Namespace>();
    }

    fn reconcile(&self, cache: &Cache, _: &Key, cx: &mut Context) -> Plan {
        let tracked = self.tracked.lock().clone();
        let mut timers = self.timers.lock();
        let mut nodes = Nodes::new(
            *cache,
            tracked.silence,
            std::mem::take(&mut *timers),
            cx.moment,
        );
        nodes.templates = tracked.templates;
        nodes.fits.repelling = tracked.repelling;

        // Decide the next record of each volume.
        let objects = tracked
            .volumes
            .iter()
            .filter_map(|key| cache.get::<PersistentVolume>(key));
        let (mut volumes, replicated): (Vec<Volume>, Vec<Volume>) = objects
            .filter_map(|volume| Volume::read(volume, &nodes))
            .partition(|volume| volume.is_ending(&nodes));
        for volume in &mut volumes {
            volume.end_replication(&nodes);
        }
        for volume in volumes.iter().chain(&replicated) {
            if volume.record.is_assigned() {
                for node in volume.record.nodes() {
                    nodes.assign(node);
                }
            }
        }
        for mut group in group::groups(replicated, cache) {
            group.advance(&mut nodes, cx.now);
            volumes.append(&mut group.volumes);
        }
        for volume in &mut volumes {
            volume.observe_protection(&nodes, cx.now);
        }
        *timers = std::mem::take(&mut nodes.timers);

        let mut writes =
            match assignments::writes(&volumes, &tracked.nodes, &mut nodes, cx.live_reads) {
                Ok(writes) => writes,
                Err(live_reads) => return Plan::with_live_reads(live_reads),
            };
        writes.extend(volumes.iter().filter_map(|volume| volume.write(&nodes)));

        // Delete the pods that must follow their volumes, each pod only once.
        let deletions: BTreeMap<_, _> = volumes
            .iter()
            .flat_map(|volume| volume.pod_deletions(&nodes))
            .map(|deletion| (deletion.pod.key(), deletion))
            .collect();
        let mut deletes = Vec::new();
        for volume::PodDeletion { pod, grace_seconds } in deletions.into_values() {
            // Update the status first: a Job only replaces a pod that has ended, and its failure
            // policy can ignore a pod that is marked as disrupted.
            if grace_seconds.is_none() {
                writes.push(add_disruption_target(
                    pod,
                    "DeletionByVolumeMove",
                    POD_MESSAGE,
                    cx.now,
                ));
            } else if !is_terminal(pod) {
                writes.push(mark_failed(pod, POD_MESSAGE, cx.now));
            }
            deletes.push(delete_with::<Pod>(&pod.metadata, grace_seconds, None));
        }

        let mut plan = Plan {
            has_next_stage: !writes.is_empty(),
            ..Plan::default()
        };
        if nodes.needs_requeue {
            plan.requeue_at(add_seconds(cx.now, 1));
        }
        plan.push_parallel(writes);
        plan.push_parallel(deletes);
        plan
    }
}

impl VolumeReplicationController {
    /// Tracks a volume if it is replicated or should be. Returns whether it is.
    fn track(&self, cache: &Cache, volume: &PersistentVolume) -> bool {
        let is_relevant = is_relevant(cache, volume);
        if is_relevant {
            self.tracked.lock().volumes.insert(volume.key());
        }
        is_relevant
    }

    fn node_changed(&self, change: &Change<Node>) -> Vec<Key> {
        let mut tracked = self.tracked.lock();
        change.track(&mut tracked.nodes, |node| {
            assignments::annotations(node).next().is_some() || node.annotation(LEAVING).is_some()
        });

        if tracked.volumes.is_empty() && tracked.nodes.is_empty() {
            return Vec::new();
        }

        let is_relevant = change.differs(|node| assignments::annotations(node).collect::<Vec<_>>())
            || change.differs(|node| (lifecycle_state(node), &node.metadata.labels))
            || change.differs(|node| node.annotation(LEAVING))
            || change.differs(|node| node.status.as_ref()?.allocatable.as_ref())
            || change.differs(|node| (Space::of(node), internal_ips(node).next()));
        keys_if(is_relevant)
    }

    fn workload_changed<K: Workload>(&self, change: &Change<K>) -> Vec<Key> {
        let mut tracked = self.tracked.lock();
        let has_changed = tracked.templates.update(change);
        keys_if(has_changed && !tracked.volumes.is_empty())
    }

    fn pod_changed(&self, change: &Change<Pod>) -> Vec<Key> {
        let mut tracked = self.tracked.lock();
        if change
            .new
            .is_some_and(|pod| fit::anti_affinity_terms(pod).is_some())
        {
            tracked.repelling.insert(change.key());
        } else if !tracked.repelling.is_empty() {
            tracked.repelling.remove(&change.key());
        }

        // Any pod can take or free the room that the pods of a volume would need.
        if !tracked.nodes.is_empty()
            && node_name(change.object).is_some()
            && change.differs(|pod| {
                (
                    is_terminal(pod),
                    pod.is_terminating(),
                    &pod.metadata.labels,
                    &pod.spec,
                )
            })
        {
            return keys_if(true);
        }

        let mut volumes = storage::pod_claim_keys(change.object).filter_map(|key| {
            volume_of(
                &change.cache,
                change.cache.get::<PersistentVolumeClaim>(&key)?,
            )
        });
        keys_if(
            !tracked.volumes.is_empty()
                && volumes.any(|volume| tracked.volumes.contains(&volume.key())),
        )
    }

    /// Records for how long each tracked node has sent no heartbeat. Every server measures this, so
    /// the time does not start again with a new leader.
    fn observe_heartbeats(&self, poll: &HeartbeatPoll) -> Vec<Key> {
        let tracked = &mut *self.tracked.lock();
        tracked.silence.clear();
        if let HeartbeatPoll::Report(report) = poll {
            for node in &tracked.nodes {
                let millis = report
                    .silence_millis
                    .get(&*node.name)
                    .unwrap_or(&report.uptime_millis);
                tracked
                    .silence
                    .insert(node.clone(), Duration::from_millis(*millis));
            }
        }
        Vec::new()
    }
}

/// Returns the only key if a reconcile is needed.
fn keys_if(is_needed: bool) -> Vec<Key> {
    if is_needed {
        vec![Key::cluster("replicas")]
    } else {
        Vec::new()
    }
}
