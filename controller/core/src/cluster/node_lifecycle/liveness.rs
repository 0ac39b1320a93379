//! Decides whether one node is alive, from its heartbeats, its Lease and its status updates.
//!
//! Each of these is a *sign of life*, with its own grace period. Ages are measured with the
//! controller's clock. Timestamps in objects are only compared for equality, because the clock of a
//! node can be wrong.

use std::time::Duration;

use api_typed::condition::HasConditions as _;
use api_typed::heartbeat::HeartbeatReach;
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;

use crate::framework::settings::NodeLifecycleOptions;

/// Grace period of Kubernetes, which fits a Lease that is renewed every 10 s.
///
/// A lost node confirms nothing, so grace periods are times. Their end only starts replacements and
/// moves traffic. The pods of a silent node that others reach stay in their Services for this long:
/// they need no agent, not even for DNS, and a hung agent is restarted much earlier (ADR 097).
const LEASE_GRACE_PERIOD: Duration = Duration::from_secs(40);
/// Minimum silence at which a renewal shows that the node is alive but does not reach this server.
/// A node that dies right after a renewal is not silent for that long at the next poll.
const MIN_SILENCE_AT_RENEWAL: Duration = Duration::from_millis(2250);

/// Knowledge of the server about one node.
#[derive(Clone, Copy, Debug)]
pub struct ServerView {
    /// Time since the server started, or since its last outage.
    pub uptime: Duration,
    /// Time since the node's last heartbeat; `None` if there was none within the uptime.
    pub silence: Option<Duration>,
    /// Whether other nodes send heartbeats, and none of them reports this node as unreachable.
    pub is_reachable: bool,
}

/// State of a node, according to its signs of life.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Responsiveness {
    /// The node is alive.
    #[default]
    Responsive,
    /// Half of its grace period is over.
    Late,
    /// Its grace period is over, but other nodes reach it, so its pods probably still serve.
    Silent,
    /// Its grace period is over, and its pods do not count as ready.
    Lost,
}

/// Signs of life of one node.
#[derive(Debug, Default)]
pub struct Liveness {
    first_seen: Duration,
    lease: Option<Update>,
    status: Option<Update>,
    reach: HeartbeatReach,
    lease_duration: Option<Duration>,
    /// Whether the heartbeats were arriving when the Lease was renewed; `None` until the next poll.
    was_heard_at_renewal: Option<bool>,
    /// Whether the node has written its Lease or its status since the server's last outage.
    has_written: bool,
}

/// Last change of a timestamp that the node writes.
#[derive(Clone, Copy, Debug)]
struct Update {
    value: Timestamp,
    seen_at: Duration,
    /// Whether the value is from the first list of the controller, so that its age is unknown.
    is_initial: bool,
}

/// Sign of life, which counts until its age reaches its grace period.
struct SignOfLife {
    age: Duration,
    grace: Duration,
}

// === impl Responsiveness ===

impl Responsiveness {
    /// Whether the grace period is over.
    pub fn is_unresponsive(self) -> bool {
        matches!(self, Self::Silent | Self::Lost)
    }
}

// === impl Liveness ===

impl Liveness {
    /// Creates the state of a node without any sign of life.
    pub fn new(now: Duration) -> Self {
        Self {
            first_seen: now,
            ..Self::default()
        }
    }

    /// Processes the node's Lease. Returns whether it was renewed.
    pub fn observe_lease(&mut self, lease: &Lease, now: Duration, is_initial: bool) -> bool {
        let Some(spec) = &lease.spec else {
            return false;
        };

        self.reach = HeartbeatReach::of(lease);
        let seconds = spec
            .lease_duration_seconds
            .and_then(|seconds| u64::try_from(seconds).ok());
        self.lease_duration = seconds.map(Duration::from_secs);

        let value = spec.renew_time.as_ref().map(|time| time.0);
        let is_renewed = Update::observe(&mut self.lease, value, now, is_initial);
        if is_renewed {
            self.was_heard_at_renewal = None;
            self.has_written |= !is_initial;
        }
        is_renewed
    }

