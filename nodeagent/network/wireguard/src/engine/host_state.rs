//! Tasks that have the helper bring the kernel and the disk up to date. Packets never wait for them.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;

use crate::helper::{Helper, Request};
use crate::kernel::{Applied, CHECK_INTERVAL, Desired};
use crate::state::SavedPeers;

/// Minimum time between two writes of the peers.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);

/// Applies each change of `desired`, and restores what other programs have removed. Returns when the helper has exited.
pub(super) async fn keep_configured(
    helper: Helper,
    mut desired: watch::Receiver<Desired>,
    applied: watch::Sender<Applied>,
) -> io::Error {
    loop {
        let wanted = desired.borrow_and_update().clone();
        let state: Applied = match helper.call(Request::Configure(wanted)).await {
            Ok(state) => state,
            Err(error) => return error,
        };
        if *applied.borrow() != state {
            state.error.iter().for_each(|error| tracing::warn!("{error}; will retry"));
            applied.send_replace(state);
        }

        tokio::select! {
            Ok(()) = desired.changed() => {}
            () = sleep(CHECK_INTERVAL) => {}
        }
    }
}

/// Writes each change of `peers` to `dir`, and reports a failure in `error`.
pub(super) async fn keep_saved(
    helper: Helper,
    dir: PathBuf,
    mut peers: watch::Receiver<SavedPeers>,
    error: watch::Sender<Option<String>>,
) {
    while peers.changed().await.is_ok() {
        let current = peers.borrow_and_update().clone();
        let failure = helper.call::<()>(Request::SavePeers(current)).await.err();
        if failure.is_some() {
            peers.mark_changed();
        }
        error.send_replace(
            failure.map(|cause| format!("cannot save the peer list in {}: {cause}", dir.display())),
        );
        sleep(WRITE_INTERVAL).await;
    }
}
