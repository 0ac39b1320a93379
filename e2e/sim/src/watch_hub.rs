//! Watches of one simulated server. Like the watch hub of the API server, each watch gets past events first, then new
//! ones.

use std::sync::Arc;

use apiserver_core::WatchPlan;
use bytes::Bytes;
use futures::channel::mpsc;
use store_core::KvEvent;

use crate::event_loop::{SECOND, Time};
use crate::network::{HostId, Network};

const BOOKMARK_INTERVAL: Time = 60 * SECOND;
/// Time until a client notices that a connection is dead.
const DEAD_CONNECTION_TIMEOUT: Time = 15 * SECOND;

/// Part of a watch response.
#[derive(Clone, Debug)]
pub enum Line {
    /// One event as a line of JSON.
    Event(Bytes),
    /// Regular end of the watch.
    End,
}

/// All watches of a server.
#[derive(Default)]
pub struct Watchers {
    all: Vec<Watcher>,
}

struct Watcher {
    plan: WatchPlan,
    client: HostId,
    lines: mpsc::UnboundedSender<Line>,
    /// Last revision that was processed.
    known: u64,
    bookmark_at: Time,
    end_at: Time,
    /// Time at which the last line arrives. Later lines cannot overtake it.
    arrives: Time,
    broken: bool,
}

// === impl Watchers ===

impl Watchers {
    /// Starts a watch. `past` contains the events between the requested resourceVersion and now.
    pub fn add(
        &mut self,
        network: &Network,
        server: HostId,
        client: HostId,
        mut plan: WatchPlan,
        past: &[Arc<KvEvent>],
    ) -> mpsc::UnboundedReceiver<Line> {
        let (lines, receiver) = mpsc::unbounded();
        let now = network.sim().now();
        let default_timeout = network.sim().between(60, 120) * SECOND;
        let timeout = plan
            .timeout
            .map_or(default_timeout, |timeout| timeout.as_micros() as Time);
        let initial = std::mem::take(&mut plan.initial).encode(&plan.output);
        let mut watcher = Watcher {
            known: plan.after,
            plan,
            client,
            lines,
            bookmark_at: now + BOOKMARK_INTERVAL,
            end_at: now + timeout,
            arrives: now,
            broken: false,
        };
        initial
            .into_iter()
            .for_each(|line| watcher.send(network, server, Line::Event(line)));
        past.iter()
            .for_each(|event| watcher.handle(network, server, event));
        self.all.push(watcher);
        receiver
    }

    /// Sends events to the watches that select them.
    pub fn deliver(&mut self, network: &Network, server: HostId, events: &[Arc<KvEvent>]) {
        for watcher in &mut self.all {
            events
                .iter()
                .for_each(|event| watcher.handle(network, server, event));
        }
        self.all.retain(|watcher| !watcher.broken);
    }

    /// Whether no watch is open.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Ends all watches.
    pub fn end_all(&mut self, network: &Network, server: HostId) {
        for mut watcher in self.all.drain(..) {
            watcher.send(network, server, Line::End);
        }
    }

    /// Sends due bookmarks, and ends watches that have timed out.
    pub fn tick(&mut self, network: &Network, server: HostId) {
        let now = network.sim().now();
        for watcher in &mut self.all {
            let has_timed_out = watcher.end_at <= now;
            if watcher.plan.bookmarks && (has_timed_out || watcher.bookmark_at <= now) {
                watcher.bookmark_at = now + BOOKMARK_INTERVAL;
                let line = watcher.plan.bookmark(watcher.known);
                watcher.send(network, server, Line::Event(line));
            }
            if has_timed_out {
                watcher.send(network, server, Line::End);
                watcher.broken = true;
            }
        }
        self.all
            .retain(|watcher| !watcher.broken && !watcher.lines.is_closed());
    }
}

// === impl Watcher ===

impl Watcher {
    fn handle(&mut self, network: &Network, server: HostId, event: &KvEvent) {
        if event.revision <= self.known {
            return;
        }
        self.known = event.revision;
        // Only tables depend on the time, and no simulated client requests them.
        if let Some(line) = self.plan.line(event, jiff::Timestamp::UNIX_EPOCH) {
            self.send(network, server, Line::Event(line));
        }
    }

    fn send(&mut self, network: &Network, server: HostId, line: Line) {
        if self.broken {
            return;
        }
        let lines = self.lines.clone();
        let now = network.sim().now();
        match network.delay_in_order(server, self.client) {
            Some(delay) => {
                self.arrives = self.arrives.max(now + delay);
                network.sim().at(self.arrives, move || {
                    // Fails if the client has closed the watch.
                    let _ = lines.unbounded_send(line);
                });
            }
            None => {
                self.broken = true;
                // Keep the channel open until the client notices the broken connection.
                network
                    .sim()
                    .at(self.arrives.max(now + DEAD_CONNECTION_TIMEOUT), move || {
                        drop(lines)
                    });
            }
        }
    }
}
