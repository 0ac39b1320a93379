//! Leader election with a Lease: its holder is the leader until it stops renewing the Lease.
//!
//! Clocks of different machines are never compared: each candidate measures with its own clock how long the Lease has
//! been unchanged.

use std::time::Duration;

use api_typed::object::ObjectKey;
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use rand::Rng;

use crate::clock::{ClockReading, MonotonicTime};

/// Configuration of a leader election.
#[derive(Clone, Debug)]
pub struct LeaderElectionConfig {
    /// The Lease.
    pub lease: ObjectKey,
    /// Identity of this candidate; unique among all candidates.
    pub identity: String,
    /// How long other candidates wait before they take over a Lease that is not renewed.
    pub lease_duration: Duration,
    /// Time without a renewal after which the leader steps down; shorter than `lease_duration`.
    pub renew_deadline: Duration,
    /// Interval between attempts to acquire or renew the Lease.
    pub retry_period: Duration,
}

/// Input of a [`LeaderElector`].
#[derive(Debug)]
pub enum ElectionEvent {
    /// Response to [`ElectionAction::Read`]: the Lease, or `None` if it does not exist.
    Read(Option<Box<Lease>>),
    /// Response to [`ElectionAction::Create`] and [`ElectionAction::Update`]: the stored Lease.
    Written(Box<Lease>),
    /// The request failed, or another candidate has changed the Lease.
    Failed,
    /// The time of [`LeaderElector::poll_timeout`] has come.
    Timeout,
    /// The process stops: step down and release the Lease. A pending request continues, because its response shows
    /// whether there is something to release.
    Release,
}

/// Next action of a [`LeaderElector`].
#[derive(Clone, Debug, PartialEq)]
pub enum ElectionAction {
    /// Read the Lease.
    Read,
    /// Create the Lease.
    Create(Box<Lease>),
    /// Replace the Lease, if its resource version has not changed.
    Update(Box<Lease>),
}

/// Role of a candidate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaderRole {
    /// Another candidate is the leader, or there is none.
    Follower {
        /// Identity of the leader, if known.
        leader: Option<String>,
    },
    /// This candidate is the leader.
    Leader {
        /// Number of leader changes in the Lease. Writes of this term carry it.
        transitions: i32,
    },
}

/// Term of a leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaderTerm {
    /// The Lease.
    pub lease: ObjectKey,
    /// Identity of the leader.
    pub identity: String,
    /// Number of leader changes before this term.
    pub transitions: i32,
}

/// State of a [`LeaderElector`].
#[derive(Clone, Debug, PartialEq, Eq)]
enum ElectionState {
    /// The next action is to read the Lease.
    Start,
    /// Waiting for a response.
    AwaitingResponse { write: bool },
    /// The next action is this write.
    Write(Box<ElectionAction>),
    /// Waiting for the next attempt.
    Waiting { until: MonotonicTime },
    /// Stopped: the Lease was released, there was nothing to release, or the release timed out.
    Stopped,
}

impl Eq for ElectionAction {}

/// State machine of one candidate.
#[derive(Debug)]
pub struct LeaderElector {
    config: LeaderElectionConfig,
    state: ElectionState,
    role: LeaderRole,
    /// Last known Lease, and when it was first seen in this state, by the local clock.
    seen: Option<(Lease, MonotonicTime)>,
    /// When the last successful renewal was sent.
    renewed_at: MonotonicTime,
    sent_at: MonotonicTime,
    /// Set when the process stops: when to give up releasing the Lease.
    release_deadline: Option<MonotonicTime>,
}

// === impl LeaderElectionConfig ===

impl LeaderElectionConfig {
    /// Returns a configuration with client-go's periods: 15 s, 10 s and 2 s.
    pub fn new(lease: ObjectKey, identity: impl Into<String>) -> Self {
        Self {
            lease,
            identity: identity.into(),
            lease_duration: Duration::from_secs(15),
            renew_deadline: Duration::from_secs(10),
            retry_period: Duration::from_secs(2),
        }
    }
}

// === impl LeaderTerm ===

impl LeaderTerm {
    /// Returns the fencing token. Each write carries it, so that the API server can reject writes of former leaders.
    pub fn fence(&self) -> String {
        format!("{}/{} {} {}", self.lease.namespace, self.lease.name, self.transitions, self.identity)
    }
}

// === impl LeaderElector ===

