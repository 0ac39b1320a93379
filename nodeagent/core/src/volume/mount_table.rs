//! Records what a node may have asked its drivers to do, so that the node can undo it without the
//! API, even after a crash.
//!
//! A [`Phase`] is recorded before the call to the driver that enters it, and reverted after the
//! call that undoes it. So the table may list a mount that does not exist, but never misses a
//! mount.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use api::component::storage::unique_volume_name;
use api_typed::object::Object as _;
use k8s_openapi::api::core::v1::Pod;
use serde::{Deserialize, Serialize};

use super::spec::VolumePaths;

/// Progress of a volume for one pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Phase {
    /// The driver has done nothing for this pod, but the volume must stay attached.
    InUse,
    /// The volume may be staged.
    Staged,
    /// The volume may also be published.
    Published,
    /// The volume was published, and its files were given to the pod's `fsGroup`.
    Ready,
}

/// Use of one volume by one pod.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    /// `metadata.uid` of the pod.
    pub pod_uid: String,
    /// Name of the driver.
    pub driver: String,
    /// Id of the volume within its driver.
    pub handle: String,
    /// Where the volume is staged and published.
    pub paths: VolumePaths,
    /// Whether the volume is attached to the node, so that it belongs in `volumesInUse`.
    pub attach: bool,
    /// Whether the pod has `hostNetwork` or an interface on the LAN.
    #[serde(default, rename = "isHostNetwork")]
    pub cannot_be_isolated: bool,
    /// How far the volume may have been set up.
    pub phase: Phase,
}

/// Records of a node, by their target path.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountTable(BTreeMap<PathBuf, Record>);

impl Record {
    /// Returns the name that identifies the volume uniquely across all drivers.
    pub fn unique_name(&self) -> String {
        unique_volume_name(&self.driver, &self.handle)
    }
}

// === impl MountTable ===

impl MountTable {
    /// Returns all records.
    pub fn records(&self) -> impl Iterator<Item = &Record> {
        self.0.values()
    }

    /// Returns the record of a target path.
    pub fn get(&self, target: &Path) -> Option<&Record> {
        self.0.get(target)
    }

    /// Adds a record, or merges it with the existing record of the same target. A merge keeps the
    /// later phase, and the existing staging path if the driver is the same and the new record has
    /// none.
    pub fn add(&mut self, mut record: Record) {
        if let Some(existing) = self.0.remove(&record.paths.target) {
            record.phase = record.phase.max(existing.phase);
            if record.driver == existing.driver {
                record.paths.staging = record.paths.staging.or(existing.paths.staging);
            }
        }
        self.0.insert(record.paths.target.clone(), record);
    }

    /// Changes the phase of a record.
    pub fn set_phase(&mut self, target: &Path, phase: Phase) {
        if let Some(record) = self.0.get_mut(target) {
            record.phase = phase;
        }
    }

    /// Removes a record.
    pub fn remove(&mut self, target: &Path) {
        self.0.remove(target);
    }

