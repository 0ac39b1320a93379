//! All replicated volumes of a node, and what follows from them for its pods.
//!
//! The [parent module](super) defines *cuts*, *leases* and *promises*.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use api_typed::local_volume::DRIVER;
use api_typed::object::Object as _;
use api_typed::replication::{Assignment, Fence, MIN_SERVERS, Takeover};
use k8s_openapi::api::core::v1::Node;

use super::{Access, ReplicatedVolume, Saved};
use crate::volume::mount_table::{MountTable, Phase, Record};

/// Replicated volumes of a node.
#[derive(Clone, Debug, Default)]
pub struct Assignments {
    /// Volumes, by their names.
    pub volumes: BTreeMap<String, ReplicatedVolume>,
    /// Whether the saved assignments are damaged, and no server has listed them since.
    pub is_unknown: bool,
}

/// Reason why a pod does not get a local volume.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MountRefusal {
    /// See [`Assignments::is_unknown`].
    #[error("the node cannot read which of its volumes are replicated; waiting for a server")]
    Unknown,
    /// A switchover to this node has not ended.
    #[error("the volume is being moved to node {0}; waiting until its last writes are there")]
    Moving(String),
    /// This other node is the primary.
    #[error("the volume is on node {0} now; delete the pod, so that it is created there")]
    Elsewhere(String),
    /// The primary has made its promise, and has no lease.
    #[error(
        "the volume may have failed over to its replica; waiting for the replica's node or a server"
    )]
    NoLease,
    /// The primary has made a promise that it could not keep for the pod.
    #[error(
        "a pod with hostNetwork or an interface on the LAN cannot be isolated; \
         waiting until automatic failover is suspended"
    )]
    HostNetwork,
}

/// Volumes that are cut together.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Group {
    /// Node that receives the cuts.
    pub peer: String,
    /// First address of the peer.
    pub address: Option<IpAddr>,
    /// Whether the peer waits for the last writes in order to become the primary.
    pub is_switchover: bool,
    /// Whether the peer is the successor of the replica.
    pub is_successor: bool,
    /// Names of the volumes.
    pub volumes: BTreeSet<String>,
}

/// Returns the uses of a local volume by pods.
pub fn mounts_of_volume<'a>(
    mounts: &'a MountTable,
    volume: &'a str,
) -> impl Iterator<Item = &'a Record> {
    mounts
        .records()
        .filter(move |record| record.driver == DRIVER && record.handle == volume)
}

impl Assignments {
    /// Returns what must be on the disk. `None` while that is unknown.
    pub fn saved(&self) -> Option<BTreeMap<String, Saved>> {
        if self.is_unknown {
            return None;
        }

        let saved = self
            .volumes
            .iter()
            .map(|(name, volume)| (name.clone(), volume.saved().clone()));
        Some(saved.collect())
    }

    /// Returns the images that pods would need after a failover to this node.
    pub fn images(&self) -> BTreeSet<String> {
        self.volumes
            .values()
            .flat_map(|volume| &volume.saved().assignment.images)
            .cloned()
            .collect()
    }

    /// Processes the Node with this name, as a server has listed it.
    pub fn handle_node(&mut self, name: &str, node: &Node, mounts: &MountTable, now: Duration) {
        let assignments = Assignment::all(node);
        self.is_unknown = false;

        // A Node that was deleted and registered again has no assignments at first. Keep the
        // volumes of fenced pods in that case, so that the pods stay fenced. The same goes for a
        // previous primary whose file was deleted: its assignment can end before its pods do.
        self.volumes.retain(|volume, state| {
            let is_fenced = state.access() != Access::Unlimited
                && mounts_of_volume(mounts, volume).any(|record| record.phase >= Phase::Published);
            let must_stay_fenced =
                state.saved.node_uid != node.uid() || state.record().source() != name;
            assignments.contains_key(volume) || (is_fenced && must_stay_fenced)
        });

        for (volume, assignment) in assignments {
            // An invalid assignment changes nothing. The controller writes it again.
            let Ok(assignment) = assignment else { continue };
            let create = || ReplicatedVolume::new(name, Saved::default(), now);
            let state = self.volumes.entry(volume).or_insert_with(create);
            state.saved.node_uid = node.uid().to_owned();
            state.handle_assignment(assignment);
        }
    }

