//! PersistentVolumeClaimResize: a claim may grow only if it is bound and its StorageClass allows
//! expansion.

use api::component::json::amounts;
use api::component::storage::{DEFAULT_CLASS_ALIASES, IS_DEFAULT_CLASS};

use super::plugin::default_class::default_class;
use super::plugin::prelude::*;

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| admission.updates(kinds::PERSISTENT_VOLUME_CLAIM),
    validate,
    ..Plugin::NO_OP
};

fn validate(admission: &mut Admission<'_>, claim: &Value) -> PlanResult<()> {
    let old = admission.attributes.old;
    let size = |claim: &Value| {
        amounts(&claim["spec"]["resources"]["requests"])
            .get("storage")
            .copied()
    };
    if size(claim) <= size(old) {
        return Ok(());
    }
    if old["status"]["phase"] != "Bound" {
        return Err(
            admission.forbidden(claim, "Only bound persistent volume claims can be expanded")
        );
    }

    let class = storage_class(admission, claim);
    if class.is_some_and(|class| class["allowVolumeExpansion"] == true) {
        return Ok(());
    }
    let why = "only dynamically provisioned pvc can be resized and the storageclass that \
        provisions the pvc must support resize";
    Err(admission.forbidden(claim, why))
}

/// Returns the StorageClass of a claim; `None` if the class does not exist, or if the update
/// changes it.
fn storage_class(admission: &Admission<'_>, claim: &Value) -> Option<Value> {
    let name = kinds::storage_class_name(claim)?;
    if kinds::storage_class_name(admission.attributes.old) != Some(name) {
        return None;
    }

    let find_class = |name: &str| object::parse(&admission.stored(kinds::STORAGE_CLASS, name)?);
    if let Some(class) = find_class(name) {
        return Some(class);
    }

    if !DEFAULT_CLASS_ALIASES.contains(&name) {
        return None;
    }
    let default_name = default_class(admission.call, kinds::STORAGE_CLASS, IS_DEFAULT_CLASS)?;
    find_class(&default_name)
}
