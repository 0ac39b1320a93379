//! Finds the volume of a claim, binds it, and reports why a claim is Pending or Lost.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use api::component::storage::{
    BETA_STORAGE_PROVISIONER, BIND_COMPLETED, BOUND_BY_CONTROLLER, PRE_RESIZE_CAPACITY,
    STORAGE_PROVISIONER,
};
use api_typed::object::Object as _;
use api_typed::pod::{is_terminal, node_name};
use api_typed::storage::{
    capacity_bytes, check_match, claim_class, claim_phase, claim_ref, claim_uid, default_class,
    find_class, is_available, is_reserved_for, match_rank, requested_bytes, reservation_patch,
    selected_node, volume_access_modes, volume_class, volume_name, volume_phase,
    waits_for_first_consumer,
};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::{Value, json};

use crate::framework::cache::{Cache, Key};
use crate::framework::plan::{EventInfo, Plan, PlannedWrite, merge_patch_at_revision};
use crate::framework::time::add_seconds;

/// Interval at which the event about a waiting claim is repeated, because events expire.
const EVENT_INTERVAL_SECONDS: i64 = 600;

/// State of one reconcile of a claim.
struct ClaimSync<'a> {
    cache: &'a Cache<'a>,
    claim: &'a PersistentVolumeClaim,
    plan: Plan,
}

pub(super) fn reconcile(cache: &Cache, claim: &PersistentVolumeClaim, now: Timestamp) -> Plan {
    let mut sync = ClaimSync {
        cache,
        claim,
        plan: Plan::default(),
    };
    match (claim.annotation(BIND_COMPLETED), volume_name(claim)) {
        (Some(_), Some(volume)) => sync.keep_bound(volume),
        (Some(_), None) => {
            sync.set_lost(
                "ClaimLost",
                "Bound claim has lost reference to PersistentVolume. Data on the volume is lost!",
            );
        }
        (None, _) if claim.is_terminating() => {}
        (None, Some(volume)) => sync.bind_requested(volume),
        (None, None) => sync.find_volume(),
    }

    if !sync.plan.events.is_empty() {
        sync.plan
            .requeue_at(add_seconds(now, EVENT_INTERVAL_SECONDS));
    }
    sync.plan
}

// === impl ClaimSync ===

