//! Opens connections to an endpoint no faster than its listen backlog takes them.
//!
//! Held requests wake up together. If they all connected at once, the pod's kernel would drop most
//! of their packets, and the retransmissions would collide again. So a *paced* request first waits
//! for one of a few *slots*, and keeps it until its connection is established at both ends.
//!
//! While other requests get connections, the endpoint makes *progress*: it is slow, but not dead.

use std::io;
use std::os::fd::RawFd;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout_at};

use crate::socket_memory;

/// Maximum time for establishing a connection, including TLS. Allows for one lost packet. Nothing
/// has been sent by then, so the timeout only starts another attempt.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_millis(2500);
/// Number of connections that paced requests establish concurrently.
const SLOTS: usize = 8;
/// First delay before a check whether the pod has acknowledged the data of a new connection. The
/// kernel has no event for that.
const FIRST_CHECK_DELAY: Duration = Duration::from_millis(1);
/// Delay at which the checks end, after about a second in all. A long upload always has data that
/// is not acknowledged.
const LAST_CHECK_DELAY: Duration = Duration::from_millis(350);

/// Slots and progress of one endpoint.
pub(super) struct Pacing {
    slots: Arc<Semaphore>,
    progress: AtomicU64,
}

/// Permission to connect. Dropping it lets the next request go on.
pub(super) struct Slot(OwnedSemaphorePermit);

// === impl Pacing ===

impl Pacing {
    pub(super) fn new() -> Pacing {
        Pacing {
            slots: Arc::new(Semaphore::new(SLOTS)),
            progress: AtomicU64::new(0),
        }
    }

    /// Returns a number that changes when the endpoint makes progress.
    pub(super) fn progress(&self) -> u64 {
        self.progress.load(Ordering::Relaxed)
    }

    pub(super) fn record_progress(&self) {
        self.progress.fetch_add(1, Ordering::Relaxed);
    }

    /// Waits for a slot, in the order of arrival.
    ///
    /// # Errors
    /// If the endpoint makes no progress for [`CONNECT_TIMEOUT`], or at `deadline`. Without a
    /// deadline, the queue of an overloaded pod would grow until all clients give up.
    pub(super) async fn wait_for_slot(&self, deadline: Instant) -> io::Result<Slot> {
        let mut acquire = pin!(self.slots.clone().acquire_owned());
        loop {
            let progress = self.progress();
            let check_at = deadline.min(Instant::now() + CONNECT_TIMEOUT);
            match timeout_at(check_at, acquire.as_mut()).await {
                Ok(permit) => return permit.map(Slot).map_err(io::Error::other),
                Err(elapsed) if check_at == deadline || self.progress() == progress => {
                    return Err(elapsed.into());
                }
                Err(_) => {}
            }
        }
    }
}

// === impl Slot ===

impl Slot {
    /// Releases the slot when the peer has acknowledged what the caller is about to write.
    ///
    /// A successful `connect` is not enough: if the backlog has filled up since the SYN, the peer
    /// drops the last packet of the handshake. If the socket is closed and its descriptor reused,
    /// the slot is at worst released later.
    pub(super) fn release_when_acknowledged(self, socket: RawFd) {
        let Slot(permit) = self;
        tokio::spawn(async move {
            let mut delay = FIRST_CHECK_DELAY;
            while delay < LAST_CHECK_DELAY {
                sleep(delay).await;
                if socket_memory::queues(socket).send == 0 {
                    break;
                }
                delay += delay / 2;
            }
            drop(permit);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn wait_ends_at_the_deadline_despite_progress() {
        let pacing = Pacing::new();
        let mut slots = Vec::new();
        for _ in 0..SLOTS {
            slots.push(pacing.wait_for_slot(Instant::now()).await.unwrap());
        }

        let make_progress = async {
            for _ in 0..1000 {
                pacing.record_progress();
                sleep(Duration::from_millis(1)).await;
            }
        };
        let deadline = Instant::now() + Duration::from_millis(10);
        tokio::select! {
            biased;
            slot = pacing.wait_for_slot(deadline) => assert!(slot.is_err()),
            () = make_progress => panic!("the request still waits"),
        }
    }
}
