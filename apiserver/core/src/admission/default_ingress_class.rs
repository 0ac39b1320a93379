//! DefaultIngressClass: sets the class of new Ingresses that name none.

use super::plugin::default_class::default_class;
use super::plugin::prelude::*;

pub const PLUGIN: Plugin = Plugin {
    handles: |admission| admission.creates(kinds::INGRESS),
    mutate,
    ..Plugin::NO_OP
};

const DEFAULT_CLASS_ANNOTATIONS: &[&str] = &["ingressclass.kubernetes.io/is-default-class"];

fn mutate(admission: &mut Admission<'_>, ingress: &mut Value) -> PlanResult<()> {
    if ingress["spec"]["ingressClassName"].is_null()
        && ingress["metadata"]["annotations"]["kubernetes.io/ingress.class"].is_null()
        && let Some(class) = default_class(
            admission.call,
            kinds::INGRESS_CLASS,
            DEFAULT_CLASS_ANNOTATIONS,
        )
    {
        object::object_field_mut(ingress, "spec").insert("ingressClassName".into(), class.into());
    }
    Ok(())
}
