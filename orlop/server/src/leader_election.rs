//! Runs components in one process at a time: the one that holds a Lease.
//!
//! Each write contains the leader term of the Lease. A process that was paused while another one took over cannot write
//! anything when it resumes, because its term is outdated.

use std::time::Duration;

use anyhow::Result;
use api_typed::object::ObjectKey;
use client::Client;
use client::core::leader_election::{self, LeaderElectionConfig, LeaderTerm, RaftLeaderOptions};
use futures::stream::{self, Stream, StreamExt as _};
use store::LeaderStatus;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::warn;

/// Among servers: time after the last renewal until the Raft leader takes over. A time is right
/// here, because a needless takeover destroys nothing: the term fences the former holder.
const LEASE_DURATION: Duration = Duration::from_secs(8);
/// Among servers: time after which a holder on a Raft follower that cannot renew the Lease stops
/// its components. A holder that keeps missing it leaves the Lease to the Raft leader.
const RENEW_DEADLINE: Duration = Duration::from_secs(6);
/// Among servers: behavior of the Raft leader.
const RAFT_LEADER: RaftLeaderOptions = RaftLeaderOptions {
    renew_period: Duration::from_secs(60),
    takeover_after: Duration::from_secs(300),
};

/// Candidate for leader election.
pub struct ElectedRunner {
    /// Client that reads and writes the Lease.
    pub client: Client,
    /// Name of the Lease in the namespace kube-system.
    pub lease: &'static str,
    /// Unique holder identity of this candidate.
    pub identity: String,
    /// Raft leader of the store, if this process is a server. Other processes use the periods of Kubernetes.
    pub raft_leader: Option<watch::Receiver<LeaderStatus>>,
    /// Signals that the components' configuration (for example the CA bundle) changed; they are restarted without
    /// giving up leadership.
    pub outdated: Option<watch::Receiver<()>>,
}

/// Why [`ElectedRunner::run`] returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ElectionExit {
    /// Stopped as requested.
    Stopped,
    /// A component exited unexpectedly. The reason is in the log.
    Failed,
}

// === impl ElectedRunner ===

impl ElectedRunner {
    /// Takes part in the leader election, and calls `start` whenever this process is elected. The components must write
    /// with the given term, and stop when the given token is cancelled. Returns when `stopping` is cancelled, or as
    /// soon as a component exits unexpectedly.
    ///
    /// # Errors
    /// When `start` fails.
    pub async fn run(
        self,
        stopping: CancellationToken,
        start: impl Fn(&LeaderTerm, &CancellationToken) -> Result<JoinSet<()>>,
    ) -> Result<ElectionExit> {
        let ElectedRunner {
            client,
            lease,
            identity,
            raft_leader,
            mut outdated,
        } = self;
        let mut config =
            LeaderElectionConfig::new(ObjectKey::new("kube-system", lease), identity.clone());
        if raft_leader.is_some() {
            config.lease_duration = LEASE_DURATION;
            config.renew_deadline = RENEW_DEADLINE;
            config.raft_leader = Some(RAFT_LEADER);
        }
        let raft_leader = stream::iter(raft_leader).flat_map(raft_leadership);
        let lease = config.lease.clone();
        // Release the Lease only after the components have stopped, so that they never run in two processes.
        let release = CancellationToken::new();
        let _release_on_drop = release.clone().drop_guard();
        let mut role = client::leader_election::run_for_leader(
            client,
            config,
            raft_leader.boxed(),
            release.clone(),
        );
        let mut exit = ElectionExit::Stopped;
        loop {
            let transitions = tokio::select! {
                () = stopping.cancelled() => break,
                transitions = wait_until_elected(&mut role) => transitions,
            };
            let Some(transitions) = transitions else {
                break;
            };
            let term = LeaderTerm {
                lease: lease.clone(),
                identity: identity.clone(),
                transitions,
            };
            let shutdown = CancellationToken::new();
            let mut running = start(&term, &shutdown)?;
            tokio::select! {
                () = stopping.cancelled() => {}
                () = wait_for_term_end(&mut role, transitions) => warn!(lease = %lease, "lost leadership"),
                () = wait_until_outdated(&mut outdated) => {}
                _ = running.join_next() => exit = ElectionExit::Failed,
            }
            shutdown.cancel();
            while running.join_next().await.is_some() {}
            if exit == ElectionExit::Failed || stopping.is_cancelled() {
                break;
            }
        }
        release.cancel();
        // The channel is closed after the Lease was released.
        while role.changed().await.is_ok() {}
        Ok(exit)
    }
}

/// Returns whether this server is the Raft leader: at once, and after each change.
fn raft_leadership(mut status: watch::Receiver<LeaderStatus>) -> impl Stream<Item = bool> {
    status.mark_changed();
    stream::unfold(status, |mut status| async move {
        status.changed().await.ok()?;
        let leads = status.borrow_and_update().leads();
        Some((leads, status))
    })
}

/// Waits until this candidate is elected. Returns the number of leader transitions, or `None` if the election has
/// stopped.
async fn wait_until_elected(
    role: &mut watch::Receiver<leader_election::LeaderRole>,
) -> Option<i32> {
    let leader = role
        .wait_for(|role| matches!(role, leader_election::LeaderRole::Leader { .. }))
        .await
        .ok()?;
    match *leader {
        leader_election::LeaderRole::Leader { transitions } => Some(transitions),
        leader_election::LeaderRole::Follower { .. } => None,
    }
}

/// Waits until the configuration is outdated; forever if it cannot change.
async fn wait_until_outdated(outdated: &mut Option<watch::Receiver<()>>) {
    if let Some(changes) = outdated
        && changes.changed().await.is_ok()
    {
        return;
    }
    std::future::pending().await
}

/// Waits until this candidate's leader term has ended.
async fn wait_for_term_end(role: &mut watch::Receiver<leader_election::LeaderRole>, term: i32) {
    let same = |role: &leader_election::LeaderRole| {
        *role == leader_election::LeaderRole::Leader { transitions: term }
    };
    // An error means that the election has stopped.
    let _ = role.wait_for(|role| !same(role)).await;
}
