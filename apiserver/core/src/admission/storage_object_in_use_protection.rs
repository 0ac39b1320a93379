//! StorageObjectInUseProtection: gives new claims, volumes and VolumeAttributesClasses the
//! finalizer that keeps them as long as they are in use.

use api::component::storage::{PV_PROTECTION, PVC_PROTECTION, VAC_PROTECTION};

use super::plugin::prelude::*;

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| finalizer(admission).is_some(),
    mutate,
    ..Plugin::NO_OP
};

/// Returns the finalizer for the object that a request creates.
fn finalizer(admission: &Admission<'_>) -> Option<&'static str> {
    let by_kind = [
        (kinds::PERSISTENT_VOLUME_CLAIM, PVC_PROTECTION),
        (kinds::PERSISTENT_VOLUME, PV_PROTECTION),
        (kinds::VOLUME_ATTRIBUTES_CLASS, VAC_PROTECTION),
    ];
    by_kind
        .into_iter()
        .find(|(kind, _)| admission.creates(kind))
        .map(|(_, finalizer)| finalizer)
}

fn mutate(admission: &mut Admission<'_>, new: &mut Value) -> PlanResult<()> {
    if let Some(finalizer) = finalizer(admission) {
        object::add_finalizer(new, finalizer);
    }
    Ok(())
}
