//! Makes requests wait until their Service has a pod.
//!
//! A request waits, or is *held*, in two cases:
//!
//! - The Service can be scaled to zero. It then has a *gate* ([`Gate`]): a state machine that
//!   counts the open requests, decides whether new requests may pass, and reports whether the
//!   Service is idle or needed. The agent forwards these [`reports`] to the controller.
//! - The last pod of the Service is being replaced. The Service then has a [`Hold`].
//!
//! In both cases, [`Gates::begin`] returns an [`Activity`] for the request. The request then calls
//! [`Activity::wait_for_endpoint`] before each attempt. It waits for at most [`MAX_HOLD`] in total.

pub(crate) mod reports;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use gateway_core::idle::{Gate, MAX_HOLD, Reports, connect_delay};
use gateway_core::message::Failure;
use gateway_core::model::Config;
use gateway_core::retry::Outcome;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::clock;
use crate::control::Channel;
use crate::hold::{self, Hold};
use crate::snapshot::Snapshot;

/// Time between the checks whether the requests of a draining process have ended.
const DRAINING_INTERVAL: Duration = Duration::from_secs(1);

/// Gates of the Services that can be scaled to zero. They outlast the snapshots.
#[derive(Default)]
pub(crate) struct Gates {
    by_service: ArcSwap<BTreeMap<String, Arc<Mutex<Gate>>>>,
    /// Changes with each configuration.
    config_changes: watch::Sender<()>,
    /// Changes when a request changes a report.
    report_changes: watch::Sender<()>,
}

/// Request or connection that can wait for an endpoint. It counts as a use of its Service until
/// this is dropped.
pub(crate) struct Activity {
    /// Present if the Service can be scaled to zero.
    gate: Option<Arc<Mutex<Gate>>>,
    /// Present if its pod is replaced.
    hold: Option<Arc<Hold>>,
    /// Whether the request has waited for a pod, probably together with many others.
    is_paced: AtomicBool,
    config_changes: watch::Receiver<()>,
    started: Instant,
}

/// Message of a process after [`Command::WatchIdle`](crate::control::Command::WatchIdle). It must
/// stay compatible between versions, because a replaced process can still have open streams.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Status {
    /// Reports of a process that accepts connections.
    Serving(Reports),
    /// Services for which a draining process has open requests.
    Draining(BTreeSet<String>),
}

/// Returns the time until which a request that began at `started` may queue for a connection.
pub(crate) fn queue_deadline(activity: Option<&Activity>, started: Instant) -> Instant {
    activity.map_or(started, |activity| activity.started) + MAX_HOLD
}

// === impl Gates ===

impl Gates {
    /// Applies a configuration, and wakes the held requests. The caller must already have published
    /// the snapshot of this configuration.
    pub(crate) fn configure(&self, config: &Config) {
        // All ports of a Service share one gate.
        let mut endpoints = BTreeMap::<&String, BTreeSet<_>>::new();
        for service in config.services.values() {
            if let Some(name) = &service.idle_service {
                endpoints
                    .entry(name)
                    .or_default()
                    .extend(service.endpoints.iter().copied());
            }
        }

        // Reuse the existing gates, because they count the open requests.
        let previous_gates = self.by_service.load();
        let mut gates = BTreeMap::new();
        for (name, endpoints) in endpoints {
            let Some(&state) = config.idle_services.get(name) else {
                continue;
            };
            let gate = match previous_gates.get(name) {
                Some(gate) => {
                    gate.lock().configure(state, endpoints, clock::now());
                    gate.clone()
                }
                None => Arc::new(Mutex::new(Gate::new(state, endpoints, clock::now()))),
            };
            gates.insert(name.clone(), gate);
        }

        self.by_service.store(Arc::new(gates));
        self.config_changes.send_replace(());
        self.report_changes.send_replace(());
    }

    /// Counts a request for a service of the snapshot. `None` if that service holds no requests.
    pub(crate) fn begin(&self, snapshot: &Snapshot, service: &str) -> Option<Arc<Activity>> {
        if snapshot.config.idle_services.is_empty() && !snapshot.has_holds() {
            return None;
        }

        let idle_service = snapshot.config.services.get(service)?.idle_service.as_ref();
        let gate = idle_service.and_then(|name| self.by_service.load().get(name).cloned());
        let hold = snapshot
            .upstream(service)?
            .hold
            .as_ref()
            .and_then(Hold::admit);
        if gate.is_none() && hold.is_none() {
            return None;
        }

        if let Some(gate) = &gate {
            let report_changed = gate.lock().begin(clock::now());
            if report_changed {
                self.report_changes.send_replace(());
            }
        }

        let config_changes = self.config_changes.subscribe();
        Some(Arc::new(Activity {
            gate,
            hold,
            is_paced: AtomicBool::new(false),
            config_changes,
            started: Instant::now(),
        }))
    }

