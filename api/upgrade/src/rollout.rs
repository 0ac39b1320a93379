//! Decisions for the cluster: whether a rollout may start, whose turn it is, and the cluster version.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::api::{Cluster, Host, Order, Phase, Report, Request, Rollout};

/// Time for which a [`Cluster::stall`] may last: the server that has the binary can be restarting.
pub const STALL_TIME: Duration = Duration::from_secs(120);
/// Copies of the binary for which a host needs space: one to serve, one to install, and one in reserve.
const COPIES: u64 = 3;

/// Reason why a rollout must not start.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// The cluster has no leader.
    #[error("the servers have no leader; see `orlop status`")]
    NoLeader,
    /// A server does not answer.
    #[error(
        "{0} is unreachable, so restarting another server could lose the quorum; start or remove it"
    )]
    Unreachable(String),
    /// An automatic reboot has begun.
    #[error("the host of node {0} is being rebooted; try again when it has returned")]
    Rebooting(String),
    /// A host has never sent a report.
    #[error(
        "{0} has not reported its version. Wait until it has started, or upgrade by hand if it belongs to `orlop up`"
    )]
    Unknown(String),
    /// No binary is for the architecture of a host.
    #[error("{0} reports the architecture {1}; name the binary for it with a further --binary")]
    Architecture(String, String),
    /// A host runs a newer binary.
    #[error(
        "{0} runs {1}, which is newer than {2}; name a newer binary with --binary, or add --allow-downgrade"
    )]
    Older(String, String, String),
    /// The binaries do not belong together.
    #[error("the binaries must have the same version, and different architectures")]
    Mismatch,
    /// A host that is to be skipped does not exist, or is a server.
    #[error("cannot skip {0}: there is no such node, or it belongs to a server")]
    NotSkippable(String),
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
    fn obstacle(&self, name: &str, request: &Request) -> Option<Obstacle> {
        let name = name.to_owned();
        let binaries = request.binaries();
        let wanted = &request.binary.build;
        let mut needed = request.binary.size.saturating_mul(COPIES);
        if self.member.is_some() {
            for binary in &request.others {
                needed = needed.saturating_add(binary.size);
            }
        }

        if self.member.is_some_and(|member| !member.is_reachable) {
            return Some(Obstacle::Unreachable(name));
        }
        let Some(report) = &self.report else {
            return Some(Obstacle::Unknown(name));
        };
        let build = &report.build;
        let space = [
            self.member.and_then(|member| member.available_bytes),
            report.available_bytes,
        ];
        if !version::are_compatible(build.protocol, wanted.protocol) {
            Some(Obstacle::Skew(name, build.protocol, wanted.protocol))
        } else if binaries
            .iter()
            .all(|binary| binary.build.architecture != build.architecture)
        {
            Some(Obstacle::Architecture(name, build.architecture.clone()))
        } else if wanted.is_older_than(build) && !request.allow_downgrade {
            Some(Obstacle::Older(
                name,
                build.release.clone(),
                wanted.release.clone(),
            ))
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
        self.hosts.iter().any(|host_name| host_name == name)
            && self.ids.get(name).is_none_or(|id| *id == host.id)
    }

    /// Returns the order for a host with this architecture, without sources.
    pub fn order(&self, architecture: &str) -> Order {
        let mut binary = self.binary.clone();
        let mut others = self.others.clone();
        if let Some(own) = others
            .iter_mut()
            .find(|other| other.build.architecture == architecture)
        {
            std::mem::swap(own, &mut binary);
        }
        Order {
            rollout: self.id.clone(),
            binary,
            others,
            ..Order::default()
        }
    }

    /// Records that a host is done, if its report says so. Returns whether the rollout has changed.
    pub fn record_done(&mut self, name: &str, report: &Report) -> bool {
        report.phase(self) == Some(&Phase::Done)
            && self.hosts.iter().any(|host_name| host_name == name)
            && self.done.insert(name.to_owned())
    }
}

impl Cluster {
    fn servers(&self) -> impl Iterator<Item = (&String, &Host)> {
        self.hosts.iter().filter(|(_, host)| host.member.is_some())
    }

    /// Returns why a node is left out although it is not skipped: there is no binary for it, or only an older one.
    /// That is no obstacle for the other hosts, because a node can report anything.
    pub fn left_out(&self, name: &str, request: &Request) -> Option<Obstacle> {
        let node = self.hosts.get(name).filter(|host| host.member.is_none())?;
        node.obstacle(name, request)
            .filter(|obstacle| matches!(obstacle, Obstacle::Architecture(..) | Obstacle::Older(..)))
    }

    /// Returns the hosts that a request upgrades.
    fn selected(&self, request: &Request) -> Vec<(&String, &Host)> {
        let hosts = self
            .hosts
            .iter()
            .filter(|(name, _)| !request.skipped.contains(name));
        hosts
            .filter(|(name, _)| self.left_out(name, request).is_none())
            .collect()
    }

