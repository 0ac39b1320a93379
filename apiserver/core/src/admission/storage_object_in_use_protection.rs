//! StorageObjectInUseProtection: gives new claims the finalizer that keeps them as long as pods use them. Volumes and
//! VolumeAttributesClasses get none, because no controller would remove it.

use super::plugin::prelude::*;

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| admission.creates(kinds::PERSISTENT_VOLUME_CLAIM),
    mutate,
    ..Plugin::NO_OP
};

const FINALIZER: &str = "kubernetes.io/pvc-protection";

fn mutate(_: &mut Admission<'_>, claim: &mut Value) -> PlanResult<()> {
    if let Value::Array(finalizers) = object::meta_mut(claim).entry("finalizers").or_insert_with(|| json!([]))
        && !finalizers.iter().any(|finalizer| finalizer == FINALIZER)
    {
        finalizers.push(FINALIZER.into());
    }
    Ok(())
}
