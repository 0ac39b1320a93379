//! Detects when no server is available and when one returns, so that retries need not wait for their backoff.
//!
//! One task per client probes the servers, and only after a failed request. So an outage costs one small request per
//! server and second, however many informers and writers wait for its end.
//!
//! A late answer to the first probe shows a slow server, not an outage, so requests and watches
//! keep their connections. Replacing the connections would make the server slower still.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Range of the time between two rounds of probes, in milliseconds. It is random, so that nodes do not return at once.
const PROBE_INTERVAL_MILLIS: std::ops::Range<u64> = 500..1000;
/// Timeout of a round of probes. Rounds overlap, because the kernel repeats an unanswered SYN ever more slowly.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of one round at a time, so that a very slow server is found too.
const LONG_PROBE_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum time without a successful probe after which the servers count as unavailable.
const SILENCE: Duration = Duration::from_secs(2);
/// Minimum time between a successful probe and the next one.
const PAUSE: Duration = Duration::from_millis(500);

/// Availability of the servers of one client. Without [`Availability::monitor`], they always count as available.
#[derive(Debug, Default)]
pub(crate) struct Availability {
    is_unavailable: watch::Sender<bool>,
    /// Changes with each return. Contains the end of the last outage in which probes were lost.
    returns: watch::Sender<Option<Instant>>,
    request_failed: Notify,
    /// Duration of the last successful probe.
    latency: Mutex<Duration>,
}

/// Notifications that a server is available again after an outage.
#[derive(Debug)]
pub struct ServerReturns(watch::Receiver<Option<Instant>>);

/// Successful round of probes.
struct Answer {
    latency: Duration,
    is_first_round: bool,
}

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

    /// Returns `minimum`, or a longer timeout if the servers answer slowly.
    pub(crate) fn scaled(&self, minimum: Duration) -> Duration {
        minimum.max(*self.latency.lock() * 2)
    }

    /// Starts the probes, unless they are running.
    pub(crate) fn report_failure(&self) {
        self.request_failed.notify_one();
    }

    /// Probes the servers now and after each failed request, until one is available. `probe` returns whether one is.
    pub(crate) async fn monitor<F: Future<Output = bool>>(&self, probe: impl Fn() -> F) {
        loop {
            let answer = self.probe_until_available(&probe).await;
            *self.latency.lock() = answer.latency;
            if self.is_unavailable.send_replace(false) {
                tracing::info!(target: "orlop::process", "an API server is available again");
                self.returns.send_modify(|last_return| {
                    if !answer.is_first_round {
                        *last_return = Some(Instant::now());
                    }
                });
            }

            // A long latency is measured again, so that the timeouts shrink with it.
            sleep(PAUSE).await;
            let silence = self.scaled(SILENCE);
            tokio::select! {
                () = self.request_failed.notified() => {}
                () = sleep(silence), if silence > SILENCE => {}
            }
        }
    }

    async fn probe_until_available<F: Future<Output = bool>>(
        &self,
        probe: &impl Fn() -> F,
    ) -> Answer {
        let mut rounds = FuturesUnordered::new();
        let first_round = Instant::now();
        let mut next_round = first_round;
        let silent_at = first_round + self.scaled(SILENCE);
        let mut has_long_round = false;
        loop {
            tokio::select! {
                biased;
                Some((due_at, limit, outcome)) = rounds.next() => {
                    match outcome {
                        Ok(true) => return Answer {
                            latency: Instant::now().duration_since(due_at),
                            is_first_round: first_round == due_at,
                        },
                        Ok(false) => self.set_unavailable(),
                        // The long round may still get an answer.
                        Err(_) => {}
                    }
                    if LONG_PROBE_TIMEOUT == limit {
                        has_long_round = false;
                    }
                }
                () = sleep_until(next_round) => {
                    let limit = if has_long_round { PROBE_TIMEOUT } else { LONG_PROBE_TIMEOUT };
                    has_long_round = true;
                    let round = timeout(limit, probe());
                    rounds.push(async move { (next_round, limit, round.await) });

                    let interval = Duration::from_millis(rand::random_range(PROBE_INTERVAL_MILLIS));
                    next_round = Instant::now() + interval;
                    if !self.is_unavailable() {
                        next_round += PROBE_TIMEOUT.min(*self.latency.lock());
                    }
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

    /// Waits for the end of the next outage in which connections may have been lost.
    pub(crate) async fn next_after_loss(&mut self) {
        let known = *self.0.borrow_and_update();
        while *self.0.borrow() == known {
            self.next().await;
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
    async fn slow_server_keeps_its_connections_and_gets_more_time() {
        let availability = Availability::default();
        let mut returns = availability.returns();
        let is_first = AtomicBool::new(true);
        let probe = || async {
            if !is_first.swap(false, Ordering::Relaxed) {
                std::future::pending::<()>().await;
            }
            availability.unavailable().await;
            true
        };
        tokio::select! {
            () = availability.monitor(probe) => {}
            () = returns.next() => {}
        }
        assert_eq!(availability.last_return(), None);
        assert!(availability.scaled(SILENCE) >= SILENCE * 2);
    }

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