    /// Returns all reasons why a rollout must not start now.
    pub fn obstacles(&self, request: &Request) -> Vec<Obstacle> {
        let binary = &request.binary;
        let hosts = self.selected(request).into_iter();
        let mut found: Vec<_> = hosts
            .filter_map(|(name, host)| host.obstacle(name, request))
            .collect();

        for name in &request.skipped {
            if self
                .hosts
                .get(name)
                .is_none_or(|host| host.member.is_some())
            {
                found.push(Obstacle::NotSkippable(name.clone()));
            }
        }

        let builds = Vec::from_iter(request.binaries().into_iter().map(|binary| &binary.build));
        let versions =
            BTreeSet::from_iter(builds.iter().map(|build| (build.protocol, &build.release)));
        let architectures = BTreeSet::from_iter(builds.iter().map(|build| &build.architecture));
        if versions.len() > 1 || architectures.len() < builds.len() {
            found.push(Obstacle::Mismatch);
        }

        if !self
            .hosts
            .values()
            .any(|host| host.member.is_some_and(|member| member.is_leader))
        {
            found.push(Obstacle::NoLeader);
        }
        found.extend(self.rebooting.clone().map(Obstacle::Rebooting));
        if binary.build.protocol < self.version {
            found.push(Obstacle::Downgrade(self.version, binary.build.protocol));
        }
        found
    }

    /// Returns the rollout that replaces the current one.
    pub fn start(&self, id: String, request: &Request) -> Rollout {
        // A server that has its turn may still restart, so it keeps it. A node may be off, and must not block the others.
        let turn = self.turn().filter(|name| self.is_server(name));
        let hosts = self.selected(request);
        Rollout {
            id,
            binary: request.binary.clone(),
            others: request.others.clone(),
            hosts: hosts.iter().map(|&(name, _)| name.clone()).collect(),
            ids: hosts
                .iter()
                .map(|&(name, host)| (name.clone(), host.id.clone()))
                .collect(),
            turn: turn.map(str::to_owned),
            ..Rollout::default()
        }
    }

    /// Returns the hosts of the rollout that are not done, with their phases. Removed hosts do not count.
    pub fn pending(&self) -> Vec<(&str, Option<&Phase>)> {
        let Some(rollout) = &self.rollout else {
            return Vec::new();
        };
        let hosts = rollout
            .hosts
            .iter()
            .filter_map(|name| Some((name.as_str(), self.hosts.get(name)?)));
        let hosts = hosts
            .filter(|(name, host)| rollout.includes(name, host) && !rollout.done.contains(*name));
        let phases = hosts.map(|(name, host)| {
            (
                name,
                host.report
                    .as_ref()
                    .and_then(|report| report.phase(rollout)),
            )
        });
        phases
            .filter(|(_, phase)| *phase != Some(&Phase::Done))
            .collect()
    }

    /// Whether a failure has stopped the rollout. The failure of a node before its turn does not,
    /// because the node has not tried the binary.
    pub fn has_failed(&self) -> bool {
        let turn = self
            .rollout
            .as_ref()
            .and_then(|rollout| rollout.turn.as_deref());
        let stops = |name: &str| turn == Some(name) || self.is_server(name);
        self.pending()
            .iter()
            .any(|(name, phase)| matches!(phase, Some(Phase::Failed(_))) && stops(name))
    }

    fn is_server(&self, name: &str) -> bool {
        self.hosts
            .get(name)
            .is_some_and(|host| host.member.is_some())
    }

    /// Returns what keeps the rollout from going on. It needs a person if it lasts longer than [`STALL_TIME`].
    pub fn stall(&self) -> Option<String> {
        let pending = self.pending();
        for (name, phase) in &pending {
            if let Some(Phase::Downloading(Some(error))) = phase {
                return Some(format!("{name} cannot download the binary: {error}"));
            }
        }

        // No server restarts while another one is unreachable. The one that has its turn is expected to be.
        pending.iter().find(|(name, _)| self.is_server(name))?;
        let mut others = self
            .servers()
            .filter(|(name, _)| self.turn() != Some(name.as_str()));
        let (name, _) =
            others.find(|(_, host)| host.member.is_some_and(|member| !member.is_reachable))?;
        Some(format!("{name} is unreachable"))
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
            || self.rebooting.is_some()
            || self.turn().is_some_and(|turn| turn != name)
            || !pending
                .iter()
                .any(|(host, phase)| *host == name && is_prepared(phase))
        {
            return false;
        }
        let member = |name: &str| self.hosts.get(name).and_then(|host| host.member);
        let servers: Vec<_> = pending
            .iter()
            .filter(|(name, _)| member(name).is_some())
            .collect();
        let Some(own) = member(name) else {
            return servers.is_empty();
        };
        let all_answer = self
            .servers()
            .all(|(_, host)| host.member.is_some_and(|member| member.is_reachable));
        // A follower that has its turn can become the leader.
        let is_next = !own.is_leader || servers.len() == 1 || self.turn() == Some(name);
        all_answer && is_next && servers.iter().all(|(_, phase)| is_prepared(phase))
    }

