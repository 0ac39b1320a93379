//! Question for an explanation (ADR 045). The server answers it from the snapshot on which it was
//! planned.

use http::StatusCode;
use serde_json::Value;

use crate::response::Response;

/// `Explanation` or `Plan` without its status.
#[derive(Debug)]
pub struct ExplainPlan {
    /// The object of the request. It is a JSON object.
    pub(crate) review: Value,
    /// Whether it is a `Plan`.
    pub is_simulation: bool,
}

// === impl ExplainPlan ===

impl ExplainPlan {
    /// Returns the question; `null` if there is none.
    pub fn spec(&self) -> &Value {
        &self.review["spec"]
    }

    /// Like [`ExplainPlan::spec`], but the response will not repeat it.
    pub fn take_spec(&mut self) -> Value {
        self.review
            .as_object_mut()
            .and_then(|fields| fields.remove("spec"))
            .unwrap_or_default()
    }

    /// Returns the response with an answer.
    pub fn render(mut self, status: Value) -> Response {
        self.review["status"] = status;
        Response::document(StatusCode::CREATED, &self.review)
    }
}
