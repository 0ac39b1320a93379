//! Decisions for the cluster: whether a rollout may start, whose turn it is, and the cluster version.

use crate::api::{Binary, Cluster, Host, Phase, Report, Rollout};

/// Copies of the binary for which a host needs space: one to serve, one to install, and one in reserve.
const COPIES: u64 = 3;

/// Reason why a rollout must not start.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// The cluster has no leader.
    #[error("the servers have no leader; see `orlop status`")]
    NoLeader,
    /// A server does not answer.
    #[error("{0} is unreachable, so restarting another server could lose the quorum; start or remove it")]
    Unreachable(String),
    /// A host has never sent a report.
    #[error(
        "{0} has not reported its version. Wait until it has started, or upgrade by hand if it belongs to `orlop up`"
    )]
    Unknown(String),
    /// A host has another architecture.
    #[error("{0} has the architecture {1}, but the binary is for {2}")]
    Architecture(String, String, String),
    /// A host is more than one protocol version away.
    #[error("{0} has protocol version {1} and the binary has {2}; upgrade one version at a time")]
    Skew(String, u32, u32),
    /// The binary is older than the data.
    #[error(
        "the cluster version is {0}, but the binary has protocol version {1}; to downgrade, restore a backup"
    )]
    Downgrade(u32, u32),
    /// A host's disk is too full.
    #[error("{0} needs {1} MiB of free disk space")]
    Disk(String, u64),
}

impl Host {
    fn obstacle(&self, name: &str, binary: &Binary) -> Option<Obstacle> {
        let name = name.to_owned();
        let wanted = &binary.build;
        let needed = binary.size.saturating_mul(COPIES);
        if self.member.is_some_and(|member| !member.is_reachable) {
            return Some(Obstacle::Unreachable(name));
        }
        let Some(report) = &self.report else {
            return Some(Obstacle::Unknown(name));
        };
        let build = &report.build;
        let space = [self.member.and_then(|member| member.available_bytes), report.available_bytes];
        if build.architecture != wanted.architecture {
            Some(Obstacle::Architecture(name, build.architecture.clone(), wanted.architecture.clone()))
        } else if !version::are_compatible(build.protocol, wanted.protocol) {
            Some(Obstacle::Skew(name, build.protocol, wanted.protocol))
        } else if space.into_iter().flatten().any(|bytes| bytes < needed) {
            Some(Obstacle::Disk(name, needed.div_ceil(1 << 20)))
        } else {
            None
        }
    }
}

impl Rollout {
    /// Whether the rollout was started for this host, and not for an earlier one with the same name.
    pub fn includes(&self, name: &str, host: &Host) -> bool {
        self.hosts.iter().any(|it| it == name) && self.ids.get(name).is_none_or(|id| *id == host.id)
    }

    /// Records that a host is done, if its report says so. Returns whether the rollout has changed.
    pub fn record_done(&mut self, name: &str, report: &Report) -> bool {
        report.phase(self) == Some(&Phase::Done)
            && self.hosts.iter().any(|it| it == name)
            && self.done.insert(name.to_owned())
    }
}

impl Cluster {
    fn servers(&self) -> impl Iterator<Item = (&String, &Host)> {
        self.hosts.iter().filter(|(_, host)| host.member.is_some())
    }

    /// Returns all reasons why a binary must not be rolled out now.
    pub fn obstacles(&self, binary: &Binary) -> Vec<Obstacle> {
        let mut found: Vec<_> =
            self.hosts.iter().filter_map(|(name, host)| host.obstacle(name, binary)).collect();
        if !self.hosts.values().any(|host| host.member.is_some_and(|member| member.is_leader)) {
            found.push(Obstacle::NoLeader);
        }
        if binary.build.protocol < self.version {
            found.push(Obstacle::Downgrade(self.version, binary.build.protocol));
        }
        found
    }

    /// Returns the rollout that replaces the current one.
    pub fn start(&self, id: String, binary: Binary) -> Rollout {
        // A server that has its turn may still restart, so it keeps it. A node may be off, and must not block the others.
        let turn = self.turn().filter(|name| self.servers().any(|(server, _)| server == name));
        Rollout {
            id,
            binary,
            hosts: self.hosts.keys().cloned().collect(),
            ids: self.hosts.iter().map(|(name, host)| (name.clone(), host.id.clone())).collect(),
            turn: turn.map(str::to_owned),
            ..Rollout::default()
        }
    }

