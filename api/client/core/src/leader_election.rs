//! Leader election with a Lease: its holder is the leader until it stops renewing the Lease.
//!
//! Clocks of different machines are never compared: each candidate measures with its own clock how long the Lease has
//! been unchanged.
//!
//! Candidates that run inside the servers know whether their server is the Raft leader. They use this instead of most
//! renewals, so that an idle cluster hardly writes: see [`RaftLeaderOptions`].

use std::time::Duration;

use api_typed::object::ObjectKey;
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use rand::Rng;

use crate::clock::{ClockReading, MonotonicTime};

/// Number of consecutive slow writes after which a holder on a Raft follower lets its Lease expire.
const MAX_SLOW_WRITES: u32 = 2;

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
    /// Set for candidates that get [`ElectionEvent::RaftLeader`].
    pub raft_leader: Option<RaftLeaderOptions>,
}

/// Options of an election among the members of the store (ADR 035).
///
/// Only the candidate on the Raft leader acquires the Lease. While it stays there, no other one competes, so it rarely
/// renews the Lease and has no renew deadline. A holder on a Raft follower renews it as usual.
#[derive(Clone, Copy, Debug)]
pub struct RaftLeaderOptions {
    /// Interval between the renewals of a holder on the Raft leader. The Lease states twice this duration.
    pub renew_period: Duration,
    /// Time as Raft leader after which a candidate takes the Lease although its holder renews it.
    pub takeover_after: Duration,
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
    /// Whether this candidate's server is the Raft leader.
    RaftLeader(bool),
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
#[derive(Debug, PartialEq)]
enum ElectionState {
    /// The next action is to read the Lease.
    Start,
    /// Waiting for a response.
    AwaitingResponse { write: bool },
    /// The next action is this write.
    Write(ElectionAction),
    /// Waiting for the next attempt.
    Waiting { until: MonotonicTime },
    /// Stopped: the Lease was released, there was nothing to release, or the release timed out.
    Stopped,
}

/// State machine of one candidate.
#[derive(Debug)]
pub struct LeaderElector {
    config: LeaderElectionConfig,
    state: ElectionState,
    role: LeaderRole,
    /// Last known Lease, and when it was first seen in this state, by the local clock.
    seen: Option<(Lease, MonotonicTime)>,
    /// When the last successful renewal was sent, or this candidate's server stopped being the Raft leader.
    renewed_at: MonotonicTime,
    sent_at: MonotonicTime,
    /// Number of consecutive writes that were too slow to meet the renew deadline.
    slow_writes: u32,
    /// Since when this candidate's server is the Raft leader.
    raft_leader_since: Option<MonotonicTime>,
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
            raft_leader: None,
        }
    }
}

// === impl LeaderTerm ===