    /// Returns the status of the process, and the delay after which it must be computed again.
    fn status(&self, is_draining: bool) -> (Status, Option<Duration>) {
        let gates = self.by_service.load();
        let now = clock::now();
        if is_draining {
            let in_use = gates.iter().filter(|(_, gate)| gate.lock().is_in_use());
            return (
                Status::Draining(in_use.map(|(name, _)| name.clone()).collect()),
                Some(DRAINING_INTERVAL),
            );
        }

        let reports = gates
            .iter()
            .filter_map(|(name, gate)| Some((name.clone(), gate.lock().report(now)?)));
        let reports = reports.collect();
        let timeout = gates
            .values()
            .filter_map(|gate| gate.lock().poll_timeout(now))
            .min();
        (
            Status::Serving(reports),
            timeout.map(|at| at.saturating_sub(now)),
        )
    }

    /// Sends the status of the process, and then each change of it, until the agent closes the
    /// connection.
    pub(crate) async fn send_status(
        &self,
        channel: &mut Channel,
        draining: &CancellationToken,
    ) -> io::Result<()> {
        let mut report_changes = self.report_changes.subscribe();
        let mut last_sent = None;
        loop {
            let is_draining = draining.is_cancelled();
            let (status, timeout) = self.status(is_draining);
            if last_sent.as_ref() != Some(&status) {
                channel.send(&status, &[]).await?;
                last_sent = Some(status);
            }

            tokio::select! {
                _ = report_changes.changed() => {}
                () = tokio::time::sleep(timeout.unwrap_or_default()), if timeout.is_some() => {}
                () = draining.cancelled(), if !is_draining => {}
                () = channel.closed() => return Err(io::ErrorKind::UnexpectedEof.into()),
            }
        }
    }
}

// === impl Activity ===

impl Activity {
    /// Waits until the request may go to an endpoint of `service`, and returns the snapshot from
    /// which to select the endpoint. `route_timeout` is the timeout of the route.
    ///
    /// # Errors
    /// [`Failure::NoEndpoints`] if the service was removed from the configuration, and
    /// [`Failure::NotStarted`] if the wait times out or the process drains.
    pub(crate) async fn wait_for_endpoint(
        &self,
        snapshots: &ArcSwap<Snapshot>,
        draining: &CancellationToken,
        service: &str,
        route_timeout: Option<Duration>,
    ) -> Result<Arc<Snapshot>, Failure> {
        let deadline = self.started + route_timeout.unwrap_or(MAX_HOLD).min(MAX_HOLD);
        let mut config_changes = self.config_changes.clone();
        let mut must_yield = false;

        loop {
            config_changes.mark_unchanged();
            // Read the gate before the snapshot. They are updated in the opposite order, so the
            // endpoints are never older than the gate's decision.
            let held_until = self
                .gate
                .as_ref()
                .and_then(|gate| gate.lock().holds_until(clock::now()));
            let snapshot = snapshots.load_full();
            let service_config = snapshot
                .config
                .services
                .get(service)
                .ok_or(Failure::NoEndpoints)?;
            let holds_requests = service_config.idle_service.is_some() || service_config.awaits_pod;
            let is_blocked = held_until.is_some() || service_config.endpoints.is_empty();
            let must_wait = holds_requests && is_blocked;
            if !must_wait && !must_yield {
                return Ok(snapshot);
            }

            // A held request must not keep a whole configuration in memory.
            drop(snapshot);

            if !must_wait {
                // The endpoints can change meanwhile, so check them again afterwards.
                hold::yield_to_older_requests(deadline).await;
                must_yield = false;
                continue;
            }

            // Held requests wake up together.
            self.pace();
            must_yield = self.hold.is_some();

            // A draining process gets no more configurations, so waiting cannot help.
            if Instant::now() >= deadline || draining.is_cancelled() {
                return Err(Failure::NotStarted);
            }

            let wake_at = match held_until {
                Some(held_until) => deadline.min(clock::to_instant(held_until)),
                None => deadline,
            };
            tokio::select! {
                _ = config_changes.changed() => {}
                () = tokio::time::sleep_until(wake_at) => {}
                () = draining.cancelled() => {}
            }
        }
    }

    /// Makes the further attempts of the request queue for their connections.
    pub(crate) fn pace(&self) {
        self.is_paced.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_paced(&self) -> bool {
        self.is_paced.load(Ordering::Relaxed)
    }

    /// Returns the delay before the next attempt, if the pod has not accepted the connection. Its
    /// program may not listen yet, or be busy with the other held requests.
    pub(crate) fn retry_delay(&self, outcome: Outcome) -> Option<Duration> {
        if outcome != Outcome::NotProcessed {
            return None;
        }
        connect_delay(self.started.elapsed())
    }
}

impl Drop for Activity {
    fn drop(&mut self) {
        if let Some(gate) = &self.gate {
            gate.lock().end(clock::now());
        }
    }
}
