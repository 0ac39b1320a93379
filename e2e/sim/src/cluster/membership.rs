//! Raft membership of the simulated cluster: bootstrap, join, remove, and replacement of members that lost their disk.

use std::cell::RefMut;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use raft::eraftpb::ConfState;
use store_core::membership::Member;
use store_core::raft_node::{ConfChangeError, ConfChangeRequest, RaftSettings};
use store_core::recovery::Bootstrap;

use crate::cluster::SimCluster;
use crate::event_loop::{SECOND, Sim};
use crate::server::SimServer;

/// Maximum number of concurrent membership changes.
const MAX_CONCURRENT_CHANGES: usize = 2;
/// Timeout for each new member to become a voter, without faults.
const JOIN_TIMEOUT: u64 = 30 * SECOND;

/// Global view of the membership, for the checkers and to limit changes.
#[derive(Default)]
pub(super) struct MembershipState {
    /// Number of hosts that were ever created.
    hosts: u64,
    /// Highest log index that any member has applied, and the configuration at this index.
    newest: (u64, RaftConfig),
    /// Configuration that each member has on disk, so that it survives a power failure.
    known: BTreeMap<u64, RaftConfig>,
    /// Host that got each member ID.
    ids: BTreeMap<u64, String>,
    /// Members that were removed, or whose removal was requested.
    leaving: BTreeSet<u64>,
    /// Number of changes in progress.
    changing: usize,
    /// Number of removals in progress.
    removing: usize,
    /// Number of members that lost their disk but were not removed yet.
    lost: usize,
}

/// Voters and learners of the Raft group.
#[derive(Clone, Debug, Default, PartialEq)]
struct RaftConfig {
    voters: BTreeSet<u64>,
    learners: BTreeSet<u64>,
}

// === impl RaftConfig ===

impl RaftConfig {
    fn of(config: &ConfState) -> RaftConfig {
        let ids = |ids: &[u64]| ids.iter().copied().collect();
        RaftConfig {
            voters: ids(&config.voters),
            learners: ids(&config.learners),
        }
    }
}

/// Raft settings with small limits, so that checkpoints, snapshot transfers and hash checks happen often.
pub(super) fn settings(sim: &Sim) -> RaftSettings {
    let checkpoint_log_bytes = sim.between(4_000, 200_000);
    let catch_up_bytes = sim.between(2_000, 100_000) as usize;
    let hash_check_ticks = sim.between(10, 100);
    RaftSettings {
        checkpoint_log_bytes,
        catch_up_bytes,
        hash_check_ticks,
        idle_hash_check_ticks: hash_check_ticks,
        request_timeout_ticks: sim.between(20, 200),
        join_timeout_ticks: sim.between(40, 400) as usize,
        ..RaftSettings::new(1)
    }
}

// === impl MembershipState ===

impl MembershipState {
    /// Whether a member was removed, and knows no current member that could tell it so.
    fn is_forgotten(&self, member: u64) -> bool {
        let is_member =
            |id: &u64| self.newest.1.voters.contains(id) || self.newest.1.learners.contains(id);
        let knows_a_member = self
            .known
            .get(&member)
            .is_none_or(|known| known.voters.iter().any(is_member));
        self.leaving.contains(&member) && !is_member(&member) && !knows_a_member
    }
}

// === impl SimCluster ===

impl SimCluster {
    /// Creates a Raft group and adds members until it has `count` voters.
    pub fn bootstrap(self: &Rc<Self>, count: u64) {
        let first = self.new_member();
        self.start_member(1, Bootstrap::NewCluster(first));
        let process_id = self.sim.new_process();
        for voters in 1..=count {
            if voters > 1 {
                self.sim.spawn(process_id, self.clone().join());
            }
            let cluster = self.clone();
            self.sim.run_until(self.sim.now() + JOIN_TIMEOUT, move || {
                cluster.voters().len() as u64 == voters
            });
        }
        let voters = self.voters().len() as u64;
        if self.sim.violation().is_none() && voters != count {
            self.sim.report_violation(
                "converges",
                format!("only {voters} of {count} members became voters"),
            );
        }
    }

    /// Returns the voters of the newest configuration that any member has applied.
    pub fn voters(&self) -> BTreeSet<u64> {
        self.membership_state.borrow().newest.1.voters.clone()
    }

    /// Records the configuration that a member has at an applied index. Checks that members agree.
    pub fn observe(&self, member: u64, applied: u64, config: &ConfState) {
        let mut known = self.membership_state.borrow_mut();
        if applied < known.newest.0 {
            return;
        }
        let config = RaftConfig::of(config);
        if applied > known.newest.0 {
            if known.newest.1 != config {
                self.sim.trace(format_args!(
                    "member {member} has the configuration {config:?} at index {applied}"
                ));
            }
            known.newest = (applied, config);
        } else if known.newest.1 != config {
            let message = format!(
                "at index {applied}, member {member} has the configuration {config:?}, others have {:?}",
                known.newest.1
            );
            self.sim.report_violation("replicas-agree", message);
        }
    }

    /// Records the configuration that a member has on disk.
    pub fn remember(&self, member: u64, config: &ConfState) {
        self.state_mut()
            .known
            .insert(member, RaftConfig::of(config));
    }

    /// Whether the removal of a member was requested.
    pub fn is_leaving(&self, member: u64) -> bool {
        self.membership_state.borrow().leaving.contains(&member)
    }

