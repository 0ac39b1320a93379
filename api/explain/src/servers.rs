//! Evaluates the servers of a cluster. Without a quorum no server explains anything, so clients need this too.

use admin_types::MemberInfo;
use api_typed::size::human_size;
use serde::Deserialize;

use crate::shell::quote;
use crate::{Finding, Fix, ObjectId};

/// Kind of the findings about one server.
pub const KIND: &str = "Server";
/// Reason of the finding about a server that does not answer.
pub const UNREACHABLE: &str = "Unreachable";
/// Reason of the finding about a server that has not applied the log.
pub const LAGGING: &str = "Lagging";
/// Reason of the finding that most voters do not answer.
pub const NO_QUORUM: &str = "NoQuorum";
/// Available space below which the disk of a store counts as full: four segments of its log.
const MIN_AVAILABLE_BYTES: u64 = 64 << 20;

/// Servers of the cluster, as one of them sees them.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Members {
    /// All members, ordered by their IDs.
    pub list: Vec<MemberInfo>,
    /// Log index that all members have had time to apply. Members below it are lagging.
    pub expected_index: u64,
}

impl Members {
    /// Iterates over the members that have answered.
    pub fn reachable(&self) -> impl Iterator<Item = &MemberInfo> {
        self.list
            .iter()
            .filter(|member| member.applied_index.is_some())
    }

    /// Returns the leader, if it has answered.
    pub fn leader(&self) -> Option<&MemberInfo> {
        self.reachable().find(|member| member.leader)
    }

    /// Whether a member has answered, but has not applied what it should have.
    pub fn is_lagging(&self, member: &MemberInfo) -> bool {
        member
            .applied_index
            .is_some_and(|index| index < self.expected_index)
    }

    /// Returns the number of further voters that can fail without the loss of the quorum.
    pub fn fault_tolerance(&self) -> usize {
        let in_sync = self
            .reachable()
            .filter(|member| is_voter(member) && !self.is_lagging(member));
        in_sync.count().saturating_sub(self.voters() / 2 + 1)
    }

    /// Returns why the cluster accepts no changes; `None` if it has a quorum and a leader.
    pub fn outage(&self) -> Option<Finding> {
        let id = ObjectId::part("Cluster", "servers");
        let voters = self.voters();
        let reachable = self.reachable().filter(|member| is_voter(member)).count();
        if voters > 0 && reachable * 2 <= voters {
            let silent = self
                .list
                .iter()
                .filter(|member| member.applied_index.is_none());
            let names = Vec::from_iter(silent.map(|member| member.name.as_str())).join(", ");
            let message = format!("has no quorum: {reachable} of {voters} voters are reachable");
            let advice = format!(
                "start {names}, or repair the network between the servers; if they are lost permanently, see \
                 `orlop member recover --help`"
            );
            let effect =
                "running pods go on, but nothing can be changed, and no failed pod is replaced";
            return Some(
                Finding::broken(NO_QUORUM, id, message)
                    .evidence(effect)
                    .advice(advice),
            );
        }

        let advice = "read the logs of the servers, and check that their disks accept writes";
        let finding = Finding::broken("NoLeader", id, "has no leader").advice(advice);
        (voters > 0 && self.leader().is_none()).then_some(finding)
    }

    /// Returns the findings about the quorum, and at least one about each server.
    pub fn findings(&self) -> Vec<Finding> {
        let mut findings = Vec::from_iter(self.outage());
        for member in &self.list {
            findings.push(self.state_of(member));
            findings.extend(full_disk(member));
        }

        if self.list.len() == 2 && self.voters() == 2 {
            let id = ObjectId::part("Cluster", "servers");
            let finding =
                Finding::notice("TwoVoters", id, "needs both of its servers for a quorum");
            findings.push(finding.advice("add a third server"));
        }
        findings
    }

    /// Returns the number of voters.
    pub fn voters(&self) -> usize {
        self.list.iter().filter(|member| is_voter(member)).count()
    }

    fn state_of(&self, member: &MemberInfo) -> Finding {
        let name = &member.name;
        let id = ObjectId::part(KIND, name);
        let Some(applied) = member.applied_index else {
            let advice = format!(
                "start the host of {name} and its server; if it is lost permanently, run `orlop member remove {}`",
                quote(name)
            );
            let message = format!("does not answer at {}", member.address);
            return Finding::broken(UNREACHABLE, id, message).advice(advice);
        };

        if !is_voter(member) {
            Finding::starting(
                "Learner",
                id,
                "is a learner, which does not count for the quorum yet",
            )
        } else if self.is_lagging(member) {
            let message = format!(
                "lags behind by {} log entries",
                self.expected_index - applied
            );
            Finding::broken(LAGGING, id, message)
                .advice(format!("check the disk and the log of {name}"))
        } else {
            Finding::healthy("InSync", id, "answers, and has applied the log")
        }
    }
}

fn is_voter(member: &MemberInfo) -> bool {
    member.role == "voter"
}

fn full_disk(member: &MemberInfo) -> Option<Finding> {
    let available = human_size(
        member
            .available_bytes
            .filter(|bytes| *bytes < MIN_AVAILABLE_BYTES)?,
    );
    let message =
        format!("has {available} available on the disk of its store, so writes fail or soon will");
    let fix = Fix::guess(format!(
        "free space on the disk with the data directory of {}",
        member.name
    ));
    Some(Finding::broken("DiskFull", ObjectId::part(KIND, &member.name), message).fix(fix))
}