    /// Returns the new cluster version, if all servers have installed a higher one permanently.
    pub fn raised_version(&self) -> Option<u32> {
        let installed = |host: &Host| {
            host.report
                .as_ref()
                .filter(|report| !report.is_on_trial())
                .map_or(0, |report| report.build.protocol)
        };
        let lowest = self.servers().map(|(_, host)| installed(host)).min()?;
        // A rollout that is in progress may take the servers back to the previous version.
        let limit = match &self.rollout {
            Some(rollout) if !self.pending().is_empty() => rollout.binary.build.protocol,
            _ => u32::MAX,
        };
        Some(lowest.min(limit)).filter(|version| *version > self.version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{Binary, Build, Member, Progress};

    fn binary(protocol: u32) -> Binary {
        Binary {
            size: 1 << 20,
            build: Build {
                protocol,
                ..Build::default()
            },
            ..Binary::default()
        }
    }

    fn request(protocol: u32) -> Request {
        Request {
            binary: binary(protocol),
            allow_downgrade: true,
            ..Request::default()
        }
    }

    fn build<'a>(cluster: &'a mut Cluster, name: &str) -> &'a mut Build {
        &mut cluster
            .hosts
            .get_mut(name)
            .unwrap()
            .report
            .as_mut()
            .unwrap()
            .build
    }

    /// Returns the leader `a`, the followers `b` and `c`, and the nodes `m` and `n`, prepared for version 2.
    fn cluster() -> Cluster {
        let mut cluster = Cluster {
            version: 1,
            ..Cluster::default()
        };
        for name in ["a", "b", "c", "m", "n"] {
            let member = Member {
                is_leader: name == "a",
                is_reachable: true,
                available_bytes: None,
            };
            cluster.hosts.insert(
                name.to_owned(),
                Host {
                    member: (name < "m").then_some(member),
                    ..Host::default()
                },
            );
        }
        cluster.rollout = Some(cluster.start("1".to_owned(), &request(2)));
        for name in ["a", "b", "c", "m", "n"] {
            report(&mut cluster, name, 1, Phase::Prepared);
        }
        cluster
    }

    fn report(cluster: &mut Cluster, name: &str, protocol: u32, phase: Phase) {
        let progress = Some(Progress {
            rollout: "1".to_owned(),
            phase,
        });
        let report = Report {
            build: binary(protocol).build,
            progress,
            ..Report::default()
        };
        cluster.hosts.get_mut(name).unwrap().report = Some(report);
    }