impl LeaderElector {
    /// Returns a candidate that starts by reading the Lease.
    pub fn new(config: LeaderElectionConfig) -> Self {
        Self {
            config,
            state: ElectionState::Start,
            role: LeaderRole::Follower { leader: None },
            seen: None,
            renewed_at: MonotonicTime::ZERO,
            sent_at: MonotonicTime::ZERO,
            release_deadline: None,
        }
    }

    /// Returns the role of this candidate. A leader must check it after every `handle`: a missed deadline ends its
    /// term.
    pub fn role(&self) -> &LeaderRole {
        &self.role
    }

    /// Whether the candidate has stopped. This takes at most one `retry_period` after [`ElectionEvent::Release`],
    /// even if the API server does not respond.
    pub fn is_stopped(&self) -> bool {
        self.state == ElectionState::Stopped
    }

    /// Processes an input.
    pub fn handle(&mut self, event: ElectionEvent, now: ClockReading, rng: &mut impl Rng) {
        if self.is_stopped() {
            return;
        }
        match event {
            ElectionEvent::Read(lease) => self.read(lease.map(|lease| *lease), now, rng),
            ElectionEvent::Written(lease) => self.written(*lease, now, rng),
            ElectionEvent::Failed => {
                // The known Lease may be outdated: read it before the next write.
                self.wait(now.moment, rng);
            }
            ElectionEvent::Timeout => {
                if matches!(self.state, ElectionState::Waiting { until } if until <= now.moment) {
                    self.state = ElectionState::Start;
                }
            }
            ElectionEvent::Release => self.release(now.moment),
        }
        self.check_deadlines(now.moment);
    }

    /// Returns the next action; `None` until the next response or timeout.
    pub fn poll_action(&mut self, now: ClockReading) -> Option<ElectionAction> {
        match std::mem::replace(&mut self.state, ElectionState::Stopped) {
            ElectionState::Start => {
                self.state = ElectionState::AwaitingResponse { write: false };
                Some(ElectionAction::Read)
            }
            ElectionState::Write(action) => {
                self.state = ElectionState::AwaitingResponse { write: true };
                self.sent_at = now.moment;
                Some(*action)
            }
            other => {
                self.state = other;
                None
            }
        }
    }

    /// Returns when to send [`ElectionEvent::Timeout`].
    pub fn poll_timeout(&self) -> Option<MonotonicTime> {
        let deadline = match self.role {
            LeaderRole::Leader { .. } => Some(self.renewed_at.saturating_add(self.config.renew_deadline)),
            LeaderRole::Follower { .. } => None,
        };
        let retry = match self.state {
            ElectionState::Waiting { until } => Some(until),
            _ => None,
        };
        let release_deadline = self.release_deadline.filter(|_| !self.is_stopped());
        [deadline, retry, release_deadline].into_iter().flatten().min()
    }

    fn read(&mut self, lease: Option<Lease>, now: ClockReading, rng: &mut impl Rng) {
        if self.state != (ElectionState::AwaitingResponse { write: false }) {
            return;
        }
        if self.release_deadline.is_some() {
            return self.release_lease(lease, now.wall);
        }
        let Some(lease) = lease else {
            self.seen = None;
            self.state =
                ElectionState::Write(Box::new(ElectionAction::Create(Box::new(self.new_lease(now.wall)))));
            return;
        };
        let since = match &self.seen {
            Some((seen, since)) if seen.spec == lease.spec => *since,
            _ => now.moment,
        };
        let holder = holder(&lease).map(str::to_owned);
        let duration = lease_duration(&lease).unwrap_or(self.config.lease_duration);
        let is_renewal = self.is_held_by_us(&lease);
        self.seen = Some((lease.clone(), since));
        let expired = now.moment.saturating_sub(since) >= duration;
        if !is_renewal {
            self.role = LeaderRole::Follower { leader: holder.clone() };
        }
        if is_renewal || holder.is_none() || expired {
            self.state = ElectionState::Write(Box::new(ElectionAction::Update(Box::new(
                self.claimed_lease(lease, is_renewal, now.wall),
            ))));
        } else {
            self.wait(now.moment, rng);
        }
    }

    fn written(&mut self, lease: Lease, now: ClockReading, rng: &mut impl Rng) {
        if self.state != (ElectionState::AwaitingResponse { write: true }) {
            return;
        }
        if self.release_deadline.is_some() {
            return self.release_lease(Some(lease), now.wall);
        }
        let transitions = lease.spec.as_ref().and_then(|spec| spec.lease_transitions).unwrap_or(0);
        self.renewed_at = self.sent_at;
        self.role = LeaderRole::Leader { transitions };
        self.seen = Some((lease, now.moment));
        self.wait(now.moment, rng);
    }

