//! Provisions, expands and deletes the volumes of `local.orlop.dev` and their snapshots, like the
//! sidecars of a CSI driver do. The work on the disk is requested from the node: see
//! [`api_typed::local_volume`].
//!
//! A request to create a volume stays on the Node until a PersistentVolume records the file, or
//! until the node has deleted the file again. So there is no moment at which a crash could make the
//! cluster forget a file.

mod delete;
mod expand;
mod node_work;
mod provision;
mod snapshot;
#[cfg(test)]
mod tests;

use api::rbac::{READ, Rule};
use api_typed::local_volume::{NodeRequests, PLACEMENT, Placement, node_of};
use api_typed::object::Object as _;
use api_typed::snapshot::{
    GROUP as SNAPSHOT_GROUP, VolumeSnapshot, VolumeSnapshotClass, VolumeSnapshotContent,
    source_snapshot,
};
use api_typed::storage;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::json;

use self::node_work::NodeWork;
use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::plan::{Plan, merge_patch_at_revision};
use crate::framework::watches::Watches;
use crate::storage::binding::claim_of;
use crate::storage::snapshot_state::bound_content;

/// Controller of local volumes. A key without a namespace is a node, whose requests are all decided
/// together. A key with a namespace is a claim.
pub struct LocalVolumeController;

impl Controller for LocalVolumeController {
    const NAME: &'static str = "local-volume-controller";
    const EVENT_SOURCE: &'static str = api_typed::local_volume::DRIVER;
    const RULES: &'static [Rule] = &[
        rule(
            "",
            &["nodes", "persistentvolumeclaims"],
            &["get", "list", "patch", "watch"],
        ),
        rule("", &["persistentvolumeclaims/status"], &["patch"]),
        rule(
            "",
            &["persistentvolumes"],
            &["create", "delete", "get", "list", "patch", "watch"],
        ),
        rule("storage.k8s.io", &["storageclasses"], READ),
        rule("", &["pods"], READ),
        rule(
            SNAPSHOT_GROUP,
            &["volumesnapshotclasses", "volumesnapshots"],
            READ,
        ),
        rule(
            SNAPSHOT_GROUP,
            &["volumesnapshotcontents"],
            &["get", "list", "patch", "watch"],
        ),
        rule(
            SNAPSHOT_GROUP,
            &["volumesnapshotcontents/status"],
            &["patch"],
        ),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<Node>()
            .when(|change| change.differs(NodeRequests::of))
            .maps::<PersistentVolumeClaim>(|_, change| {
                let states = change.old.into_iter().chain([change.object]);
                let mut keys: Vec<Key> = states
                    .flat_map(|claim| keys_for_claim(&change.cache, claim))
                    .collect();

                // A snapshot that is being deleted may have waited for this claim.
                if let Some(key) = source_snapshot(change.object)
                    && let Some(snapshot) = change.cache.get::<VolumeSnapshot>(&key)
                    && let Some(content) = bound_content(snapshot, &change.cache)
                    && let Some(handle) = content.handle()
                {
                    keys.push(Key::cluster(handle.node));
                }
                keys
            })
            .maps::<PersistentVolume>(|_, change| {
                // A node that the volume has left may still have a request for it.
                let states = change.old.into_iter().chain([change.object]);
                states
                    .filter_map(|volume| node_of(volume))
                    .map(Key::cluster)
                    .collect()
            })
            .maps::<StorageClass>(|_, change| {
                let claims = change
                    .cache
                    .all::<PersistentVolumeClaim>()
                    .filter(|claim| provision::is_waiting(claim));
                claims
                    .flat_map(|claim| keys_for_claim(&change.cache, claim))
                    .collect()
            })
            .maps::<VolumeSnapshotContent>(|_, change| {
                keys_for_snapshot(
                    &change.cache,
                    &change.object.snapshot_key(),
                    Some(change.object),
                )
            })
            .maps::<VolumeSnapshot>(|_, change| {
                let content = change
                    .cache
                    .get::<VolumeSnapshotContent>(&change.object.content_key());
                keys_for_snapshot(&change.cache, &change.key(), content.map(AsRef::as_ref))
            })
            .reads::<VolumeSnapshotClass>()
            .reads::<Pod>();
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        if !key.namespace.is_empty() {
            return match cache.get::<PersistentVolumeClaim>(key) {
                Some(claim) => reconcile_claim(cache, claim, cx),
                None => Plan::default(),
            };
        }

