//! Plans the creation of a pod as the API server would, without storing it.

use apiserver_core::authz::{self, AuthzAttributes};
use apiserver_core::{
    IdGenerator, ParsedRequest, PlanProgress, RequestInfo, RequestPlan, User, resume_request,
};
use explain_types::Permission;
use http::{HeaderMap, HeaderValue, Method, header};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use serde_json::{Value, json};

use crate::context::Context;
use crate::view::Unreadable;

/// Maximum number of times that planning waits for webhooks. Mutating ones are called one after the other.
const MAX_WEBHOOK_ROUNDS: usize = 32;

/// Returns the message with which the pod of a controller is refused. Webhooks that can be called are assumed to agree.
pub fn create_pod(
    cx: &Context<'_>,
    controller: &str,
    namespace: &str,
    pod: &str,
) -> Result<Option<String>, Unreadable> {
    // Policies can read any object as a parameter, and quote it in their message.
    let state = cx.unrestricted(&[Permission::new("list", "*", "*", "")])?;
    let mut user = User::service_account("kube-system", controller);
    let create = AuthzAttributes {
        verb: "create",
        is_resource: true,
        resource: "pods",
        namespace,
        ..AuthzAttributes::default()
    };
    // The question is about admission, also in a state that lacks the roles of the controllers.
    if !authz::authorize(&state, &user, &create).allowed() {
        user.groups.push(apiserver_core::user::MASTERS.to_owned());
    }
    let path = format!("/api/v1/namespaces/{namespace}/pods");
    let Ok(info) = RequestInfo::parse(&Method::POST, &path, "") else {
        return Ok(None);
    };
    let mut headers = HeaderMap::new();
    headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/json"),
    );
    let request = ParsedRequest {
        info,
        headers,
        body: pod.to_owned().into(),
    };
    let mut progress = PlanProgress::default();
    for _ in 0..MAX_WEBHOOK_ROUNDS {
        let mut rng = StdRng::seed_from_u64(0);
        match resume_request(
            &state,
            &request,
            &user,
            cx.now(),
            &mut IdGenerator::new(&mut rng),
            &progress,
        ) {
            RequestPlan::CallWebhooks(webhooks) => {
                for call in &webhooks.calls {
                    progress
                        .webhook_responses
                        .put(call, Ok(json!({"allowed": true})));
                }
            }
            RequestPlan::Respond(response) if !response.status.is_success() => {
                // Error ignored: the API server's own errors are JSON.
                let status: Value =
                    serde_json::from_slice(&response.body.to_bytes()).unwrap_or_default();
                return Ok(status["message"].as_str().map(str::to_owned));
            }
            _ => break,
        }
    }
    Ok(None)
}
