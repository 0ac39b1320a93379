//! Handles `Plan` in `orlop.dev`: simulates a change on a snapshot of the store.
//!
//! Simulations have their own worker pool, so no other request waits for them.

use std::sync::Arc;

use api::work;
use apiserver_core::plan_types::explain_plan::ExplainPlan;
use apiserver_core::{Response, errors};
use explain_types::plan::{PlanSpec, Voter};
use store::{Role, Snapshot, Store};

use crate::explainer::Cluster;
use crate::server_state::{AuthenticatedUser, ServerState};
use crate::worker_pool::{UserKey, WorkerQueue};

/// Maximum work of the requests of one simulation, as [`work::charge`] measures it.
const MAX_WORK: u64 = 4 << 30;
/// Worker queue that all administrators share. It has the same low priority as any user's queue.
const ADMINISTRATORS: UserKey = 0;

/// Simulates a scenario, and returns the response. Each user runs one simulation at a time.
pub(crate) async fn respond(
    state: &ServerState,
    caller: &AuthenticatedUser,
    snapshot: Arc<Snapshot>,
    mut request: ExplainPlan,
) -> Response {
    let Some(explainer) = state.explainer.clone() else {
        return *errors::internal("this server cannot compute plans");
    };
    // Take the spec out of the request, so that the response does not repeat it: the writes to
    // simulate can contain Secrets.
    let spec: PlanSpec = match serde_json::from_value(request.take_spec()) {
        Ok(spec) => spec,
        Err(error) => {
            return Response::bad_request(&format!("the spec of the Plan is invalid: {error}"));
        }
    };

    let cluster = Cluster {
        snapshot,
        indexes: state.derived.load_full(),
        config: state.config.load_full(),
    };
    let user = caller.user.clone();
    let now = jiff::Timestamp::now();
    // Only the loss or drain of a node can affect the quorum.
    let voters = if spec.node().is_some() {
        voters(&state.store).await
    } else {
        Vec::new()
    };

    let simulate = move || {
        work::limited(MAX_WORK, || {
            explainer.plan(&cluster, &user, now, &voters, &spec)
        })
    };
    let queue = match caller.limit.worker_queue() {
        WorkerQueue::Priority => WorkerQueue::User(ADMINISTRATORS),
        user_queue @ WorkerQueue::User(_) => user_queue,
    };
    let outcome = match state.simulation_workers.run(queue, simulate).await {
        Ok(outcome) => outcome,
        Err(error) => return *errors::internal(&error.to_string()),
    };

    match outcome {
        Ok(Ok(report)) => request.render(serde_json::json!(report)),
        Ok(Err(invalid_spec)) => Response::bad_request(&invalid_spec.to_string()),
        Err(_) => {
            Response::bad_request("the plan needs too much processing time; plan fewer objects")
        }
    }
}

/// Returns the servers that count towards the quorum.
async fn voters(store: &Store) -> Vec<Voter> {
    let members = store.members().await;
    members
        .into_iter()
        .filter(|member| member.role == Role::Voter)
        .map(|member| Voter {
            is_reachable: member.applied.is_some(),
            name: member.name,
        })
        .collect()
}
