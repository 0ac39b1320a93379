//! Tells users about damage to a replicated volume: in an event of its claim, and in the log.

use api_typed::size::human_size;
use api_typed::volume_integrity::Damage;
use client::core::event_correlator::EventType;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;

use crate::context::KubeletContext;

/// Reports damage, or its repair.
pub(super) fn damage(node: &KubeletContext, volume: &str, damage: &Damage) {
    let blocks = if damage.bytes == 0 {
        "blocks".to_owned()
    } else {
        format!("blocks (at least {})", human_size(damage.bytes))
    };
    let (reason, message) = match &damage.node {
        None => (
            "ReplicaMismatch",
            format!("The copies have different {blocks}, and no checksum tells which is right"),
        ),
        Some(name) if damage.is_repaired => (
            "VolumeRepaired",
            format!("The copy on node {name} had damaged {blocks}, and was repaired"),
        ),
        Some(name) => (
            "VolumeDamaged",
            format!("The copy on node {name} has damaged {blocks} that cannot be repaired now"),
        ),
    };
    warning(node, volume, reason, &message);
}

/// Reports a resynchronisation that has changed the replica. That is routine after a crash.
pub(super) fn resynchronized(node: &KubeletContext, volume: &str, bytes: u64) {
    let message = format!(
        "The replica has received {} that differed from the primary, whose last writes were not \
         recorded",
        human_size(bytes)
    );
    tracing::info!(target: "orlop::volumes", volume, "{message}");
    record(node, volume, EventType::Normal, "Resynchronized", &message);
}

/// Reports something that users should look into.
pub(super) fn warning(node: &KubeletContext, volume: &str, reason: &str, message: &str) {
    tracing::warn!(volume, "{message}");
    record(node, volume, EventType::Warning, reason, message);
}

fn record(node: &KubeletContext, volume: &str, kind: EventType, reason: &str, message: &str) {
    let reference = node.volumes.with_assignments(|assignments, _, _| {
        let state = assignments.volumes.get(volume)?;
        state.saved().assignment.claim.clone()
    });

    if let Some(reference) = reference {
        let message = format!(
            "{message}; see `orlop why pvc/{} -n {}`",
            reference.name, reference.namespace
        );
        let mut claim = PersistentVolumeClaim::default();
        claim.metadata.namespace = Some(reference.namespace);
        claim.metadata.name = Some(reference.name);
        claim.metadata.uid = Some(reference.uid);
        node.recorder.event(&claim, kind, reason, message);
    } else if let Some(own_node) = node.own_node() {
        // The claim is deleted, or the controller is of a release that does not name it.
        let message = format!("{message} (volume {volume})");
        node.recorder.event(&*own_node, kind, reason, message);
    }
}
