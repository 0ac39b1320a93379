//! Writes that the server makes without a client's request, for example of the bootstrap objects.

use apiserver_core::IdGenerator;
use jiff::Timestamp;
use store::{CommitError, Snapshot, Txn, TxnOutcome};

use crate::server_state::ServerState;

/// Maximum number of attempts to write the planned objects after conflicts.
const MAX_ATTEMPTS: usize = 16;

/// Error of a planned write.
#[derive(Debug, thiserror::Error)]
pub enum PlannedWriteError {
    /// The store rejected the write.
    #[error(transparent)]
    Commit(#[from] CommitError),
    /// There were too many write conflicts.
    #[error("too many write conflicts")]
    Contended,
}

/// Commits the transactions that `plan` returns, and plans again after a write conflict.
///
/// The transactions are independent, so some may be committed while others conflict. `plan` must
/// therefore return only the writes that its snapshot still lacks.
///
/// # Errors
///
/// Fails if the store rejects a write, or if all [`MAX_ATTEMPTS`] attempts have conflicts.
pub(crate) async fn commit_until_done(
    state: &ServerState,
    plan: impl Fn(&Snapshot, Timestamp, &mut IdGenerator<'_>) -> Vec<Txn>,
) -> Result<(), PlannedWriteError> {
    for _ in 0..MAX_ATTEMPTS {
        let txns = {
            let mut rng = rand::rng();
            plan(
                &state.store.snapshot(),
                Timestamp::now(),
                &mut IdGenerator::new(&mut rng),
            )
        };

        let commits = txns.into_iter().map(|txn| state.store.commit(txn));
        let mut has_conflict = false;
        for outcome in futures::future::join_all(commits).await {
            if let TxnOutcome::Conflict { .. } = outcome? {
                has_conflict = true;
            }
        }
        if !has_conflict {
            return Ok(());
        }
    }

    Err(PlannedWriteError::Contended)
}
