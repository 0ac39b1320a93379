//! Detects when no server is available and when one returns, so that retries need not wait for their backoff.
//!
//! One task per client probes the servers, and only after a failed request. So an outage costs one small request per
//! server and second, however many informers and writers wait for its end.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Range of the time between two rounds of probes, in milliseconds. It is random, so that nodes do not return at once.
const PROBE_INTERVAL_MILLIS: std::ops::Range<u64> = 500..1000;
/// Timeout of a round of probes. Rounds overlap, because the kernel repeats an unanswered SYN ever more slowly.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time without a successful probe after which the servers count as unavailable.
const SILENCE: Duration = Duration::from_secs(2);
/// Minimum time between a successful probe and the next one.
const PAUSE: Duration = Duration::from_millis(500);

/// Availability of the servers of one client. Without [`Availability::monitor`], they always count as available.
#[derive(Debug, Default)]
pub(crate) struct Availability {
    is_unavailable: watch::Sender<bool>,
    /// Time of the last return.
    returns: watch::Sender<Option<Instant>>,
    request_failed: Notify,
}

/// Notifications that a server is available again after an outage.
#[derive(Debug)]
pub struct ServerReturns(watch::Receiver<Option<Instant>>);

// === impl Availability ===

impl Availability {
    /// Whether the last probes of all servers have failed.
    pub(crate) fn is_unavailable(&self) -> bool {
        *self.is_unavailable.borrow()
    }

    /// Waits until no server is available.
    pub(crate) async fn unavailable(&self) {
        // This cannot fail, because `self` owns the sender.
        let _ = self
            .is_unavailable
            .subscribe()
            .wait_for(|is_unavailable| *is_unavailable)
            .await;
    }

    /// Returns the notifications about later returns.
    pub(crate) fn returns(&self) -> ServerReturns {
        ServerReturns(self.returns.subscribe())
    }

    /// Returns the time at which the last outage ended.
    pub(crate) fn last_return(&self) -> Option<Instant> {
        *self.returns.borrow()
    }

    /// Starts the probes, unless they are running.
    pub(crate) fn report_failure(&self) {
        self.request_failed.notify_one();
    }

    /// Probes the servers now and after each failed request, until one is available. `probe` returns whether one is.
    pub(crate) async fn monitor<F: Future<Output = bool>>(&self, probe: impl Fn() -> F) {
        loop {
            self.probe_until_available(&probe).await;
            if self.is_unavailable.send_replace(false) {
                tracing::info!(target: "orlop::process", "an API server is available again");
                self.returns.send_replace(Some(Instant::now()));
            }
            sleep(PAUSE).await;
            self.request_failed.notified().await;
        }
    }

    async fn probe_until_available<F: Future<Output = bool>>(&self, probe: &impl Fn() -> F) {
        let mut rounds = FuturesUnordered::new();
        let mut next_round = Instant::now();
        let silent_at = next_round + SILENCE;
        loop {
            tokio::select! {
                biased;
                Some(outcome) = rounds.next() => {
                    if matches!(outcome, Ok(true)) {
                        return;
                    }
                    self.set_unavailable();
                }
                () = sleep_until(next_round) => {
                    rounds.push(timeout(PROBE_TIMEOUT, probe()));
                    let interval = Duration::from_millis(rand::random_range(PROBE_INTERVAL_MILLIS));
                    next_round = Instant::now() + interval;
                }
                () = sleep_until(silent_at), if !self.is_unavailable() => self.set_unavailable(),
            }
        }
    }

    fn set_unavailable(&self) {
        if !self.is_unavailable.send_replace(true) {
            tracing::warn!("no API server is available, will retry every second");
        }
    }
}

// === impl ServerReturns ===

impl ServerReturns {
    /// Waits for the next return. Several returns since the last call count as one.
    pub async fn next(&mut self) {
        if self.0.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Sleeps for the `delay` of a retry, but only until the next return.
    pub async fn sleep(&mut self, delay: Duration) {
        // Both outcomes mean that it is time for the retry.
        let _ = timeout(delay, self.next()).await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn return_is_reported_once_after_an_outage() {
        let availability = Availability::default();
        let is_up = AtomicBool::new(false);
        let mut returns = availability.returns();
        let observe = async {
            availability.unavailable().await;
            assert!(returns.next().now_or_never().is_none());
            is_up.store(true, Ordering::Relaxed);
            returns.next().await;
            assert!(!availability.is_unavailable());
            assert!(returns.next().now_or_never().is_none());
        };
        tokio::select! {
            () = availability.monitor(|| std::future::ready(is_up.load(Ordering::Relaxed))) => {}
            () = observe => {}
        }
    }
}