    /// Processes the Node. Returns whether the node has updated its status.
    pub fn observe_status(&mut self, node: &Node, now: Duration, is_initial: bool) -> bool {
        // `Unknown` is written by this controller.
        let ready = node
            .condition("Ready")
            .filter(|ready| ready.status != "Unknown");
        let value = ready
            .and_then(|ready| ready.last_heartbeat_time.as_ref())
            .map(|time| time.0);
        let is_updated = Update::observe(&mut self.status, value, now, is_initial);
        self.has_written |= is_updated && !is_initial;
        is_updated
    }

    /// Records that the server has had an outage.
    pub fn observe_outage(&mut self) {
        self.has_written = false;
    }

    /// Whether the node has written its Lease or its status since the server's last outage.
    pub fn has_written(&self) -> bool {
        self.has_written
    }

    /// Returns the state after a poll. `server` is `None` if heartbeats are not supported. The node
    /// is responsive while any sign of life is within its grace period.
    pub fn assess(
        &mut self,
        server: Option<ServerView>,
        now: Duration,
        options: &NodeLifecycleOptions,
    ) -> Responsiveness {
        let silence = server.and_then(|server| server.silence);
        self.was_heard_at_renewal
            .get_or_insert(silence.is_some_and(|silence| silence < MIN_SILENCE_AT_RENEWAL));

        let signs = self.signs_of_life(server, now, options);
        let mut signs = signs.iter().flatten();
        if signs.clone().any(|sign| sign.age < sign.grace / 2) {
            Responsiveness::Responsive
        } else if signs.clone().any(|sign| sign.age < sign.grace) {
            Responsiveness::Late
        } else if server.is_some_and(|server| server.is_reachable)
            && signs.any(|sign| sign.age < LEASE_GRACE_PERIOD)
        {
            Responsiveness::Silent
        } else {
            Responsiveness::Lost
        }
    }

    /// Returns the signs of life: the heartbeat, the Lease, the status, and the start of a new
    /// node.
    fn signs_of_life(
        &self,
        server: Option<ServerView>,
        now: Duration,
        options: &NodeLifecycleOptions,
    ) -> [Option<SignOfLife>; 4] {
        let heartbeat_grace = options.node_monitor_grace_period;
        let lease_grace = heartbeat_grace.max(self.lease_duration.unwrap_or(LEASE_GRACE_PERIOD));
        let sends_heartbeats = server.is_some() && self.reach != HeartbeatReach::NoServer;
        let reaches_only_others =
            self.reach == HeartbeatReach::SomeServers && self.was_heard_at_renewal == Some(false);

        let update_sign = |update: Update, replaces_heartbeats: bool| {
            let age = now.saturating_sub(update.seen_at);
            if replaces_heartbeats {
                Some(SignOfLife {
                    age,
                    grace: lease_grace,
                })
            } else if update.is_initial {
                // The age of this update is unknown. Rely on the server's heartbeats instead, so
                // that a new controller does not wait for another grace period.
                None
            } else {
                Some(SignOfLife {
                    age,
                    grace: heartbeat_grace,
                })
            }
        };
        let lease = self
            .lease
            .and_then(|update| update_sign(update, !sends_heartbeats || reaches_only_others));
        let status = self
            .status
            .and_then(|update| update_sign(update, !sends_heartbeats));

        let heartbeat = server.map(|server| match server.silence {
            Some(age) => SignOfLife {
                age,
                grace: heartbeat_grace,
            },
            None => SignOfLife {
                age: server.uptime,
                grace: heartbeat_grace.max(LEASE_GRACE_PERIOD),
            },
        });

        let mut startup = None;
        if self.lease.is_none() && self.status.is_none() {
            startup = Some(SignOfLife {
                age: now.saturating_sub(self.first_seen),
                grace: options.node_startup_grace_period,
            });
        }
        [heartbeat, lease, status, startup]
    }
}

// === impl Update ===

impl Update {
    /// Replaces `last` if the value has changed. Returns whether it has.
    fn observe(
        last: &mut Option<Update>,
        value: Option<Timestamp>,
        now: Duration,
        is_initial: bool,
    ) -> bool {
        let Some(value) = value else {
            return false;
        };
        if last.is_some_and(|last| last.value == value) {
            return false;
        }

        *last = Some(Update {
            value,
            seen_at: now,
            is_initial,
        });
        true
    }
}
