//! ComponentStatus of the store. It is always healthy: otherwise the server could not respond.

use api::status::Status;
use bytes::Bytes;
use http::StatusCode;
use serde_json::{Value, json};

use crate::errors;
use crate::plan_types::{PlanResult, RequestPlan};
use crate::request::RequestVerb;
use crate::request::selectors::ObjectSelector;
use crate::request_context::RequestContext;
use crate::response::encoder::ListMeta;

const STORE: &str = "etcd-0";

/// Plans a read of one or all component statuses.
pub(crate) fn plan(call: &RequestContext<'_>) -> PlanResult {
    let store: Value = json!({
        "apiVersion": "v1",
        "kind": "ComponentStatus",
        "metadata": {"name": STORE},
        "conditions": [{"type": "Healthy", "status": "True", "message": "ok"}],
    });
    let bytes = Bytes::from(store.to_string());

    let response = match call.request.info.verb {
        RequestVerb::List => {
            let selector = ObjectSelector::parse(call.resource, call.options())?;
            let selected = selector.is_everything() || selector.matches(&call.key(STORE), &bytes);
            let items = if selected {
                vec![bytes.into()]
            } else {
                Vec::new()
            };
            let meta = ListMeta {
                revision: call.state.snapshot.revision(),
                ..ListMeta::default()
            };
            call.encoder().list(&items, &meta)
        }
        RequestVerb::Get if call.name() == STORE => call.encoder().object(StatusCode::OK, &bytes),
        RequestVerb::Get => return Err(Status::not_found(call.resource, call.name()).into()),
        _ => return Err(errors::no_such_path().into()),
    };
    Ok(RequestPlan::Respond(response))
}
