//! Reconciles the *bootstrap objects*, which the API server itself creates in every cluster.
//!
//! The Raft leader re-creates deleted objects, and updates the objects that describe the cluster,
//! for example after a rotation of the CA.

use std::sync::Arc;
use std::time::{Duration, Instant};

use apiserver_core::bootstrap::{self, ReconcileInput};

use crate::planned_writes::{PlannedWriteError, commit_until_done};
use crate::server_state::ServerState;

/// Interval for checking whether a relevant object has changed.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval of reconciliations without a detected change.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);

/// Reconciles until the server stops.
pub(crate) async fn run(state: Arc<ServerState>) {
    let mut ca_changes = state.ca.changes();
    // The marker changes whenever a relevant object changes. `None` forces a reconciliation.
    let mut reconciled_marker = None;
    let mut reconciled_at = Instant::now();

    loop {
        tokio::select! {
            () = state.stop.cancelled() => return,
            Ok(()) = ca_changes.changed() => reconciled_marker = None,
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
        }
        if !state.store.leadership().borrow().leads() {
            reconciled_marker = None;
            continue;
        }

        let change_marker = bootstrap::change_marker(&state.derived.load());
        if reconciled_marker.as_ref() == Some(&change_marker)
            && reconciled_at.elapsed() < RESYNC_INTERVAL
        {
            continue;
        }

        match reconcile(&state).await {
            Ok(()) => {
                reconciled_marker = Some(change_marker);
                reconciled_at = Instant::now();
            }
            Err(error) => {
                tracing::debug!(%error, "cannot reconcile the bootstrap objects, will retry");
            }
        }
    }
}

/// Reconciles once.
pub(crate) async fn reconcile(state: &ServerState) -> Result<(), PlannedWriteError> {
    let ca_pem = state.ca.ca_pem();
    let front_proxy_pem = state.ca.front_proxy_pem();

    commit_until_done(state, |snapshot, now, ids| {
        let config = state.config.load();
        let derived = state.derived.load();
        let input = ReconcileInput {
            config: &config,
            derived: &derived,
            authority: &ca_pem,
            front_proxy_authority: &front_proxy_pem,
        };
        bootstrap::reconcile_txns(snapshot, &input, now, ids)
    })
    .await
}
