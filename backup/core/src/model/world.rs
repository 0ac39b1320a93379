//! State of the model, and the events that are not commands of Orlop.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;

use crate::manifest::{ClusterId, Manifest};
use crate::volume_file::Summary;

pub const NODES: [&str; 3] = ["a", "b", "c"];
pub const CLAIMS: [&str; 2] = ["db", "web"];
pub const NAMESPACE: &str = "shop";

/// Reason why a step does not exit with 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    Refused,
    Crashed,
    Violation(&'static str),
}

pub type Outcome<T = ()> = Result<T, Stop>;

/// Number of a PersistentVolume.
pub type VolumeId = u64;

/// Contents of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Data {
    /// Unique number of the last write.
    pub version: u64,
    /// Time of the last write, on the wrong clock.
    pub modified: Timestamp,
}

/// Name of the file of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Name {
    Usable,
    Renamed,
    Replaced(u64),
    Incoming(u64),
    Kept(u64),
}

/// PersistentVolume, with the claim that is bound to it.
#[derive(Clone, Copy, Debug)]
pub struct Volume {
    pub id: VolumeId,
    pub node: &'static str,
    pub moving_from: Option<&'static str>,
    pub restored_from: Option<VolumeId>,
}

/// Volumes by the name of their claim.
pub type Objects = BTreeMap<&'static str, Volume>;

pub struct Backup {
    /// True order of creation.
    pub number: u64,
    pub position: Timestamp,
    pub manifest: Manifest,
    pub objects: Objects,
}

pub struct World {
    pub clock: Timestamp,
    pub cluster: ClusterId,
    pub objects: Objects,
    pub files: BTreeMap<(&'static str, VolumeId, Name), Data>,
    pub lost_nodes: BTreeSet<&'static str>,
    /// Backups in the order in which a command lists them.
    pub backups: Vec<Backup>,
    /// Snapshots of volumes by their tree.
    pub snapshots: BTreeMap<String, Data>,
    /// Tree that each cluster has backed up last, by the name of the volume.
    pub last_good: BTreeMap<(ClusterId, String), String>,
    pub effects_until_crash: Option<usize>,
    counter: u64,
}

pub fn require(condition: bool, stop: Stop) -> Outcome {
    if condition { Ok(()) } else { Err(stop) }
}

impl Data {
    pub fn summary(self) -> Summary {
        Summary {
            digest: self.version,
            modified: self.modified,
            bytes: 1,
        }
    }
}

impl World {
    pub fn new() -> Self {
        Self {
            clock: Timestamp::constant(1_800_000_000, 0),
            cluster: ClusterId {
                id: "0".to_owned(),
                origin: "0".to_owned(),
            },
            objects: Objects::new(),
            files: BTreeMap::new(),
            lost_nodes: BTreeSet::new(),
            backups: Vec::new(),
            snapshots: BTreeMap::new(),
            last_good: BTreeMap::new(),
            effects_until_crash: None,
            counter: 0,
        }
    }

    /// Returns a number that is higher than all before.
    pub fn next_number(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    /// Precedes each effect of a command, and fails if the command crashes there.
    pub fn effect(&mut self) -> Outcome {
        if let Some(remaining) = &mut self.effects_until_crash {
            *remaining = remaining.checked_sub(1).ok_or(Stop::Crashed)?;
        }
        Ok(())
    }

    /// Returns a file, if its node can be reached.
    pub fn file(&self, node: &'static str, volume: VolumeId, name: Name) -> Option<Data> {
        if self.lost_nodes.contains(node) {
            return None;
        }
        self.files.get(&(node, volume, name)).copied()
    }

    /// Returns the data that the pods of a claim see.
    pub fn live_data(&self, claim: &str) -> Option<Data> {
        let volume = self.objects.get(claim)?;
        self.file(volume.node, volume.id, Name::Usable)
    }

    /// Returns all data of which a copy exists, even on a node that cannot be reached.
    pub fn surviving(&self) -> BTreeSet<Data> {
        self.files
            .values()
            .chain(self.snapshots.values())
            .copied()
            .collect()
    }

    /// Creates the missing claims with empty volumes, as a user's manifests do.
    pub fn apply(&mut self) -> Outcome {
        let node = NODES
            .into_iter()
            .find(|node| !self.lost_nodes.contains(node))
            .ok_or(Stop::Refused)?;
        for claim in CLAIMS {
            if !self.objects.contains_key(claim) {
                let id = self.next_number();
                self.objects.insert(
                    claim,
                    Volume {
                        id,
                        node,
                        moving_from: None,
                        restored_from: None,
                    },
                );
                self.files.insert(
                    (node, id, Name::Usable),
                    Data {
                        version: id,
                        modified: self.clock,
                    },
                );
            }
        }
        Ok(())
    }

    pub fn write(&mut self, claim: &str) -> Outcome {
        self.live_data(claim).ok_or(Stop::Refused)?;
        let version = self.next_number();
        self.step_clock(1)?;
        let Volume { id, node, .. } = self.objects[claim];
        self.files.insert(
            (node, id, Name::Usable),
            Data {
                version,
                modified: self.clock,
            },
        );
        Ok(())
    }

    pub fn delete_claim(&mut self, claim: &str) -> Outcome {
        let Volume { id, node, .. } = self.objects.remove(claim).ok_or(Stop::Refused)?;
        if !self.lost_nodes.contains(node) {
            self.files.remove(&(node, id, Name::Usable));
        }
        Ok(())
    }

    pub fn lose_node(&mut self, node: &'static str, with_disk: bool) -> Outcome {
        self.lost_nodes.insert(node);
        self.files
            .retain(|(each, ..), _| !with_disk || *each != node);
        Ok(())
    }

    pub fn start_nodes(&mut self) -> Outcome {
        self.lost_nodes.clear();
        Ok(())
    }

    pub fn reinstall(&mut self, with_disks: bool) -> Outcome {
        let id = self.next_number().to_string();
        self.cluster = ClusterId {
            id: id.clone(),
            origin: id,
        };
        self.objects.clear();
        self.files.retain(|_, _| !with_disks);
        self.start_nodes()
    }

    pub fn step_clock(&mut self, seconds: i64) -> Outcome {
        self.clock = Timestamp::from_second(self.clock.as_second() + seconds).unwrap();
        Ok(())
    }
}
