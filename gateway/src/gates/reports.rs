//! Collects, in the agent, the reports on whether Services are idle or needed (scale to zero).
//!
//! A node usually runs one gateway process. After an upgrade, replaced processes still drain their
//! connections, and a Service is not idle while they use it. So the agent follows the status of
//! every process, and merges them into the reports of the node.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use gateway_core::idle::{Reports, node_reports};
use gateway_core::model::Config;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::debug;

use super::Status;
use crate::control::{Channel, Command, SocketDir};

/// Time between attempts to reach a process that should run.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Connections to the gateway processes of a node, on which they report the use of Services.
pub struct IdleReports {
    state_dir: PathBuf,
    /// Status of each connected process, by its ID. `None` until the process has sent its first
    /// status.
    processes: watch::Sender<BTreeMap<u32, Option<Status>>>,
    tasks: JoinSet<()>,
}

impl IdleReports {
    /// Connects to the running processes, if `config` has a Service that can be scaled to zero.
    /// Call this before [`supervise`](crate::supervise): a process that was replaced accepts no
    /// connection, but can have open streams.
    pub fn connect(state_dir: PathBuf, config: &Config) -> BoxFuture<'_, IdleReports> {
        Box::pin(async move {
            let mut this = IdleReports {
                state_dir,
                processes: watch::Sender::default(),
                tasks: JoinSet::new(),
            };
            if !config.idle_services.is_empty() {
                this.connect_to_new_processes().await;
            }
            this
        })
    }

    /// Sends the reports of the node to `reports`, until the sender of `applied` is dropped.
    /// `applied` must subscribe to [`Progress::applied`](crate::Progress::applied).
    pub fn run(
        self,
        applied: watch::Receiver<Arc<Config>>,
        reports: watch::Sender<Reports>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(self.follow_reports(applied, reports))
    }

    async fn follow_reports(
        mut self,
        mut applied: watch::Receiver<Arc<Config>>,
        reports: watch::Sender<Reports>,
    ) {
        let mut statuses = self.processes.subscribe();
        let mut should_connect = true;
        loop {
            let config = applied.borrow_and_update().clone();
            let needs_process = !config.idle_services.is_empty() && !config.listeners.is_empty();
            if needs_process && should_connect {
                self.connect_to_new_processes().await;
            }

            let (current, is_serving) = merge_statuses(&config, &statuses.borrow_and_update());
            reports.send_if_modified(|sent| {
                let is_modified = *sent != current;
                *sent = current;
                is_modified
            });

            tokio::select! {
                changed = applied.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    should_connect = true;
                }
                _ = statuses.changed() => should_connect = false,
                () = tokio::time::sleep(RETRY_INTERVAL), if needs_process && !is_serving => {
                    should_connect = true;
                }
            }
        }
    }

    /// Connects to the processes that have no connection yet.
    async fn connect_to_new_processes(&mut self) {
        // Free the tasks whose connections have ended.
        while self.tasks.try_join_next().is_some() {}

        let Some(dir) = SocketDir::open_if_present(&self.state_dir) else {
            return;
        };
        for (pid, channel) in dir.connect_all().await {
            let Some(channel) = channel else {
                continue;
            };
            if self.processes.borrow().contains_key(&pid) {
                continue;
            }

            let processes = self.processes.clone();
            processes.send_modify(|statuses| {
                statuses.insert(pid, None);
            });
            self.tasks.spawn(async move {
                let record = |status| {
                    processes.send_modify(|statuses| {
                        statuses.insert(pid, Some(status));
                    });
                };
                let error = follow_status(channel, record).await;

                debug!(%error, pid, "a gateway process no longer reports idle Services");
                processes.send_modify(|statuses| {
                    statuses.remove(&pid);
                });
            });
        }
    }
}

/// Passes on each status of a process. Returns why the connection has ended.
async fn follow_status(mut channel: Channel, record: impl Fn(Status)) -> std::io::Error {
    if let Err(error) = channel.send(&Command::WatchIdle, &[]).await {
        return error;
    }
    loop {
        match channel.receive().await {
            Ok((status, _)) => record(status),
            Err(error) => return error,
        }
    }
}

/// Returns the reports of the node, and whether exactly one process serves and has sent its status.
fn merge_statuses(config: &Config, processes: &BTreeMap<u32, Option<Status>>) -> (Reports, bool) {
    let mut serving = Vec::new();
    let mut replaced = BTreeSet::new();
    for status in processes.values() {
        match status {
            Some(Status::Draining(services)) => replaced.extend(services),
            Some(Status::Serving(reports)) => serving.push(Some(reports)),
            // A process that has not sent its status yet may be serving.
            None => serving.push(None),
        }
    }

    // While one process replaces another, neither sees all requests of the node.
    let current = if let [only] = serving[..] { only } else { None };
    let reports = node_reports(
        current.cloned().unwrap_or_default(),
        &replaced,
        config.unrouted_idle_services(),
    );
    (reports, current.is_some())
}