    /// Returns the staging path of a record, unless another record needs it.
    pub fn unshared_staging<'a>(&self, record: &'a Record) -> Option<&'a Path> {
        let mut others = self
            .records()
            .filter(|other| other.paths.target != record.paths.target);
        let is_shared = others.any(|other| {
            other.phase >= Phase::Staged && other.paths.staging == record.paths.staging
        });
        if is_shared {
            return None;
        }
        record.paths.staging.as_deref()
    }

    /// Returns whether the volume of a record may be published for another pod.
    pub fn is_published_for_another_pod(&self, record: &Record) -> bool {
        self.other_uses(record)
            .any(|other| other.phase >= Phase::Published)
    }

    /// Returns whether another pod has asked for the volume of a record, and has not got it yet.
    pub fn is_awaited_by_another_pod(&self, record: &Record) -> bool {
        self.other_uses(record)
            .any(|other| other.phase < Phase::Published)
    }

    /// Returns the uid of a deleted pod that may still write to the volume of a record. A
    /// controller replaces such a pod at once, so the replacement must wait. `pods` are the pods
    /// that the API lists for this node.
    pub fn stopping_writer<'a>(&'a self, record: &'a Record, pods: &[&Pod]) -> Option<&'a str> {
        // A pod that already has the volume does not wait.
        if self
            .get(&record.paths.target)
            .is_some_and(|existing| existing.phase >= Phase::Published)
        {
            return None;
        }

        for writer in self.other_uses(record) {
            if writer.phase < Phase::Published {
                continue;
            }
            let is_live = pods
                .iter()
                .any(|pod| pod.uid() == writer.pod_uid && !pod.is_terminating());
            if !is_live {
                return Some(&writer.pod_uid);
            }
        }
        None
    }

    /// Returns the records of other pods for the same volume.
    fn other_uses<'a>(&'a self, record: &'a Record) -> impl Iterator<Item = &'a Record> {
        self.records().filter(move |other| {
            other.pod_uid != record.pod_uid
                && other.driver == record.driver
                && other.handle == record.handle
        })
    }

    /// Returns `status.volumesInUse` of the node: the volumes that must not be detached.
    pub fn volumes_in_use(&self) -> BTreeSet<String> {
        self.records()
            .filter(|record| record.attach)
            .map(Record::unique_name)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(pod: &str, phase: Phase) -> Record {
        let paths = VolumePaths {
            staging: Some("staging".into()),
            target: pod.into(),
        };
        Record {
            pod_uid: pod.into(),
            driver: "d".into(),
            handle: "h".into(),
            paths,
            attach: true,
            cannot_be_isolated: false,
            phase,
        }
    }

    #[test]
    fn last_pod_that_has_staged_a_volume_unstages_it() {
        let mut table = MountTable::default();
        let first = record("a", Phase::Ready);
        table.add(first.clone());
        table.add(record("b", Phase::InUse));
        assert_eq!(table.unshared_staging(&first), Some(Path::new("staging")));
        table.set_phase(Path::new("b"), Phase::Staged);
        assert_eq!(table.unshared_staging(&first), None);
        assert!(!table.is_published_for_another_pod(&first));
        assert!(table.is_published_for_another_pod(&record("b", Phase::Staged)));
    }

    #[test]
    fn volume_is_in_use_until_its_last_record_is_removed() {
        let mut table = MountTable::default();
        table.add(record("a", Phase::InUse));
        table.add(Record {
            attach: false,
            handle: "other".into(),
            ..record("b", Phase::Ready)
        });
        assert_eq!(
            Vec::from_iter(table.volumes_in_use()),
            ["kubernetes.io/csi/d^h"]
        );
        table.remove(Path::new("a"));
        assert!(table.volumes_in_use().is_empty());
    }

    #[test]
    fn restarted_agent_forgets_no_progress() {
        let mut table = MountTable::default();
        table.add(record("a", Phase::Published));
        let mut table: MountTable =
            serde_json::from_str(&serde_json::to_string(&table).unwrap()).unwrap();
        let mut again = record("a", Phase::InUse);
        again.paths.staging = None;
        table.add(again);
        assert_eq!(
            table.get(Path::new("a")),
            Some(&record("a", Phase::Published))
        );
    }

    #[test]
    fn replacement_waits_until_a_deleted_pod_has_released_the_volume() {
        let pod = |deleted: Option<&str>| -> Pod {
            let metadata = serde_json::json!({"uid": "a", "deletionTimestamp": deleted});
            serde_json::from_value(serde_json::json!({"metadata": metadata})).unwrap()
        };
        let running = pod(None);
        let terminating = pod(Some("2026-01-01T00:00:00Z"));
        let mut table = MountTable::default();
        let old = record("a", Phase::Ready);
        let new = record("b", Phase::InUse);
        table.add(old.clone());
        table.add(new.clone());
        assert_eq!(table.stopping_writer(&new, &[&running]), None);
        assert_eq!(table.stopping_writer(&new, &[&terminating]), Some("a"));
        assert_eq!(
            table.stopping_writer(&new, &[]),
            Some("a"),
            "deleted by force"
        );
        assert!(table.is_awaited_by_another_pod(&old));
        table.set_phase(Path::new("b"), Phase::Ready);
        assert_eq!(
            table.stopping_writer(&new, &[]),
            None,
            "it had the volume before the agent restarted"
        );
        table.set_phase(Path::new("b"), Phase::InUse);
        table.remove(Path::new("a"));
        assert_eq!(table.stopping_writer(&new, &[]), None);
    }
}