    /// Stops a server permanently.
    pub fn retire(&self, server: &SimServer) {
        server.retire();
        self.servers
            .borrow_mut()
            .retain(|other| other.member != server.member);
    }

    /// Stops removed members that cannot learn of their removal, because they know no current member. In a real
    /// cluster, the administrator does this.
    pub fn stop_forgotten(&self) {
        for server in self.servers() {
            if self.state_mut().is_forgotten(server.member) {
                self.sim.trace(format_args!(
                    "server {} is stopped: it was removed and knows no current member",
                    server.member
                ));
                self.retire(&server);
            }
        }
    }

    /// Adds a new member, unless too many changes are in progress.
    pub async fn add(self: Rc<Self>) {
        if self.begin_change(0, 0) {
            self.clone().join().await;
            self.end_change(0, 0);
        }
    }

    /// Removes a member, unless too many changes are in progress.
    pub async fn remove(self: Rc<Self>, member: u64) {
        if !self.is_leaving(member) && self.begin_change(1, 0) {
            self.clone().leave(member).await;
            self.end_change(1, 0);
        }
    }

    /// Destroys the disk of a member, and replaces it with a new member.
    pub async fn replace(self: Rc<Self>, member: u64) {
        if self.is_leaving(member)
            || !self.others_know_configuration(member)
            || !self.begin_change(1, 1)
        {
            return;
        }
        if let Some(server) = self.server(member) {
            self.retire(&server);
        }
        self.clone().leave(member).await;
        self.state_mut().lost -= 1;
        self.clone().join().await;
        self.end_change(1, 0);
    }

    /// Whether all other voters have the current configuration on disk. One that does not know yet that the group has
    /// grown counts votes with the previous configuration, and that may have no quorum without this member.
    fn others_know_configuration(&self, member: u64) -> bool {
        let state = self.membership_state.borrow();
        let newest = &state.newest.1;
        let mut others = newest
            .voters
            .iter()
            .filter(|id| **id != member && self.server(**id).is_some());
        others.all(|id| state.known.get(id) == Some(newest))
    }

    fn state_mut(&self) -> RefMut<'_, MembershipState> {
        self.membership_state.borrow_mut()
    }

    /// Reserves a change that removes `removing` members, of which `lost` have lost their disk. Returns false if too
    /// many changes are in progress, or if the remaining members might have no quorum.
    fn begin_change(&self, removing: usize, lost: usize) -> bool {
        let mut state = self.state_mut();
        let remaining = state
            .newest
            .1
            .voters
            .len()
            .saturating_sub(state.removing + removing);
        let has_quorum = remaining > state.lost + lost && remaining >= 1;
        if state.changing >= MAX_CONCURRENT_CHANGES || (removing > 0 && !has_quorum) {
            return false;
        }
        state.changing += 1;
        state.removing += removing;
        state.lost += lost;
        true
    }

    fn end_change(&self, removing: usize, lost: usize) {
        let mut state = self.state_mut();
        state.changing -= 1;
        state.removing -= removing;
        state.lost -= lost;
    }

    /// Requests a new member ID, retrying at other members, and starts the new member.
    async fn join(self: Rc<Self>) {
        let new_member = self.new_member();
        loop {
            let added = self
                .request_change(ConfChangeRequest::Add(new_member.clone()))
                .await;
            if let Some(Ok(member)) = added {
                self.start_member(member, Bootstrap::Join(new_member));
                return;
            }
            self.sim.sleep(SECOND).await;
        }
    }

    /// Requests the removal of a member, retrying at other members.
    async fn leave(self: Rc<Self>, member: u64) {
        self.state_mut().leaving.insert(member);
        loop {
            // A member that lags behind may respond that the member does not exist.
            let removed = self.request_change(ConfChangeRequest::Remove(member)).await;
            if matches!(removed, Some(Ok(_) | Err(ConfChangeError::Removed))) {
                return;
            }
            self.sim.sleep(SECOND).await;
        }
    }

    async fn request_change(
        &self,
        change: ConfChangeRequest,
    ) -> Option<Result<u64, ConfChangeError>> {
        let server = self.any().filter(|server| server.process_id().is_some())?;
        let request = format!("request {change:?} at server {}", server.member);
        let result = server.change(change).await.ok();
        self.sim.trace(format_args!("{request}: {result:?}"));
        result
    }

    fn new_member(&self) -> Member {
        let mut state = self.state_mut();
        state.hosts += 1;
        let number = state.hosts;
        Member {
            name: format!("server-{number}"),
            address: format!("host-{number}:6443"),
        }
    }

    /// Starts a new member, and checks that its ID is unique.
    fn start_member(self: &Rc<Self>, member: u64, start: Bootstrap) {
        let (Bootstrap::NewCluster(new_member) | Bootstrap::Join(new_member)) = &start;
        let owner = self
            .state_mut()
            .ids
            .entry(member)
            .or_insert_with(|| new_member.name.clone())
            .clone();
        if owner != new_member.name {
            let message = format!(
                "{} and {owner} both got the member ID {member}",
                new_member.name
            );
            self.sim.report_violation("member-id-unique", message);
        }
        if self.server(member).is_some() {
            return;
        }
        let server = SimServer::new(&self.sim, Rc::<Self>::downgrade(self), member, start);
        server
            .clock
            .drift(self.sim.between(0, 400).cast_signed() - 200);
        self.servers.borrow_mut().push(server.clone());
        server.start();
    }
}
