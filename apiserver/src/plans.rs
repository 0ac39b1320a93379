//! Handles `Plan` in `orlop.dev`: simulates a change on a snapshot, on threads that no other request needs.

use std::sync::Arc;

use api::work;
use apiserver_core::plan_types::explain_plan::ExplainPlan;
use apiserver_core::{ClusterState, Response, errors};
use explain_core::plan::{self, Input};
use explain_types::plan::{PlanSpec, Voter};
use store::{Role, Snapshot};

use crate::server_state::{AuthenticatedUser, ServerState};
use crate::worker_pool::UserKey;

/// Maximum work of the requests of one simulation, as [`work::charge`] measures it.
const MAX_WORK: u64 = 4 << 30;
/// Queue of the administrators. Their plans have the same low priority as those of other users.
const ADMINISTRATORS: UserKey = 0;

/// Simulates a scenario, and returns the response. Users take turns, each with one simulation at a time.
pub(crate) async fn respond(
    state: &ServerState,
    caller: &AuthenticatedUser,
    snapshot: Arc<Snapshot>,
    mut review: ExplainPlan,
) -> Response {
    // The writes can contain Secrets, so the response does not repeat them.
    let spec: PlanSpec = match serde_json::from_value(review.take_spec()) {
        Ok(spec) => spec,
        Err(error) => {
            return Response::bad_request(&format!("the spec of the Plan is invalid: {error}"));
        }
    };
    let indexes = state.derived.load_full();
    let config = state.config.load_full();
    let user = caller.user.clone();
    let now = jiff::Timestamp::now();
    let members = if spec.node().is_some() {
        state.store.members().await
    } else {
        Vec::new()
    };
    let voters = members
        .into_iter()
        .filter(|member| member.role == Role::Voter);
    let voters: Vec<Voter> = voters
        .map(|member| Voter {
            is_reachable: member.applied.is_some(),
            name: member.name,
        })
        .collect();
    let simulate = move || {
        let state = ClusterState {
            snapshot: &snapshot,
            derived: &indexes,
            config: &config,
        };
        work::limited(MAX_WORK, || {
            plan::plan(
                Input {
                    state,
                    user: &user,
                    now,
                    voters: &voters,
                },
                &spec,
            )
        })
    };
    let queue = caller.limit.user_key().unwrap_or(ADMINISTRATORS);
    match state.plan_workers.run(Some(queue), simulate).await {
        Ok(Ok(Ok(report))) => review.render(serde_json::json!(report)),
        Ok(Ok(Err(invalid))) => Response::bad_request(&invalid.to_string()),
        Ok(Err(_)) => {
            Response::bad_request("the plan needs too much processing time; plan fewer objects")
        }
        Err(error) => *errors::internal(&error.to_string()),
    }
}