    /// Returns the hosts of the rollout that are not done, with their phases. Removed hosts do not count.
    pub fn pending(&self) -> Vec<(&str, Option<&Phase>)> {
        let Some(rollout) = &self.rollout else { return Vec::new() };
        let hosts = rollout.hosts.iter().filter_map(|name| Some((name.as_str(), self.hosts.get(name)?)));
        let hosts =
            hosts.filter(|(name, host)| rollout.includes(name, host) && !rollout.done.contains(*name));
        let phases = hosts.map(|(name, host)| (name, host.report.as_ref().and_then(|it| it.phase(rollout))));
        phases.filter(|(_, phase)| *phase != Some(&Phase::Done)).collect()
    }

    /// Whether a host has failed, which stops the rollout.
    pub fn has_failed(&self) -> bool {
        self.pending().iter().any(|(_, phase)| matches!(phase, Some(Phase::Failed(_))))
    }

    /// Returns the host that has its turn, and no result yet.
    fn turn(&self) -> Option<&str> {
        let turn = self.rollout.as_ref()?.turn.as_deref()?;
        let is_open = |(name, phase): &(&str, Option<&Phase>)| {
            *name == turn && !matches!(phase, Some(Phase::Failed(_)))
        };
        self.pending().iter().any(is_open).then_some(turn)
    }

    /// Whether a host may restart now: one at a time, first the followers, then the leader, then the nodes.
    pub fn may_restart(&self, name: &str) -> bool {
        let pending = self.pending();
        let is_prepared = |phase: &Option<&Phase>| *phase == Some(&Phase::Prepared);
        if self.has_failed()
            || self.turn().is_some_and(|turn| turn != name)
            || !pending.iter().any(|(host, phase)| *host == name && is_prepared(phase))
        {
            return false;
        }
        let member = |name: &str| self.hosts.get(name).and_then(|host| host.member);
        let servers: Vec<_> = pending.iter().filter(|(name, _)| member(name).is_some()).collect();
        let Some(own) = member(name) else { return servers.is_empty() };
        let all_answer = self.servers().all(|(_, host)| host.member.is_some_and(|it| it.is_reachable));
        // A follower that has its turn can become the leader.
        let is_next = !own.is_leader || servers.len() == 1 || self.turn() == Some(name);
        all_answer && is_next && servers.iter().all(|(_, phase)| is_prepared(phase))
    }

    /// Returns the new cluster version, if all servers have installed a higher one permanently.
    pub fn raised_version(&self) -> Option<u32> {
        let installed = |host: &Host| {
            host.report.as_ref().filter(|it| !it.is_on_trial()).map_or(0, |it| it.build.protocol)
        };
        let lowest = self.servers().map(|(_, host)| installed(host)).min()?;
        // A rollout that is in progress may take the servers back to the previous version.
        let target = self.rollout.as_ref().filter(|_| !self.pending().is_empty());
        let limit = target.map_or(u32::MAX, |rollout| rollout.binary.build.protocol);
        Some(lowest.min(limit)).filter(|version| *version > self.version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{Build, Member, Progress};

    fn binary(protocol: u32) -> Binary {
        Binary { size: 1 << 20, build: Build { protocol, ..Build::default() }, ..Binary::default() }
    }

    /// Returns the leader `a`, the followers `b` and `c`, and the nodes `m` and `n`, prepared for version 2.
    fn cluster() -> Cluster {
        let mut cluster = Cluster { version: 1, ..Cluster::default() };
        for name in ["a", "b", "c", "m", "n"] {
            let member = Member { is_leader: name == "a", is_reachable: true, available_bytes: None };
            cluster
                .hosts
                .insert(name.to_owned(), Host { member: (name < "m").then_some(member), ..Host::default() });
        }
        cluster.rollout = Some(cluster.start("1".to_owned(), binary(2)));
        for name in ["a", "b", "c", "m", "n"] {
            report(&mut cluster, name, 1, Phase::Prepared);
        }
        cluster
    }

    fn report(cluster: &mut Cluster, name: &str, protocol: u32, phase: Phase) {
        let progress = Some(Progress { rollout: "1".to_owned(), phase });
        let report = Report { build: binary(protocol).build, progress, ..Report::default() };
        cluster.hosts.get_mut(name).unwrap().report = Some(report);
    }

    fn member<'a>(cluster: &'a mut Cluster, name: &str) -> &'a mut Member {
        cluster.hosts.get_mut(name).unwrap().member.as_mut().unwrap()
    }

