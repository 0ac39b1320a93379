//! Logs changes of the Raft leader and of the members.

use store_core::membership::{Member, Membership};
use tracing::info;

use crate::cluster_status::LeaderStatus;

/// Leader and members as they were last logged.
#[derive(Default)]
pub(crate) struct ClusterLog {
    /// Id and term of the leader. Elections without a winner are not logged.
    leader: Option<(u64, u64)>,
    members: Membership,
    learners: Vec<u64>,
}

impl ClusterLog {
    /// Logs what has changed since the last call.
    pub(crate) fn update(&mut self, status: LeaderStatus, members: &Membership, learners: &[u64]) {
        if self.members != *members || self.learners != learners {
            self.log_members(members, learners);
            self.members = members.clone();
            self.learners = learners.to_vec();
        }

        let leader = status.leader.map(|id| (id, status.term));
        let term = status.term;
        if self.leader == leader {
            return;
        }
        self.leader = leader;

        match status.leader {
            Some(_) if status.leads() => {
                info!(target: "orlop::leadership", term, "this server is the Raft leader");
            }
            Some(leader) => {
                let name = members.get(leader).map(|member| member.name.as_str());
                info!(
                    target: "orlop::leadership",
                    leader, name, term, "another server is the Raft leader"
                );
            }
            None => info!(target: "orlop::leadership", term, "there is no Raft leader"),
        }
    }

    fn log_members(&self, members: &Membership, learners: &[u64]) {
        let log = |member: u64, Member { name, address }: &Member, message: &str| {
            let learner = learners.contains(&member);
            info!(target: "orlop::membership", member, name, address, learner, "{message}");
        };

        let is_first_update = self.members.iter().next().is_none();
        for (id, member) in members.iter() {
            match self.members.get(id) {
                None if is_first_update => log(id, member, "member of the cluster"),
                None => log(id, member, "member added"),
                Some(known) if known != member => log(id, member, "member updated"),
                Some(_) => {}
            }
            if self.learners.contains(&id) && !learners.contains(&id) {
                log(id, member, "member promoted to voter");
            }
        }

        for (id, member) in self.members.iter() {
            if members.get(id).is_none() {
                log(id, member, "member removed");
            }
        }
    }
}
