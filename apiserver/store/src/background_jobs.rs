//! Background jobs of the store, each on its own thread: writing checkpoints and deleting files
//! that they cover.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread::JoinHandle;

use rustix::process::setpriority_process;
use store_core::raft_node::RaftEvent;
use store_core::replica::BackgroundJob;
use tokio::sync::mpsc::UnboundedSender;

use crate::store_request::StoreRequest;

/// Nice value of the job threads: no client waits for them.
const NICE: i32 = 5;

/// Starts a job that reports its result to the store. Returns `None` if the thread could not be
/// started; this is reported, too.
pub(crate) fn start(
    job: Box<BackgroundJob>,
    requests: UnboundedSender<StoreRequest>,
) -> Option<JoinHandle<()>> {
    let on_spawn_error = job.on_abort();
    let requests_on_error = requests.clone();
    let run = move || {
        if let Some(event) = run_job(*job) {
            // An error means that the store has been closed.
            let _ = requests.send(StoreRequest::RaftEvent(event));
        }
    };

    let builder = std::thread::Builder::new().name("store-job".into());
    match builder.spawn(run) {
        Ok(handle) => Some(handle),
        Err(error) => {
            tracing::warn!(%error, "cannot start store background job, will retry");
            if let Some(event) = on_spawn_error {
                // Cannot fail: this is the store thread, which owns the receiver.
                let _ = requests_on_error.send(StoreRequest::RaftEvent(event));
            }
            None
        }
    }
}

/// Runs a job at a low priority on the current thread, and returns the event to report.
fn run_job(job: BackgroundJob) -> Option<RaftEvent> {
    if let Err(error) = setpriority_process(None, NICE) {
        tracing::debug!(%error, "cannot change the priority of a background job; keeping it");
    }

    let on_panic = job.on_abort();
    let Ok(result) = catch_unwind(AssertUnwindSafe(|| job.run())) else {
        tracing::warn!("store background job panicked; treating it as failed");
        return on_panic;
    };
    if let Some(error) = result.error {
        tracing::warn!(%error, "store background job failed, will retry");
    }
    result.event
}