    fn member<'a>(cluster: &'a mut Cluster, name: &str) -> &'a mut Member {
        cluster
            .hosts
            .get_mut(name)
            .unwrap()
            .member
            .as_mut()
            .unwrap()
    }

    fn allowed(cluster: &Cluster) -> String {
        cluster
            .hosts
            .keys()
            .filter(|name| cluster.may_restart(name))
            .cloned()
            .collect()
    }

    #[test]
    fn followers_then_leader_then_nodes_restart_one_at_a_time() {
        let mut cluster = cluster();
        for (candidates, name, raised) in [
            ("bc", "c", None),
            ("b", "b", None),
            ("a", "a", Some(2)),
            ("mn", "n", None),
            ("m", "m", None),
        ] {
            assert_eq!(allowed(&cluster), candidates);
            cluster.rollout.as_mut().unwrap().turn = Some(name.to_owned());
            assert_eq!(allowed(&cluster), name);
            report(&mut cluster, name, 2, Phase::Trying);
            assert_eq!(
                (allowed(&cluster).as_str(), cluster.raised_version()),
                ("", None)
            );
            report(&mut cluster, name, 2, Phase::Done);
            assert_eq!(cluster.raised_version(), raised);
            cluster.version = raised.unwrap_or(cluster.version);
        }
        assert!(cluster.pending().is_empty());
    }

    #[test]
    fn failure_or_missing_server_stops_the_rollout() {
        let changes: [fn(&mut Cluster); 4] = [
            |cluster| cluster.rebooting = Some("n".to_owned()),
            |cluster| report(cluster, "c", 1, Phase::Failed(String::new())),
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
            assert_eq!(
                cluster.start("2".to_owned(), &request(2)).turn.as_deref(),
                expected
            );
        }
    }

    #[test]
    fn full_disk_of_a_node_is_an_obstacle() {
        let mut cluster = cluster();
        cluster
            .hosts
            .get_mut("n")
            .unwrap()
            .report
            .as_mut()
            .unwrap()
            .available_bytes = Some(0);
        assert_eq!(
            cluster.obstacles(&request(2)),
            [Obstacle::Disk("n".to_owned(), 3)]
        );
    }

    #[test]
    fn each_host_gets_the_binary_for_its_architecture() {
        let mut cluster = cluster();
        build(&mut cluster, "b").architecture = "arm".to_owned();
        let mut arm = binary(2);
        arm.build.architecture = "arm".to_owned();
        let mut mixed = Request {
            others: vec![arm.clone()],
            ..request(2)
        };
        assert_eq!(cluster.obstacles(&mixed), []);

        let rollout = cluster.start("2".to_owned(), &mixed);
        assert_eq!(rollout.order("arm").binaries(), [&binary(2), &arm]);
        assert_eq!(rollout.order("").binaries(), [&arm, &binary(2)]);

        mixed.others[0].build.release = "2.0.0".to_owned();
        assert_eq!(cluster.obstacles(&mixed), [Obstacle::Mismatch]);
    }

    #[test]
    fn report_of_a_node_does_not_block_the_others() {
        let mut cluster = cluster();
        build(&mut cluster, "m").architecture = "invented".to_owned();
        build(&mut cluster, "n").protocol = 99;
        let skipping = |name: &str| Request {
            skipped: vec![name.to_owned()],
            ..request(2)
        };
        assert_eq!(cluster.obstacles(&skipping("n")), []);
        assert_eq!(
            cluster.start("2".to_owned(), &skipping("n")).hosts,
            ["a", "b", "c"]
        );
        assert!(
            cluster
                .obstacles(&skipping("a"))
                .contains(&Obstacle::NotSkippable("a".to_owned()))
        );

        report(
            &mut cluster,
            "n",
            1,
            Phase::Failed("cannot execute the new binary".to_owned()),
        );
        assert_eq!(allowed(&cluster), "bc");
        cluster.rollout.as_mut().unwrap().turn = Some("n".to_owned());
        assert_eq!(allowed(&cluster), "");
    }

    #[test]
    fn older_binary_is_installed_only_on_request() {
        let releases = [
            "0.9.0",
            "0.10.0-rc.2",
            "0.10.0-rc.10",
            "0.10.0+build",
            "1.0.0",
        ];
        for pair in releases.windows(2) {
            let mut cluster = cluster();
            let mut older = request(1);
            older.binary.build.release = pair[0].to_owned();
            for name in ["a", "b", "c", "m", "n"] {
                let release = if name == "a" || name == "n" {
                    pair[1]
                } else {
                    pair[0]
                };
                build(&mut cluster, name).release = release.to_owned();
            }
            assert_eq!(cluster.obstacles(&older), []);

            older.allow_downgrade = false;
            let expected = Obstacle::Older("a".to_owned(), pair[1].to_owned(), pair[0].to_owned());
            assert_eq!(cluster.obstacles(&older), [expected]);
            assert!(cluster.left_out("n", &older).is_some());
        }
    }

    #[test]
    fn unreachable_server_stalls_the_rollout_unless_it_has_its_turn() {
        let mut cluster = cluster();
        member(&mut cluster, "b").is_reachable = false;
        assert_eq!(cluster.stall().as_deref(), Some("b is unreachable"));
        cluster.rollout.as_mut().unwrap().turn = Some("b".to_owned());
        assert_eq!(cluster.stall(), None);
    }

    #[test]
    fn obstacles_are_found() {
        let mut cluster = cluster();
        assert_eq!(cluster.obstacles(&request(2)), []);
        assert_eq!(cluster.obstacles(&request(0)), [Obstacle::Downgrade(1, 0)]);
        assert_eq!(
            cluster.obstacles(&request(3))[0],
            Obstacle::Skew("a".to_owned(), 1, 3)
        );
        *member(&mut cluster, "a") = Member::default();
        member(&mut cluster, "b").available_bytes = Some(1 << 20);
        cluster.hosts.get_mut("m").unwrap().report = None;
        build(&mut cluster, "c").architecture = "arm".to_owned();
        cluster.rebooting = Some("n".to_owned());
        let expected = [
            Obstacle::Unreachable("a".to_owned()),
            Obstacle::Disk("b".to_owned(), 3),
            Obstacle::Architecture("c".to_owned(), "arm".to_owned()),
            Obstacle::Unknown("m".to_owned()),
            Obstacle::NoLeader,
            Obstacle::Rebooting("n".to_owned()),
        ];
        assert_eq!(cluster.obstacles(&request(2)), expected);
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
        assert_eq!(
            Vec::from_iter(cluster.pending().into_iter().map(|(name, _)| name)),
            ["a", "b", "c"]
        );
    }
}
