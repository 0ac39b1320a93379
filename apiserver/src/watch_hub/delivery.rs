//! The task that passes applied events to the hub.
//!
//! Each delivery costs one socket write per watch, whether it contains one event or fifty. So after
//! a delivery to many watches, the task pauses briefly, and then delivers all events of the pause
//! together. The first event after a quiet period never waits.

use std::{sync::Arc, time::Duration};

use store_core::KvEvent;
use tokio::sync::mpsc::UnboundedReceiver;

use super::WatchHub;

/// Length of the pause for each watch that received a batch. The socket writes run during the
/// pause, so this must be several times as long as one write (10 to 30 µs).
const PAUSE_PER_WATCH: Duration = Duration::from_micros(100);
/// Minimum pause. Shorter pauses are skipped, so small clusters never pause.
const MIN_PAUSE: Duration = Duration::from_millis(3);
/// Maximum pause. It also delays the events of other topics.
const MAX_PAUSE: Duration = Duration::from_millis(10);

/// Message to the watch hub.
pub(crate) enum HubMessage {
    /// Events in the order in which they were applied.
    Applied(Vec<Arc<KvEvent>>),
    /// The whole state was replaced, at this revision.
    Replaced(u64),
}

impl WatchHub {
    /// Delivers events until the channel is closed. Events that arrive in the meantime are
    /// delivered together.
    pub(crate) async fn forward_events(
        self: Arc<Self>,
        mut messages: UnboundedReceiver<HubMessage>,
    ) {
        let mut received = Vec::new();
        while messages.recv_many(&mut received, usize::MAX).await > 0 {
            let mut events = Vec::new();
            for message in std::mem::take(&mut received) {
                match message {
                    HubMessage::Applied(batch) => events.extend(batch),
                    HubMessage::Replaced(revision) => {
                        // The hub closes all watches, so they do not need the earlier events.
                        events.clear();
                        self.reset(revision);
                    }
                }
            }

            let fan_out = self.deliver(&events);
            drop(events);

            let pause = PAUSE_PER_WATCH.saturating_mul(u32::try_from(fan_out).unwrap_or(u32::MAX));
            if pause >= MIN_PAUSE {
                tokio::time::sleep(pause.min(MAX_PAUSE)).await;
            }
        }
    }
}
