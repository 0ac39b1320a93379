//! Part of the gateway that runs in the agent: keeps the sockets and the gateway process in line
//! with the configuration.
//!
//! The agent binds the listening sockets and passes them to the process. Both keep them open, so
//! either can restart without a connection being refused.
//!
//! A starting agent *adopts* the running processes with their sockets. A process with a different
//! executable or different options is *obsolete*. It serves until its successor is configured, and
//! then *drains*: it accepts no more connections, and exits when the open connections have ended.

mod process;
mod sockets;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use gateway_core::model::Config;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::settings::Settings;
use process::Process;
use sockets::Sockets;

/// Time between attempts to serve a listener that has failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Time between two queries of the process while requests use removed endpoints.
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Minimum time between two starts of a process.
const START_INTERVAL: Duration = Duration::from_millis(500);
/// Time that the connections of a replaced process have to end.
const REPLACED_DRAIN_TIMEOUT: Duration = Duration::from_secs(3600);
/// Time that connections have to end after the last listener was removed.
const UNUSED_DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Listener that is not served.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot listen on {address}: {reason}")]
pub struct ListenError {
    /// Address of the listener.
    pub address: SocketAddr,
    /// Cause, and what to do. If the port is in use, it names the program.
    pub reason: String,
}

/// Senders on which [`supervise`] says what is in effect.
#[derive(Default)]
pub struct Progress {
    /// Each configuration after the process has confirmed it, or the attempt has failed.
    pub applied: watch::Sender<Arc<Config>>,
    /// Addresses of the removed endpoints that requests still use. They are sent before `applied`,
    /// so the pod of any other endpoint that the applied configuration lacks can be stopped.
    pub busy_addresses: watch::Sender<BTreeSet<IpAddr>>,
    /// Addresses of the listening sockets. `None` until the first configuration is applied.
    pub sockets: watch::Sender<Option<BTreeSet<SocketAddr>>>,
    /// Listeners that are not served. `None` until the first configuration is applied.
    pub failures: watch::Sender<Option<Vec<ListenError>>>,
}

/// Serves `config` until `shutdown` is cancelled, or the sender is dropped.
///
/// The gateway process then goes on with its last configuration, and the next call takes it over.
/// So the first value of `config` must already be complete: an empty one stops that process.
///
/// `report` is called when a listener fails, and again if the reason changes. The listener is
/// retried until it works.
pub fn supervise<'a>(
    settings: Settings,
    config: watch::Receiver<Arc<Config>>,
    progress: Progress,
    report: Box<dyn Fn(ListenError) + Send + 'a>,
    shutdown: CancellationToken,
) -> BoxFuture<'a, ()> {
    Box::pin(reconcile_until_shutdown(
        settings, config, progress, report, shutdown,
    ))
}

async fn reconcile_until_shutdown(
    settings: Settings,
    mut config: watch::Receiver<Arc<Config>>,
    progress: Progress,
    report: Box<dyn Fn(ListenError) + Send + '_>,
    shutdown: CancellationToken,
) {
    let supervisor_shutdown = shutdown.clone();
    let run = async move {
        let mut supervisor = Supervisor::adopt(settings, supervisor_shutdown).await;
        let mut failures = BTreeMap::new();

        loop {
            let desired = config.borrow_and_update().clone();
            let previous_failures = failures;
            failures = supervisor.reconcile(desired.clone()).await;

            // Publish the result.
            supervisor.publish_busy_addresses(&progress).await;
            let sockets = Some(supervisor.sockets.addresses().into_iter().collect());
            progress.sockets.send_if_modified(|sent| {
                let is_modified = *sent != sockets;
                *sent = sockets;
                is_modified
            });
            let errors = failures.iter().map(|(address, reason)| ListenError {
                address: *address,
                reason: reason.clone(),
            });
            progress.failures.send_replace(Some(errors.collect()));
            progress.applied.send_replace(desired);

            // Report each failure only when it appears or changes.
            for (address, reason) in &failures {
                if previous_failures.get(address) == Some(reason) {
                    continue;
                }
                let error = ListenError {
                    address: *address,
                    reason: reason.clone(),
                };
                warn!("{error}");
                report(error);
            }

            // Follow the busy addresses until there is a reason to reconcile.
            let retry_at = Instant::now() + RETRY_INTERVAL;
            loop {
                let is_busy = !progress.busy_addresses.borrow().is_empty();
                tokio::select! {
                    changed = config.changed() => if changed.is_ok() { break } else { return },
                    () = supervisor.wait_for_process_exit() => break,
                    () = tokio::time::sleep_until(retry_at), if !failures.is_empty() => break,
                    () = tokio::time::sleep(BUSY_POLL_INTERVAL), if is_busy => {}
                }
                supervisor.publish_busy_addresses(&progress).await;
            }
        }
    };

    shutdown.run_until_cancelled(run).await;
}