    /// Makes and releases promises. Returns, by volume name, why a promise that is wanted cannot be
    /// made.
    ///
    /// `servers` is the number of servers, or `None` until a server has answered this agent.
    /// `obstacle` says why the node cannot isolate pods.
    pub fn handle_tick(
        &mut self,
        mounts: &MountTable,
        servers: Option<u64>,
        obstacle: Option<String>,
        now: Duration,
    ) -> BTreeMap<String, String> {
        let failed_groups = self.groups_with(&|state| state.unusable().is_some());
        let mut unfenced = BTreeMap::new();
        for (name, state) in &mut self.volumes {
            let cause = if let Some(count) = servers
                && count < MIN_SERVERS
            {
                Some(format!(
                    "automatic failover needs {MIN_SERVERS} servers, but the cluster has {count}"
                ))
            } else if mounts_of_volume(mounts, name).any(|record| record.cannot_be_isolated) {
                let message = "a pod of the volume has hostNetwork or an interface on the LAN, \
                               and cannot be isolated";
                Some(message.to_owned())
            } else {
                obstacle.clone()
            };

            // While no server answers, a restarted agent keeps its promise, but makes no new one.
            let has_promised = state.saved.fence != Fence::Off;
            let can_fence = cause.is_none() && (servers.is_some() || has_promised);
            state.update_offer(failed_groups.contains(&state.record().group), now);
            state.handle_tick(can_fence, now);

            if let Some(cause) = cause
                && state.wants_fence()
            {
                unfenced.insert(name.clone(), cause);
            }
        }
        unfenced
    }

    /// Returns the names of the groups that have a matching volume.
    fn groups_with(&self, matches: &dyn Fn(&ReplicatedVolume) -> bool) -> BTreeSet<String> {
        let volumes = self.volumes.values().filter(|state| matches(state));
        volumes.map(|state| state.record().group.clone()).collect()
    }

    /// Returns the groups that the node sends. `has_file` tells whether it has the file of a
    /// volume.
    ///
    /// Volumes without a cut form a group of their own, so that their first copy does not delay the
    /// others. A new primary sends nothing until it has all volumes.
    pub fn groups(&self, has_file: &dyn Fn(&str) -> bool) -> Vec<Group> {
        // If a file is lost, the replicas of its group must stay at one point in time.
        let incomplete = self.groups_with(&|state| state.missing_since.is_some());
        let mut groups = BTreeMap::new();
        for (name, state) in &self.volumes {
            if !has_file(name) || incomplete.contains(&state.record().group) {
                continue;
            }

            let Assignment {
                record,
                peer_address,
                ..
            } = &state.saved.assignment;
            let is_switchover = record.takeover == Some(Takeover::Switchover);
            if let Some(peer) = state.sends_to()
                && (is_switchover || record.takeover.is_none())
            {
                let empty_group = Group {
                    peer: peer.to_owned(),
                    address: *peer_address,
                    is_switchover,
                    is_successor: false,
                    volumes: BTreeSet::new(),
                };
                let has_cut = state.cut_at.is_some();
                let key = (&record.group, peer, has_cut);
                let group = groups.entry(key).or_insert(empty_group);
                group.volumes.insert(name.clone());
            }
        }
        groups
            .into_values()
            .chain(self.successor_groups(has_file))
            .collect()
    }

    fn successor_groups(&self, has_file: &dyn Fn(&str) -> bool) -> Vec<Group> {
        let mut groups = BTreeMap::new();
        for (name, state) in &self.volumes {
            if let Some(peer) = state.successor()
                && has_file(name)
            {
                let empty_group = Group {
                    peer: peer.to_owned(),
                    address: state.saved.assignment.successor_address,
                    is_switchover: false,
                    is_successor: true,
                    volumes: BTreeSet::new(),
                };
                let key = (&state.record().group, peer);
                let group = groups.entry(key).or_insert(empty_group);
                group.volumes.insert(name.clone());
            }
        }
        groups.into_values().collect()
    }

