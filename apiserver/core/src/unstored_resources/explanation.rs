//! `Explanation` and `Plan` in `orlop.dev`: ask why an object does not work, and what a change
//! would do. Nothing is stored.

use api::status::Status;

use crate::plan_types::explain_plan::ExplainPlan;
use crate::plan_types::{PlanResult, RequestPlan};
use crate::request::body::{self, ExpectedKind};
use crate::request_context::RequestContext;

/// Maximum size of a question, which is a few names.
const MAX_BODY_BYTES: usize = 16 * 1024;

/// Plans the creation of an explanation. Like a review it skips admission, whose failure may be
/// what needs explaining.
pub(crate) fn plan(call: &RequestContext<'_>) -> PlanResult {
    if call.request.body.len() > MAX_BODY_BYTES {
        return Err(Status::too_large(MAX_BODY_BYTES).into());
    }
    Ok(RequestPlan::Explain(Box::new(ExplainPlan {
        review: read_body(call)?,
        is_simulation: false,
    })))
}

/// Plans the creation of a `Plan`. Its writes pass admission in the simulation.
pub(crate) fn plan_simulation(call: &RequestContext<'_>) -> PlanResult {
    Ok(RequestPlan::Explain(Box::new(ExplainPlan {
        review: read_body(call)?,
        is_simulation: true,
    })))
}

fn read_body(call: &RequestContext<'_>) -> PlanResult<serde_json::Value> {
    let mut review = body::document(call.request, &mut Vec::new())?;
    body::check_type_meta(&mut review, ExpectedKind::for_resource(call.resource))?;
    Ok(review)
}
