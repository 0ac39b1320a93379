//! ResourceQuotas: what is used up.

use api::quota::Quota;
use explain_types::{Finding, ObjectId};
use serde_json::Value;

use crate::context::{Context, ExplainResult};

pub fn explain(_: &Context<'_>, id: &ObjectId, object: &Value) -> ExplainResult {
    let quota = Quota::of(object);
    let mut full = Vec::new();
    let mut others = Vec::new();
    for (name, hard) in &quota.hard {
        let Some(used) = quota.used.get(name) else {
            return Ok(vec![Finding::starting(
                "UsageUnknown",
                id.clone(),
                "has not been counted yet",
            )]);
        };
        // A limit of zero is a ban, not a shortage.
        let is_full = used >= hard && !used.is_zero();
        let lines = if is_full { &mut full } else { &mut others };
        lines.push(format!("{name}: {used} of {hard} are used"));
    }
    Ok(vec![if full.is_empty() {
        Finding {
            evidence: others,
            ..Finding::healthy("HasRoom", id.clone(), "is not used up")
        }
    } else {
        let message = "is used up, and refuses objects that need more";
        Finding {
            evidence: full,
            ..Finding::notice("UsedUp", id.clone(), message).field("spec.hard")
        }
    }])
}