        // The key is a node. Provision the claims that wait for it.
        let mut work = NodeWork::new(cache, key, cx.now);
        for claim in cache.all::<PersistentVolumeClaim>() {
            if storage::selected_node(claim) == Some(&key.name) && provision::is_waiting(claim) {
                provision::provision(cache, claim, &mut work);
            }
        }

        // Expand its bound volumes, and reclaim those that neither a claim nor a snapshot needs.
        let snapshot_sources = snapshot::reconcile(cache, &mut work);
        for volume in cache
            .all::<PersistentVolume>()
            .filter(|volume| node_of(volume) == Some(&key.name))
        {
            match claim_of(cache, volume) {
                Some(claim) => expand::expand(volume, claim, &mut work),
                None if is_being_bound(cache, volume)
                    || snapshot_sources.contains(volume.name()) => {}
                None => delete::reclaim(volume, &mut work),
            }
        }

        work.into_plan(cache, cx)
    }
}

/// Returns the keys that depend on a claim.
fn keys_for_claim(cache: &Cache, claim: &PersistentVolumeClaim) -> Vec<Key> {
    let volume = storage::volume_name(claim)
        .and_then(|name| cache.get::<PersistentVolume>(&Key::cluster(name)));
    let is_waiting = provision::is_waiting(claim);

    let mut keys = Vec::new();
    if let Some(node) = volume.and_then(|volume| node_of(volume)) {
        keys.push(Key::cluster(node));
    } else if is_waiting && let Some(node) = storage::selected_node(claim) {
        keys.push(Key::cluster(node));
    }
    if is_waiting || claim.annotation(PLACEMENT).is_some() {
        keys.push(claim.key());
    }
    keys
}

/// Returns the keys that depend on a snapshot: the node of its content, and the keys of the claims
/// that wait for it.
fn keys_for_snapshot(
    cache: &Cache,
    snapshot: &Key,
    content: Option<&VolumeSnapshotContent>,
) -> Vec<Key> {
    let claims = cache.in_namespace::<PersistentVolumeClaim>(&snapshot.namespace);
    let restored = claims.filter(|claim| source_snapshot(claim).as_ref() == Some(snapshot));
    let mut keys: Vec<Key> = restored
        .flat_map(|claim| keys_for_claim(cache, claim))
        .collect();

    if let Some(content) = content
        && let Some(node) = snapshot::content_node(cache, content)
    {
        keys.push(Key::cluster(node));
    }
    keys
}

/// Whether the binder has reserved a volume for a claim, but has not updated the claim yet.
fn is_being_bound(cache: &Cache, volume: &PersistentVolume) -> bool {
    let claim = storage::claim_key(volume).and_then(|key| cache.get::<PersistentVolumeClaim>(&key));
    claim.is_some_and(|claim| {
        storage::is_reserved_for(volume, claim) && storage::volume_name(claim).is_none()
    })
}

/// Explains why a claim that has no node cannot be provisioned, and removes its [`Placement`] when
/// that has expired.
fn reconcile_claim(cache: &Cache, claim: &PersistentVolumeClaim, cx: &Context) -> Plan {
    let mut plan = Plan::default();
    if provision::is_waiting(claim)
        && storage::selected_node(claim).is_none()
        && let Err(error) = provision::resolve_inputs(cache, claim)
    {
        plan.events
            .push(provision::failure_event(claim, error.to_string()));
    }

    let Some(placement) = Placement::of(claim) else {
        return plan;
    };
    if storage::volume_name(claim).is_some() || plan.is_due(placement.until, cx.now) {
        let body = json!({"metadata": {"annotations": {PLACEMENT: null}}});
        plan.push_sequential(merge_patch_at_revision::<PersistentVolumeClaim>(
            &claim.metadata,
            None,
            body,
        ));
    }
    plan
}
