//! VolumeSnapshots, whose status has an error and `readyToUse` instead of conditions.

use explain_types::{Finding, ObjectId};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use serde_json::Value;

use crate::context::{Context, ExplainResult};

pub const GROUP: &str = "snapshot.storage.k8s.io";

pub fn explain(cx: &Context<'_>, id: &ObjectId, snapshot: &Value) -> ExplainResult {
    let status = &snapshot["status"];
    if status["readyToUse"] == true {
        return Ok(vec![Finding::healthy(
            "ReadyToUse",
            id.clone(),
            "is ready to use",
        )]);
    }
    let claim = snapshot["spec"]["source"]["persistentVolumeClaimName"].as_str();
    let causes = claim.map(|name| {
        cx.causes(&ObjectId::named::<PersistentVolumeClaim>(
            &id.namespace,
            name,
        ))
    });
    let finding = match status["error"]["message"].as_str() {
        Some(error) => {
            Finding::broken("SnapshotFailed", id.clone(), "cannot be taken").evidence(error)
        }
        None => Finding::unknown(
            "NotReadyToUse",
            id.clone(),
            "is not ready to use, and has no error yet",
        ),
    };
    Ok(vec![finding.because(causes.unwrap_or_default())])
}