impl ClaimSync<'_> {
    /// Handles a claim that names no volume.
    fn find_volume(&mut self) {
        let cache = self.cache;
        let claim = self.claim;
        let classes = || cache.all::<StorageClass>().map(AsRef::as_ref);
        let class = claim_class(claim).and_then(|name| find_class(name, classes()));
        // An alias is a class name, such as `standard`, that stands for the default class. An
        // existing volume with that class name is bound without waiting for a pod, as in
        // Kubernetes.
        let is_alias = class.is_some_and(|class| claim_class(claim) != Some(class.name()));
        let is_delayed = class.is_some_and(waits_for_first_consumer);

        // A volume that is reserved for the claim has priority over the available volumes.
        for volume in cache.referring_to::<PersistentVolume>(&Key::of_meta(&claim.metadata)) {
            if !is_reserved_for(volume, claim) {
                continue;
            }
            match check_match(volume, claim) {
                Ok(()) => return self.bind(volume),
                Err(mismatch) => {
                    self.warn(
                        "VolumeMismatch",
                        format!(
                            "Cannot bind to reserved volume {:?}: {mismatch}",
                            volume.name()
                        ),
                    );
                }
            }
        }

        let binds_now = !is_delayed || (is_alias && selected_node(claim).is_none());
        if binds_now && let Some(volume) = best_available(cache, claim) {
            return self.bind(volume);
        }

        // No volume fits: pass the claim to a provisioner, or explain why it waits.
        match (claim_class(claim), class) {
            (None, _) if let Some(default) = default_class(classes()).map(|class| class.name()) => {
                self.plan.push_sequential(
                    self.patch(None, json!({"spec": {"storageClassName": default}})),
                );
            }
            (None | Some(""), _) => {
                let message =
                    "no persistent volumes available for this claim and no storage class is set";
                self.inform(
                    "FailedBinding",
                    format!("{message}{}", self.mismatch_summary()),
                );
            }
            (Some(class), None) => {
                let message = format!(
                    "storageclass.storage.k8s.io {class:?} not found{}",
                    self.mismatch_summary()
                );
                self.warn("ProvisioningFailed", message);
            }
            _ if is_delayed && selected_node(claim).is_none() => self.report_consumers(),
            (_, Some(class)) => self.provision(&class.provisioner),
        }
    }

    /// Handles a claim for which a user has chosen the volume.
    fn bind_requested(&mut self, requested: &str) {
        let Some(volume) = self.cache.named::<PersistentVolume>("", requested) else {
            return self.inform(
                "FailedBinding",
                format!("waiting for volume {requested:?} to be created"),
            );
        };
        match (claim_ref(volume), check_match(volume, self.claim)) {
            (None, Ok(())) => self.bind(volume),
            (None, Err(mismatch)) => {
                self.warn(
                    "VolumeMismatch",
                    format!("Cannot bind to requested volume {requested:?}: {mismatch}"),
                );
            }
            _ if is_reserved_for(volume, self.claim) => self.bind(volume),
            _ => self.warn(
                "FailedBinding",
                format!("volume {requested:?} already bound to a different claim."),
            ),
        }
    }

    /// Handles a claim that was bound. A volume that is restored from a backup is bound again.
    fn keep_bound(&mut self, bound: &str) {
        match self.cache.named::<PersistentVolume>("", bound) {
            None => self.set_lost(
                "ClaimLost",
                "Bound claim has lost its PersistentVolume. Data on the volume is lost!",
            ),
            Some(volume) if claim_ref(volume).is_none() || is_reserved_for(volume, self.claim) => {
                self.bind(volume)
            }
            Some(_) => {
                self.set_lost(
                    "ClaimMisbound",
                    "Two claims are bound to the same volume, this one is bound incorrectly",
                );
            }
        }
    }

    /// Plans the next writes of a binding.
    fn bind(&mut self, volume: &PersistentVolume) {
        let claim = self.claim;
        if claim_uid(volume) != Some(claim.uid()) {
            let patch = reservation_patch(volume, claim);
            self.plan
                .push_sequential(merge_patch_at_revision::<PersistentVolume>(
                    &volume.metadata,
                    None,
                    patch,
                ));
        }

        if claim.annotation(BIND_COMPLETED).is_none() {
            let mut annotations = json!({BIND_COMPLETED: "yes"});
            if volume_name(claim).is_none() {
                annotations[BOUND_BY_CONTROLLER] = "yes".into();
            }
            let body = json!({
                "metadata": {"annotations": annotations},
                "spec": {"volumeName": volume.name()},
            });
            self.plan.push_sequential(self.patch(None, body));
        }

        if self.plan.is_empty() && volume_phase(volume) == "Bound" {
            self.set_bound(volume);
        }
    }

    /// Copies the properties of the volume to the status. Later, resizers update capacity and
    /// attributes class.
    fn set_bound(&mut self, volume: &PersistentVolume) {
        let Some(spec) = &volume.spec else { return };
        let stored_modes = self
            .claim
            .status
            .as_ref()
            .and_then(|status| status.access_modes.as_deref());
        let modes = volume_access_modes(volume);
        let mut status = json!({"phase": "Bound", "accessModes": modes});
        if claim_phase(self.claim) != "Bound" {
            status["capacity"] = match volume.annotation(PRE_RESIZE_CAPACITY) {
                Some(size) if size.parse::<api::quantity::Quantity>().is_ok() => {
                    json!({"storage": size})
                }
                _ => json!(spec.capacity),
            };
            status["currentVolumeAttributesClassName"] = json!(spec.volume_attributes_class_name);
        } else if stored_modes == Some(modes) {
            if requested_bytes(self.claim) > capacity_bytes(volume) {
                self.inform(
                    "ExternalExpanding",
                    "waiting for an external controller to expand this PVC".to_owned(),
                );
            }
            return;
        }

        self.plan
            .push_finally(self.patch(Some("status"), json!({"status": status})));
    }

    fn set_lost(&mut self, reason: &'static str, message: &str) {
        if claim_phase(self.claim) != "Lost" {
            let status = json!({
                "phase": "Lost",
                "accessModes": null,
                "capacity": null,
                "currentVolumeAttributesClassName": null,
            });
            let event = EventInfo::warning(self.claim, reason, message);
            self.plan.push_finally(
                self.patch(Some("status"), json!({"status": status}))
                    .on_success(event),
            );
        }
    }

    /// Names the provisioner in the claim. It then creates a volume that is reserved for the claim.
    fn provision(&mut self, provisioner: &str) {
        if provisioner.starts_with("kubernetes.io/") {
            let message = format!(
                "no volume plugin matched name: {provisioner}{}",
                self.mismatch_summary()
            );
            self.warn("ProvisioningFailed", message);
        } else if self.claim.annotation(STORAGE_PROVISIONER) == Some(provisioner) {
            let message = format!(
                "Waiting for a volume to be created either by the external provisioner \
                 '{provisioner}' or manually by the system administrator. If volume creation is \
                 delayed, please verify that the provisioner is running and correctly \
                 registered."
            );
            self.inform("ExternalProvisioning", message);
        } else {
            let annotations =
                json!({STORAGE_PROVISIONER: provisioner, BETA_STORAGE_PROVISIONER: provisioner});
            self.plan.push_sequential(
                self.patch(None, json!({"metadata": {"annotations": annotations}})),
            );
        }
    }

    /// Reports which pods a claim with `WaitForFirstConsumer` waits for.
    fn report_consumers(&mut self) {
        let pods = self
            .cache
            .referring_to::<Pod>(&Key::of_meta(&self.claim.metadata));
        let (placed, pending): (Vec<&Pod>, Vec<&Pod>) = pods
            .map(AsRef::as_ref)
            .filter(|pod| !is_terminal(pod))
            .partition(|pod| node_name(pod).is_some());
        let names: Vec<&str> = pending.into_iter().map(|pod| pod.name()).collect();

        let (reason, message) = match (&names[..], placed.first()) {
            ([], None) => (
                "WaitForFirstConsumer",
                "waiting for first consumer to be created before binding".to_owned(),
            ),
            ([], Some(pod)) => {
                let why = "has spec.nodeName, so no scheduler selects a node for this claim; use \
                    a nodeSelector instead";
                return self.warn("WaitForFirstConsumer", format!("pod {} {why}", pod.name()));
            }
            ([pod], _) => (
                "WaitForPodScheduled",
                format!("waiting for pod {pod} to be scheduled"),
            ),
            (pods, _) => (
                "WaitForPodScheduled",
                format!("waiting for pods {} to be scheduled", pods.join(",")),
            ),
        };
        self.inform(reason, message);
    }

    /// Returns a suffix for a message that says why the available volumes of the claim's class do
    /// not match. The suffix is empty if there are no such volumes.
    fn mismatch_summary(&self) -> String {
        let class = claim_class(self.claim).unwrap_or_default();
        let volumes = self
            .cache
            .all::<PersistentVolume>()
            .filter(|volume| is_available(volume) && volume_class(volume) == class);

        let mut counts = BTreeMap::new();
        for mismatch in volumes.filter_map(|volume| check_match(volume, self.claim).err()) {
            *counts.entry(mismatch).or_insert(0) += 1;
        }

        let mut text = String::new();
        for (mismatch, count) in counts {
            text.push_str(&format!("; {count} available volume(s): {mismatch}"));
        }
        text
    }

    fn patch(&self, subresource: Option<&'static str>, body: Value) -> PlannedWrite {
        merge_patch_at_revision::<PersistentVolumeClaim>(&self.claim.metadata, subresource, body)
    }

    fn inform(&mut self, reason: &'static str, message: String) {
        self.plan
            .events
            .push(EventInfo::normal(self.claim, reason, message));
    }

    fn warn(&mut self, reason: &'static str, message: String) {
        self.plan
            .events
            .push(EventInfo::warning(self.claim, reason, message));
    }
}

/// Returns the best available volume. Each claim orders equal volumes differently, so that claims
/// which are reconciled at the same time rarely conflict.
fn best_available<'a>(
    cache: &Cache<'a>,
    claim: &PersistentVolumeClaim,
) -> Option<&'a PersistentVolume> {
    let volumes = cache.all::<PersistentVolume>().map(AsRef::as_ref);
    volumes
        .filter(|volume| is_available(volume) && check_match(volume, claim).is_ok())
        .min_by_key(|volume| {
            let mut hasher = DefaultHasher::new();
            (claim.uid(), volume.name()).hash(&mut hasher);
            (match_rank(volume), hasher.finish())
        })
}