impl LeaderTerm {
    /// Returns the fencing token. Each write carries it, so that the API server can reject writes of former leaders.
    pub fn fence(&self) -> String {
        format!(
            "{}/{} {} {}",
            self.lease.namespace, self.lease.name, self.transitions, self.identity
        )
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
            slow_writes: 0,
            raft_leader_since: None,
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
        if self.state == (ElectionState::AwaitingResponse { write: true })
            && matches!(event, ElectionEvent::Written(_) | ElectionEvent::Failed)
        {
            self.count_write(now.moment);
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
            ElectionEvent::RaftLeader(leads) => self.set_raft_leader(leads, now.moment),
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
                Some(action)
            }
            other => {
                self.state = other;
                None
            }
        }
    }

    /// Returns when to send [`ElectionEvent::Timeout`].
    pub fn poll_timeout(&self) -> Option<MonotonicTime> {
        let retry = match self.state {
            ElectionState::Waiting { until } => Some(until),
            _ => None,
        };
        let release_deadline = if self.is_stopped() {
            None
        } else {
            self.release_deadline
        };
        [self.renew_deadline(), retry, release_deadline]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns when a leader steps down without another renewal.
    fn renew_deadline(&self) -> Option<MonotonicTime> {
        let must_renew =
            matches!(self.role, LeaderRole::Leader { .. }) && self.on_raft_leader().is_none();
        must_renew.then(|| self.renewed_at.saturating_add(self.config.renew_deadline))
    }

    /// Returns the options that apply on the Raft leader, and since when they apply.
    fn on_raft_leader(&self) -> Option<(RaftLeaderOptions, MonotonicTime)> {
        self.config.raft_leader.zip(self.raft_leader_since)
    }

    fn set_raft_leader(&mut self, leads: bool, now: MonotonicTime) {
        if leads == self.raft_leader_since.is_some() {
            return;
        }
        self.raft_leader_since = leads.then_some(now);
        if !leads {
            self.renewed_at = now;
        }
        if matches!(self.state, ElectionState::Waiting { .. }) {
            self.state = ElectionState::Start;
        }
    }

    /// Returns when this candidate may take a Lease of another holder that is unchanged since `since`, or that has no
    /// holder. `None` if it may not take it.
    fn takeover_time(&self, lease: Option<&Lease>, since: MonotonicTime) -> Option<MonotonicTime> {
        if self.config.raft_leader.is_some() && self.raft_leader_since.is_none() {
            return None;
        }
        let Some(lease) = lease.filter(|lease| holder(lease).is_some()) else {
            return Some(since);
        };
        let Some((options, leader_since)) = self.on_raft_leader() else {
            return Some(
                since.saturating_add(lease_duration(lease).unwrap_or(self.config.lease_duration)),
            );
        };
        // The holder may have been the Raft leader before, and need not have renewed the Lease then.
        let expiry = since
            .max(leader_since)
            .saturating_add(self.config.lease_duration);
        Some(expiry.min(leader_since.saturating_add(options.takeover_after)))
    }

    /// Counts a finished write. The deadline runs from the start of a write to the end of the next.
    fn count_write(&mut self, now: MonotonicTime) {
        let cycle = now.saturating_sub(self.sent_at) * 2 + self.config.retry_period;
        if cycle >= self.config.renew_deadline {
            self.slow_writes = self.slow_writes.saturating_add(1);
        } else {
            self.slow_writes = 0;
        }
    }

    /// Whether the holder must write its Lease now.
    fn needs_renewal(&self, lease: &Lease, now: MonotonicTime) -> bool {
        let Some((options, _)) = self.on_raft_leader() else {
            // Late renewals let no component run here. They would only keep the Lease from the
            // Raft leader, which has no deadline.
            return self.config.raft_leader.is_none() || self.slow_writes < MAX_SLOW_WRITES;
        };
        self.role
            != (LeaderRole::Leader {
                transitions: transitions(lease),
            })
            || lease_duration(lease) != Some(self.stated_duration())
            || now.saturating_sub(self.renewed_at) >= options.renew_period
    }

    fn read(&mut self, lease: Option<Lease>, now: ClockReading, rng: &mut impl Rng) {
        if self.state != (ElectionState::AwaitingResponse { write: false }) {
            return;
        }
        if self.release_deadline.is_some() {
            return self.release_lease(lease, now.wall);
        }
        let since = match (&self.seen, &lease) {
            (Some((seen, since)), Some(lease)) if seen.spec == lease.spec => *since,
            _ => now.moment,
        };
        self.seen = lease.clone().map(|lease| (lease, since));
        if let Some(own) = lease.as_ref().filter(|lease| self.is_held_by_us(lease)) {
            if self.needs_renewal(own, now.moment) {
                let renewed = self.claimed_lease(own.clone(), true, now.wall);
                self.state = ElectionState::Write(ElectionAction::Update(Box::new(renewed)));
            } else {
                self.wait(now.moment, rng);
            }
            return;
        }
        // The Lease was deleted or has another holder, so the API server rejects the writes of this term.
        self.role = LeaderRole::Follower {
            leader: lease.as_ref().and_then(holder).map(str::to_owned),
        };
        match self.takeover_time(lease.as_ref(), since) {
            Some(at) if at <= now.moment => {
                self.state = ElectionState::Write(match lease {
                    Some(lease) => {
                        ElectionAction::Update(Box::new(self.claimed_lease(lease, false, now.wall)))
                    }
                    None => ElectionAction::Create(Box::new(self.new_lease(now.wall))),
                });
            }
            // Only the Raft leader competes, so its attempts need no jitter.
            Some(at) if self.raft_leader_since.is_some() => {
                let until = at.min(now.moment.saturating_add(self.config.retry_period));
                self.state = ElectionState::Waiting { until };
            }
            _ => self.wait(now.moment, rng),
        }
    }

    fn written(&mut self, lease: Lease, now: ClockReading, rng: &mut impl Rng) {
        if self.state != (ElectionState::AwaitingResponse { write: true }) {
            return;
        }
        if self.release_deadline.is_some() {
            return self.release_lease(Some(lease), now.wall);
        }
        self.renewed_at = self.renewed_at.max(self.sent_at);
        self.role = LeaderRole::Leader {
            transitions: transitions(&lease),
        };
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
                ElectionState::Write(ElectionAction::Update(Box::new(lease)))
            }
            None => ElectionState::Stopped,
        };
    }

    fn is_held_by_us(&self, lease: &Lease) -> bool {
        holder(lease) == Some(self.config.identity.as_str())
    }

    fn check_deadlines(&mut self, now: MonotonicTime) {
        if self
            .renew_deadline()
            .is_some_and(|deadline| deadline <= now)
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
        self.state = ElectionState::Waiting {
            until: now.saturating_add(self.config.retry_period.mul_f64(periods)),
        };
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

    /// Returns the duration that this candidate writes into the Lease.
    fn stated_duration(&self) -> Duration {
        self.on_raft_leader()
            .map_or(self.config.lease_duration, |(options, _)| {
                options.renew_period * 2
            })
    }

    fn duration_seconds(&self) -> i32 {
        i32::try_from(self.stated_duration().as_secs()).unwrap_or(i32::MAX)
    }
}

fn transitions(lease: &Lease) -> i32 {
    lease
        .spec
        .as_ref()
        .and_then(|spec| spec.lease_transitions)
        .unwrap_or(0)
}

fn holder(lease: &Lease) -> Option<&str> {
    lease
        .spec
        .as_ref()?
        .holder_identity
        .as_deref()
        .filter(|holder| !holder.is_empty())
}

fn lease_duration(lease: &Lease) -> Option<Duration> {
    let seconds = lease.spec.as_ref()?.lease_duration_seconds?;
    u64::try_from(seconds).ok().map(Duration::from_secs)
}

#[cfg(test)]
mod tests;