    fn allowed(cluster: &Cluster) -> String {
        cluster.hosts.keys().filter(|name| cluster.may_restart(name)).cloned().collect()
    }

    #[test]
    fn followers_then_leader_then_nodes_restart_one_at_a_time() {
        let mut cluster = cluster();
        for (candidates, name, raised) in
            [("bc", "c", None), ("b", "b", None), ("a", "a", Some(2)), ("mn", "n", None), ("m", "m", None)]
        {
            assert_eq!(allowed(&cluster), candidates);
            cluster.rollout.as_mut().unwrap().turn = Some(name.to_owned());
            assert_eq!(allowed(&cluster), name);
            report(&mut cluster, name, 2, Phase::Trying);
            assert_eq!((allowed(&cluster).as_str(), cluster.raised_version()), ("", None));
            report(&mut cluster, name, 2, Phase::Done);
            assert_eq!(cluster.raised_version(), raised);
            cluster.version = raised.unwrap_or(cluster.version);
        }
        assert!(cluster.pending().is_empty());
    }

    #[test]
    fn failure_or_missing_server_stops_the_rollout() {
        let changes: [fn(&mut Cluster); 3] = [
            |cluster| report(cluster, "n", 1, Phase::Failed(String::new())),
            |cluster| report(cluster, "a", 1, Phase::Downloading(None)),
            |cluster| member(cluster, "a").is_reachable = false,
        ];
        for change in changes {
            let mut cluster = cluster();
            change(&mut cluster);
            assert_eq!(allowed(&cluster), "");
        }
    }

    #[test]
    fn only_a_server_keeps_its_turn_when_the_command_is_repeated() {
        for (name, expected) in [("b", Some("b")), ("n", None)] {
            let mut cluster = cluster();
            cluster.rollout.as_mut().unwrap().turn = Some(name.to_owned());
            assert_eq!(cluster.start("2".to_owned(), binary(2)).turn.as_deref(), expected);
        }
    }

    #[test]
    fn full_disk_of_a_node_is_an_obstacle() {
        let mut cluster = cluster();
        cluster.hosts.get_mut("n").unwrap().report.as_mut().unwrap().available_bytes = Some(0);
        assert_eq!(cluster.obstacles(&binary(2)), [Obstacle::Disk("n".to_owned(), 3)]);
    }

    #[test]
    fn obstacles_are_found() {
        let mut cluster = cluster();
        assert_eq!(cluster.obstacles(&binary(2)), []);
        assert_eq!(cluster.obstacles(&binary(0)), [Obstacle::Downgrade(1, 0)]);
        assert_eq!(cluster.obstacles(&binary(3))[0], Obstacle::Skew("a".to_owned(), 1, 3));
        *member(&mut cluster, "a") = Member::default();
        member(&mut cluster, "b").available_bytes = Some(1 << 20);
        cluster.hosts.get_mut("m").unwrap().report = None;
        cluster.hosts.get_mut("n").unwrap().report.as_mut().unwrap().build.architecture = "arm".to_owned();
        let expected = [
            Obstacle::Unreachable("a".to_owned()),
            Obstacle::Disk("b".to_owned(), 3),
            Obstacle::Unknown("m".to_owned()),
            Obstacle::Architecture("n".to_owned(), "arm".to_owned(), String::new()),
            Obstacle::NoLeader,
        ];
        assert_eq!(cluster.obstacles(&binary(2)), expected);
    }

    #[test]
    fn host_that_was_done_or_has_joined_again_gets_no_order() {
        let mut cluster = cluster();
        report(&mut cluster, "m", 2, Phase::Done);
        let rollout = cluster.rollout.as_mut().unwrap();
        for (name, has_changed) in [("m", true), ("m", false), ("n", false)] {
            let report = cluster.hosts[name].report.as_ref().unwrap();
            assert_eq!(rollout.record_done(name, report), has_changed, "{name}");
        }
        cluster.hosts.get_mut("m").unwrap().report = Some(Report::default());
        cluster.hosts.get_mut("n").unwrap().id = "another".to_owned();
        assert_eq!(Vec::from_iter(cluster.pending().into_iter().map(|(name, _)| name)), ["a", "b", "c"]);
    }
}
