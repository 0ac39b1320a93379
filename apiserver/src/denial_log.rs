//! Recent requests of ServiceAccounts that the servers have denied, for `orlop why`.
//!
//! Each server keeps its own denials in memory. An explanation collects them from all servers.

use std::sync::Arc;
use std::time::Instant;

use api_typed::observation::DeniedRequest;
use apiserver_core::User;
use apiserver_core::denials::{Denials, DenialsByUser};
use parking_lot::Mutex;
use store::Store;

/// Requests that this server has denied.
pub(crate) struct DenialLog {
    denials: Mutex<Denials>,
    /// Origin of the times in `denials`, which are seconds of a monotonic clock.
    started: Instant,
}

/// Requests that the servers have denied.
pub(crate) struct ClusterDenials {
    /// One entry for each server that has answered.
    pub(crate) answers: Vec<DenialsByUser>,
    /// Number of servers in the cluster, including servers that did not answer.
    pub(crate) servers: usize,
}

impl DenialLog {
    /// Returns an empty log, which the other servers can read through the store's connections.
    pub(crate) fn new(store: &Store) -> Arc<Self> {
        let log = Arc::new(Self {
            denials: Mutex::default(),
            started: Instant::now(),
        });

        let shared = Arc::clone(&log);
        store.set_reporter(Box::new(move || {
            serde_json::json!(shared.by_user()).to_string().into()
        }));
        log
    }

    pub(crate) fn record(&self, user: &User, request: DeniedRequest) {
        self.denials
            .lock()
            .record(self.started.elapsed().as_secs(), user, request);
    }

    /// Collects the denials of all servers, because a pod can be connected to any server.
    pub(crate) async fn collect(&self, store: &Store) -> ClusterDenials {
        let reports = store.reports().await;

        // If a report is missing or invalid, the explanation says that it is incomplete.
        let mut answers = vec![self.by_user()];
        for report in reports.iter().flatten() {
            match serde_json::from_slice(report) {
                Ok(denials) => answers.push(denials),
                Err(error) => {
                    tracing::debug!(%error, "cannot decode a server's denials; omitting them")
                }
            }
        }

        ClusterDenials {
            answers,
            servers: reports.len() + 1,
        }
    }

    fn by_user(&self) -> DenialsByUser {
        self.denials
            .lock()
            .by_user(self.started.elapsed().as_secs())
    }
}
