//! All replicated volumes of a node, and what follows from them for its pods.

use std::collections::BTreeMap;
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
    #[error("the volume may have failed over to its replica; waiting for the replica's node or a server")]
    NoLease,
    /// The primary has made a promise that it could not keep for the pod.
    #[error("a pod with hostNetwork cannot be isolated; waiting until automatic failover is suspended")]
    HostNetwork,
}

/// Reason why a primary cannot promise to fence itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unfenced {
    /// The cluster has this number of servers.
    #[error("automatic failover needs {MIN_SERVERS} servers, but the cluster has {0}")]
    Servers(u64),
    /// A pod of the volume has `hostNetwork`.
    #[error("a pod of the volume has hostNetwork, so it cannot be isolated")]
    HostNetwork,
}

/// Returns the uses of a local volume by pods.
fn uses<'a>(mounts: &'a MountTable, volume: &'a str) -> impl Iterator<Item = &'a Record> {
    mounts.records().filter(move |record| record.driver == DRIVER && record.handle == volume)
}

/// Checks that a primary may make its promise. `servers` is `None` until a server has answered this agent.
///
/// # Errors
/// Returns the first obstacle.
pub fn check_fence(volume: &str, mounts: &MountTable, servers: Option<u64>) -> Result<(), Unfenced> {
    match servers {
        Some(count) if count < MIN_SERVERS => Err(Unfenced::Servers(count)),
        _ if uses(mounts, volume).any(|record| record.is_host_network) => Err(Unfenced::HostNetwork),
        _ => Ok(()),
    }
}

impl Assignments {
    /// Returns what must be on the disk.
    pub fn saved(&self) -> BTreeMap<String, Saved> {
        self.volumes.iter().map(|(name, volume)| (name.clone(), volume.saved().clone())).collect()
    }

    /// Processes the Node with this name, as a server has listed it.
    pub fn handle_node(&mut self, name: &str, node: &Node, mounts: &MountTable, now: Duration) {
        let assignments = Assignment::all(node);
        self.is_unknown = false;

        // A Node that was deleted and registered again has no assignments at first. That releases no pod from its fence.
        self.volumes.retain(|volume, state| {
            let is_fenced = state.access() != Access::Unlimited
                && uses(mounts, volume).any(|record| record.phase >= Phase::Published);
            assignments.contains_key(volume) || (is_fenced && state.saved.node_uid != node.uid())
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

    /// Returns the access of each pod that has a replicated volume, or waits for one, by its uid.
    pub fn pod_access(&self, mounts: &MountTable) -> BTreeMap<String, Access> {
        let mut pods = BTreeMap::new();
        for (name, volume) in &self.volumes {
            for record in uses(mounts, name) {
                let access = pods.entry(record.pod_uid.clone()).or_insert(Access::Unlimited);
                *access = volume.access().min(*access);
            }
        }
        pods
    }

    /// Checks that a pod may get a local volume.
    ///
    /// # Errors
    /// Returns what it must wait for.
    pub fn check_mount(&self, mount: &Record, now: Duration) -> Result<(), MountRefusal> {
        let Some(volume) = self.volumes.get(&mount.handle) else {
            return if self.is_unknown { Err(MountRefusal::Unknown) } else { Ok(()) };
        };

        let record = volume.record();
        if record.primary != volume.node {
            Err(MountRefusal::Elsewhere(record.primary.clone()))
        } else if record.takeover == Some(Takeover::Switchover) {
            Err(MountRefusal::Moving(record.primary.clone()))
        } else if !volume.may_mount(now) {
            Err(MountRefusal::NoLease)
        } else if mount.is_host_network && volume.saved().fence != Fence::Off {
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
    const OWN: &str = r#"{"record": {"epoch": 1, "primary": "a", "replica": "b"}}"#;
    const STANDBY: &str = r#"{"record": {"epoch": 1, "primary": "a", "replica": "b", "isStandby": true}}"#;

    fn mount(pod: &str, volume: &str) -> Record {
        Record {
            pod_uid: pod.into(),
            driver: DRIVER.into(),
            handle: volume.into(),
            paths: VolumePaths { staging: None, target: format!("{pod}/{volume}").into() },
            attach: false,
            is_host_network: false,
            phase: Phase::Ready,
        }
    }

    /// Returns the mounts of a pod `p` with the volumes `v` and `w`, and a pod `q` with `w`.
    fn mounts() -> MountTable {
        let mut table = MountTable::default();
        [("p", "v"), ("p", "w"), ("q", "w")].into_iter().for_each(|(pod, it)| table.add(mount(pod, it)));
        table
    }

    /// Lists the Node `a` with a UID, and with an assignment for each of some volumes.
    fn list(assignments: &mut Assignments, uid: &str, values: &[(&str, &str)]) {
        let annotations: BTreeMap<String, &str> =
            values.iter().map(|(volume, value)| (format!("{ASSIGNMENT_PREFIX}{volume}"), *value)).collect();
        let node = json!({"metadata": {"uid": uid, "annotations": annotations}});
        assignments.handle_node("a", &serde_json::from_value(node).unwrap(), &mounts(), NOW);
    }

    #[test]
    fn pod_has_the_least_access_of_its_volumes() {
        let mut assignments = Assignments::default();
        list(&mut assignments, "1", &[("v", STANDBY), ("w", OWN)]);
        let access = assignments.pod_access(&mounts());
        assert_eq!([access["p"], access["q"]], [Access::Leased(None), Access::Unlimited]);
        assert_eq!(assignments.check_mount(&mount("r", "v"), NOW), Err(MountRefusal::NoLease));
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
        let mut assignments = Assignments { is_unknown: true, ..Assignments::default() };
        assert_eq!(assignments.check_mount(&mount("p", "v"), NOW), Err(MountRefusal::Unknown));
        list(&mut assignments, "1", &[]);
        assert_eq!(assignments.check_mount(&mount("p", "v"), NOW), Ok(()));
    }

    #[test]
    fn pod_with_the_network_of_the_host_waits_for_the_end_of_the_promise() {
        let mut assignments = Assignments::default();
        list(&mut assignments, "1", &[("v", STANDBY)]);
        assignments.volumes.get_mut("v").unwrap().handle_acknowledgement("b", NOW, NOW);
        let waiting = Record { is_host_network: true, phase: Phase::InUse, ..mount("r", "v") };
        assert_eq!(assignments.check_mount(&waiting, NOW), Err(MountRefusal::HostNetwork));

        let mut mounts = mounts();
        mounts.add(waiting);
        assert_eq!(check_fence("v", &mounts, Some(3)), Err(Unfenced::HostNetwork));
        assert_eq!(check_fence("w", &mounts, Some(3)), Ok(()));
        assert_eq!(check_fence("w", &mounts, Some(2)), Err(Unfenced::Servers(2)));
    }
}