    /// Processes the acknowledgement of a cut. A failover must not promote cuts of different times,
    /// so a volume only becomes current if the cut included every volume of its group that was
    /// already copied.
    pub fn handle_acknowledgement(&mut self, group: &Group, cut_at: Duration, now: Duration) {
        let mut incomplete_groups = BTreeSet::new();
        for (name, state) in &self.volumes {
            if !group.volumes.contains(name) && state.cut_at.is_some() {
                incomplete_groups.insert(state.record().group.clone());
            }
        }

        for (name, state) in &mut self.volumes {
            if !group.volumes.contains(name) {
                continue;
            }
            let may_be_current =
                state.is_current || !incomplete_groups.contains(&state.record().group);
            state.handle_acknowledgement(&group.peer, cut_at, now);
            state.is_current &= may_be_current;
        }
    }

    /// Returns the access of each pod that has a replicated volume, or waits for one, by its uid.
    pub fn pod_access(&self, mounts: &MountTable) -> BTreeMap<String, Access> {
        let mut pods = BTreeMap::new();
        for (name, volume) in &self.volumes {
            for record in mounts_of_volume(mounts, name) {
                let access = pods
                    .entry(record.pod_uid.clone())
                    .or_insert(Access::Unlimited);
                // A pod with several volumes gets the most restrictive access.
                *access = volume.access().min(*access);
            }
        }
        pods
    }

