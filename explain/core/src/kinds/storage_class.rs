//! StorageClasses: whether their provisioner can use them.

use explain_types::{Finding, ObjectId};
use k8s_openapi::api::storage::v1::StorageClass;

use super::volumes::class_problem;
use crate::context::{Context, ExplainResult};

pub fn explain(_: &Context<'_>, class: &StorageClass) -> ExplainResult {
    let finding = class_problem(class).unwrap_or_else(|| {
        let message = if class.provisioner.starts_with("kubernetes.io/") {
            "provisions nothing: its claims need existing PersistentVolumes".to_owned()
        } else {
            format!("passes its claims to the provisioner {}", class.provisioner)
        };
        Finding::healthy("Valid", ObjectId::of(class), message)
    });
    Ok(vec![finding])
}