    fn release(&mut self, now: MonotonicTime) {
        let leading = matches!(self.role, LeaderRole::Leader { .. });
        self.role = LeaderRole::Follower { leader: None };
        self.release_deadline = Some(now.saturating_add(self.config.retry_period));
        self.state = match std::mem::replace(&mut self.state, ElectionState::Stopped) {
            // A pending write may have acquired the Lease, or changed its version.
            ElectionState::AwaitingResponse { write } if leading || write => {
                ElectionState::AwaitingResponse { write }
            }
            _ if leading => ElectionState::Start,
            _ => ElectionState::Stopped,
        };
    }

    /// Writes the Lease without a holder, if this candidate still holds it.
    fn release_lease(&mut self, lease: Option<Lease>, wall: Timestamp) {
        self.state = match lease.filter(|lease| self.is_held_by_us(lease)) {
            Some(mut lease) => {
                if let Some(spec) = &mut lease.spec {
                    spec.holder_identity = Some(String::new());
                    spec.lease_duration_seconds = Some(1);
                    spec.renew_time = Some(MicroTime(wall));
                    spec.acquire_time = Some(MicroTime(wall));
                }
                ElectionState::Write(Box::new(ElectionAction::Update(Box::new(lease))))
            }
            None => ElectionState::Stopped,
        };
    }

    fn is_held_by_us(&self, lease: &Lease) -> bool {
        holder(lease) == Some(self.config.identity.as_str())
    }

    fn check_deadlines(&mut self, now: MonotonicTime) {
        if matches!(self.role, LeaderRole::Leader { .. })
            && now.saturating_sub(self.renewed_at) >= self.config.renew_deadline
        {
            self.role = LeaderRole::Follower { leader: None };
        }
        if self.release_deadline.is_some_and(|until| until <= now) {
            self.state = ElectionState::Stopped;
        }
    }

    fn wait(&mut self, now: MonotonicTime, rng: &mut impl Rng) {
        let periods = match self.role {
            // All attempts to release the Lease share one period.
            _ if self.release_deadline.is_some() => 0.1,
            LeaderRole::Leader { .. } => 1.0,
            LeaderRole::Follower { .. } => 1.0 + rng.random::<f64>() * 1.2,
        };
        self.state =
            ElectionState::Waiting { until: now.saturating_add(self.config.retry_period.mul_f64(periods)) };
    }

    fn new_lease(&self, wall: Timestamp) -> Lease {
        Lease {
            metadata: ObjectMeta {
                namespace: Some(self.config.lease.namespace.to_string()),
                name: Some(self.config.lease.name.to_string()),
                ..ObjectMeta::default()
            },
            spec: Some(LeaseSpec {
                holder_identity: Some(self.config.identity.clone()),
                lease_duration_seconds: Some(self.duration_seconds()),
                acquire_time: Some(MicroTime(wall)),
                renew_time: Some(MicroTime(wall)),
                lease_transitions: Some(0),
                ..LeaseSpec::default()
            }),
        }
    }

    fn claimed_lease(&self, mut lease: Lease, is_renewal: bool, wall: Timestamp) -> Lease {
        let spec = lease.spec.get_or_insert_default();
        spec.holder_identity = Some(self.config.identity.clone());
        spec.lease_duration_seconds = Some(self.duration_seconds());
        spec.renew_time = Some(MicroTime(wall));
        if !is_renewal {
            spec.acquire_time = Some(MicroTime(wall));
            spec.lease_transitions = Some(spec.lease_transitions.unwrap_or(0).saturating_add(1));
        }
        lease
    }

    fn duration_seconds(&self) -> i32 {
        i32::try_from(self.config.lease_duration.as_secs()).unwrap_or(i32::MAX)
    }
}

fn holder(lease: &Lease) -> Option<&str> {
    lease.spec.as_ref()?.holder_identity.as_deref().filter(|holder| !holder.is_empty())
}

fn lease_duration(lease: &Lease) -> Option<Duration> {
    let seconds = lease.spec.as_ref()?.lease_duration_seconds?;
    u64::try_from(seconds).ok().map(Duration::from_secs)
}

#[cfg(test)]
mod tests;
