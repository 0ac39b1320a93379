//! DefaultStorageClass: sets the class of new claims that name none.

use api::component::storage::IS_DEFAULT_CLASS;

use super::plugin::default_class::default_class;
use super::plugin::prelude::*;

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| admission.creates(kinds::PERSISTENT_VOLUME_CLAIM),
    mutate,
    ..Plugin::NO_OP
};

fn mutate(admission: &mut Admission<'_>, claim: &mut Value) -> PlanResult<()> {
    if kinds::storage_class_name(claim).is_none()
        && let Some(class) = default_class(admission.call, kinds::STORAGE_CLASS, IS_DEFAULT_CLASS)
    {
        object::object_field_mut(claim, "spec").insert("storageClassName".into(), class.into());
    }
    Ok(())
}