struct Supervisor {
    settings: Settings,
    shutdown: CancellationToken,
    sockets: Sockets,
    /// Process that gets the configuration.
    process: Option<Process>,
    /// Configuration and sockets that `process` has.
    applied: Option<(Arc<Config>, Vec<SocketAddr>)>,
    /// Processes with another executable or other options. They serve until `process` does.
    obsolete: Vec<Process>,
    earliest_start: Instant,
}

// === impl Supervisor ===

impl Supervisor {
    /// Takes over the processes of previous agents, with their sockets.
    async fn adopt(settings: Settings, shutdown: CancellationToken) -> Supervisor {
        let mut sockets = Sockets::new(settings.netns.clone());
        let mut process = None;
        let mut obsolete = Vec::new();

        // Keep one process that is current. All others are obsolete.
        for adopted in Process::adopt_all(&settings).await {
            sockets.adopt(adopted.sockets);
            if adopted.is_current && process.is_none() {
                process = Some(adopted.process);
            } else {
                obsolete.push(adopted.process);
            }
        }

        Supervisor {
            settings,
            shutdown,
            sockets,
            process,
            applied: None,
            obsolete,
            earliest_start: Instant::now(),
        }
    }

    /// Applies a configuration. Returns the listeners that are not served, each with the reason.
    async fn reconcile(&mut self, config: Arc<Config>) -> BTreeMap<SocketAddr, String> {
        let wanted_addresses = config
            .listeners
            .iter()
            .map(|listener| listener.address)
            .collect();
        let mut failures = self.sockets.update(wanted_addresses).await;
        let addresses = self.sockets.addresses();

        // Without a listening socket, no process is needed.
        if addresses.is_empty() {
            self.obsolete.extend(self.process.take());
            self.drain_obsolete(UNUSED_DRAIN_TIMEOUT).await;
            return failures;
        }

        let desired = Some((config.clone(), addresses.clone()));
        if self.process.is_some() && self.applied == desired {
            return failures;
        }

        match self.configure(config).await {
            Ok(()) => {
                self.applied = desired;
                self.drain_obsolete(REPLACED_DRAIN_TIMEOUT).await;
            }
            Err(error) => {
                let reason = format!(
                    "the gateway process does not start: {error}; see the log of the agent"
                );
                for address in addresses {
                    failures.insert(address, reason.clone());
                }
            }
        }

        failures
    }

    /// Sends the configuration and the sockets to the process. Starts a new process if none is
    /// running, or if the running process fails.
    async fn configure(&mut self, config: Arc<Config>) -> io::Result<()> {
        let sockets = self.sockets.descriptors();

        if let Some(process) = self.process.take() {
            match process.configure(config.clone(), &sockets).await {
                Ok(process) => {
                    self.process = Some(process);
                    return Ok(());
                }
                Err(error) => warn!(%error, "cannot configure the gateway process, restarting it"),
            }
        }

        // Start a process, at most once per interval.
        tokio::time::sleep_until(self.earliest_start).await;
        self.earliest_start = Instant::now() + START_INTERVAL;
        let process = Process::start(&self.settings, self.shutdown.clone()).await?;
        self.process = Some(process.configure(config, &sockets).await?);
        Ok(())
    }

    async fn publish_busy_addresses(&mut self, progress: &Progress) {
        let addresses = match &mut self.process {
            Some(process) => process.busy_addresses().await,
            None => BTreeSet::new(),
        };
        if *progress.busy_addresses.borrow() != addresses {
            progress.busy_addresses.send_replace(addresses);
        }
    }

    async fn drain_obsolete(&mut self, timeout: Duration) {
        for process in std::mem::take(&mut self.obsolete) {
            process.drain(timeout).await;
        }
    }

    /// Waits until the process has exited. New connections then wait in the sockets' queues for the
    /// next process.
    async fn wait_for_process_exit(&mut self) {
        match &mut self.process {
            Some(process) => process.channel.closed().await,
            None => std::future::pending().await,
        }
        warn!("the gateway process has exited, restarting it");
        if let Some(process) = self.process.take() {
            process.kill();
        }
    }
}
