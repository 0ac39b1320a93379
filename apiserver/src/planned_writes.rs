//! Writes that the server plans itself, such as those of the bootstrap objects.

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

/// Plans and commits transactions until there are no write conflicts.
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
        let mut has_conflict = false;
        for outcome in
            futures::future::join_all(txns.into_iter().map(|txn| state.store.commit(txn))).await
        {
            has_conflict |= matches!(outcome?, TxnOutcome::Conflict { .. });
        }
        if !has_conflict {
            return Ok(());
        }
    }
    Err(PlannedWriteError::Contended)
}