    /// Checks that a pod may get a local volume.
    ///
    /// # Errors
    /// If the pod must wait, or belongs on another node.
    pub fn check_mount(&self, mount: &Record, now: Duration) -> Result<(), MountRefusal> {
        let Some(volume) = self.volumes.get(&mount.handle) else {
            return if self.is_unknown {
                Err(MountRefusal::Unknown)
            } else {
                Ok(())
            };
        };

        let record = volume.record();
        if record.primary != volume.node {
            Err(MountRefusal::Elsewhere(record.primary.clone()))
        } else if record.takeover == Some(Takeover::Switchover) {
            Err(MountRefusal::Moving(record.primary.clone()))
        } else if !volume.may_mount(now) {
            Err(MountRefusal::NoLease)
        } else if mount.cannot_be_isolated && volume.saved().fence != Fence::Off {
            Err(MountRefusal::HostNetwork)
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use api_typed::replication::ASSIGNMENT_PREFIX;
    use serde_json::json;

    use super::*;
    use crate::volume::spec::VolumePaths;

    const NOW: Duration = Duration::ZERO;
    const OWN: &str =
        r#"{"record": {"epoch": 1, "primary": "a", "replica": "b", "isAutomatic": true}}"#;
    const STANDBY: &str = r#"{"record": {"epoch": 1, "primary": "a", "replica": "b", "isAutomatic": true, "isStandby": true}}"#;

    fn mount(pod: &str, volume: &str) -> Record {
        Record {
            pod_uid: pod.into(),
            driver: DRIVER.into(),
            handle: volume.into(),
            paths: VolumePaths {
                staging: None,
                target: format!("{pod}/{volume}").into(),
            },
            attach: false,
            cannot_be_isolated: false,
            phase: Phase::Ready,
        }
    }

    /// Returns the mounts of a pod `p` with the volumes `v` and `w`, and a pod `q` with `w`.
    fn mounts() -> MountTable {
        let mut table = MountTable::default();
        [("p", "v"), ("p", "w"), ("q", "w")]
            .into_iter()
            .for_each(|(pod, volume)| table.add(mount(pod, volume)));
        table
    }

    /// Lists the Node `a` with a UID, and with an assignment for each of some volumes.
    fn list(assignments: &mut Assignments, uid: &str, values: &[(&str, &str)]) {
        let annotations: BTreeMap<String, &str> = values
            .iter()
            .map(|(volume, value)| (format!("{ASSIGNMENT_PREFIX}{volume}"), *value))
            .collect();
        let node = json!({"metadata": {"uid": uid, "annotations": annotations}});
        assignments.handle_node("a", &serde_json::from_value(node).unwrap(), &mounts(), NOW);
    }

    #[test]
    fn pod_has_the_least_access_of_its_volumes() {
        let mut assignments = Assignments::default();
        list(&mut assignments, "1", &[("v", STANDBY), ("w", OWN)]);
        let access = assignments.pod_access(&mounts());
        assert_eq!(
            [access["p"], access["q"]],
            [Access::Leased(None), Access::Unlimited]
        );
        assert_eq!(
            assignments.check_mount(&mount("r", "v"), NOW),
            Err(MountRefusal::NoLease)
        );
        assert_eq!(assignments.check_mount(&mount("r", "w"), NOW), Ok(()));
    }

    #[test]
    fn neither_an_invalid_assignment_nor_a_new_node_ends_a_promise() {
        let mut assignments = Assignments::default();
        list(&mut assignments, "1", &[("v", STANDBY), ("w", OWN)]);
        list(&mut assignments, "1", &[("v", "invalid")]);
        list(&mut assignments, "2", &[]);
        assert_eq!(Vec::from_iter(assignments.volumes.keys()), ["v"]);

        list(&mut assignments, "1", &[]);
        assert!(assignments.volumes.is_empty());
    }

    #[test]
    fn damaged_assignments_allow_no_mount_until_the_node_is_listed() {
        let mut assignments = Assignments {
            is_unknown: true,
            ..Assignments::default()
        };
        assert_eq!(
            assignments.check_mount(&mount("p", "v"), NOW),
            Err(MountRefusal::Unknown)
        );
        list(&mut assignments, "1", &[]);
        assert_eq!(assignments.check_mount(&mount("p", "v"), NOW), Ok(()));
    }

    #[test]
    fn pod_with_the_network_of_the_host_waits_for_the_end_of_the_promise() {
        let mut assignments = Assignments::default();
        list(&mut assignments, "1", &[("v", STANDBY)]);
        assignments
            .volumes
            .get_mut("v")
            .unwrap()
            .handle_acknowledgement("b", NOW, NOW);
        let waiting = Record {
            cannot_be_isolated: true,
            phase: Phase::InUse,
            ..mount("r", "v")
        };
        assert_eq!(
            assignments.check_mount(&waiting, NOW),
            Err(MountRefusal::HostNetwork)
        );

        let mut mounts = mounts();
        mounts.add(waiting);
        assert!(assignments.handle_tick(&mounts, Some(3), None, NOW)["v"].contains("hostNetwork"));
    }

    #[test]
    fn promise_needs_enough_servers_and_a_working_fence() {
        let tick = |servers: Option<u64>, obstacle: Option<&str>| {
            let mut assignments = Assignments::default();
            list(&mut assignments, "1", &[("v", OWN)]);
            assignments
                .volumes
                .get_mut("v")
                .unwrap()
                .handle_acknowledgement("b", NOW, NOW);
            let unfenced =
                assignments.handle_tick(&mounts(), servers, obstacle.map(str::to_owned), NOW);
            (assignments.volumes["v"].saved().fence, unfenced.len())
        };
        assert_eq!(tick(Some(3), None), (Fence::On, 0));
        assert_eq!(tick(None, None), (Fence::Off, 0));
        assert_eq!(
            [tick(Some(2), None), tick(Some(3), Some("no nf_tables"))],
            [(Fence::Off, 1); 2]
        );
    }

    #[test]
    fn further_volume_is_current_only_after_a_cut_with_its_group() {
        let mut assignments = Assignments::default();
        let both = [("v", OWN), ("w", OWN)];
        let current = [&both[..1], &both[..], &both[..]].map(|listed| {
            list(&mut assignments, "1", listed);
            for group in assignments.groups(&|_| true) {
                assignments.handle_acknowledgement(&group, NOW, NOW);
            }
            assignments
                .volumes
                .values()
                .filter(|state| state.is_current)
                .count()
        });
        assert_eq!(current, [1, 1, 2]);
    }

    #[test]
    fn volume_joins_its_group_after_its_first_copy() {
        let mut assignments = Assignments::default();
        list(&mut assignments, "1", &[("v", OWN), ("w", OWN)]);
        assert_eq!(assignments.groups(&|_| true).len(), 1);
        let counts = ["v", "w"].map(|name| {
            assignments
                .volumes
                .get_mut(name)
                .unwrap()
                .handle_acknowledgement("b", NOW, NOW);
            assignments.groups(&|_| true).len()
        });
        assert_eq!(counts, [2, 1]);
    }
}
