//! `volume-bound-once`: no volume is bound to two claims, or released while its claim exists. `volume-published-once`:
//! no volume is attached to two nodes, or detached from a ready node that has mounted it.
//!
//! All simulated volumes have the access mode `ReadWriteOnce`, and their handle is their name.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use api::json::fields::text;
use serde_json::Value;
use store_core::{KvChange, KvEvent};

use crate::checkers::convergence::objects;
use crate::checkers::replicas::State;
use crate::event_loop::Sim;

/// Checker of bindings, and of what the storage system and the nodes do with volumes.
pub struct Volumes {
    sim: Sim,
    /// UID of the first claim that each volume was bound to.
    bound: RefCell<BTreeMap<String, String>>,
    /// Volume of each existing bound claim, by its key in the store.
    claims: RefCell<BTreeMap<Vec<u8>, String>>,
    /// Node to which the storage system has attached each volume.
    attached: RefCell<BTreeMap<String, String>>,
    /// Mounted volumes by node. A node that is not ready has no entry, because it may lose its volumes.
    mounted: RefCell<BTreeMap<String, BTreeSet<String>>>,
}

/// Returns the object after an event; null if it was deleted.
fn object_of(event: &KvEvent) -> Value {
    match &event.change {
        KvChange::Put { value, .. } => super::decode(value),
        KvChange::Delete { .. } => Value::Null,
    }
}

/// Returns the differences from the desired state: exactly the volumes of running pods are attached, and each volume
/// has the phase that its claim requires.
pub fn differences(state: &State) -> Vec<String> {
    let get = |key: String| {
        state
            .get(key.as_bytes())
            .and_then(|(_, it)| serde_json::from_slice::<Value>(it).ok())
    };
    let claim = |namespace: &Value, name: &Value| {
        get(format!(
            "/core/persistentvolumeclaims/{}/{}",
            text(namespace),
            text(name)
        ))
        .unwrap_or_default()
    };
    let mut found = Vec::new();
    for (key, volume) in objects(state, "/core/persistentvolumes/") {
        let reference = &volume["spec"]["claimRef"];
        let claim = claim(&reference["namespace"], &reference["name"]);
        let is_settled = match text(&volume["status"]["phase"]) {
            "Available" => reference.is_null(),
            "Bound" => {
                claim["metadata"]["uid"] == reference["uid"] && claim["status"]["phase"] == "Bound"
            }
            "Released" => {
                claim["metadata"]["uid"] != reference["uid"]
                    && volume["spec"]["persistentVolumeReclaimPolicy"] == "Retain"
            }
            _ => false,
        };
        if !is_settled {
            found.push(format!(
                "{key} is {}, and its claim is {}",
                volume["status"]["phase"], claim["status"]["phase"]
            ));
        }
    }
    let mut needed = BTreeSet::new();
    for (_, pod) in
        objects(state, "/core/pods/").filter(|(_, pod)| pod["status"]["phase"] == "Running")
    {
        let name = &pod["spec"]["volumes"][0]["persistentVolumeClaim"]["claimName"];
        if let Some(volume) =
            claim(&pod["metadata"]["namespace"], name)["spec"]["volumeName"].as_str()
        {
            needed.insert(format!("{volume} on {}", text(&pod["spec"]["nodeName"])));
        }
    }
    let attached: BTreeSet<String> = objects(state, "/storage.k8s.io/volumeattachments/")
        .map(|(_, it)| {
            format!(
                "{} on {}",
                text(&it["spec"]["source"]["persistentVolumeName"]),
                text(&it["spec"]["nodeName"])
            )
        })
        .collect();
    if needed != attached {
        found.push(format!("the attachments are {attached:?}, not {needed:?}"));
    }
    found
}

// === impl Volumes ===

impl Volumes {
    /// Creates the checker.
    pub fn new(sim: &Sim) -> Self {
        Self {
            sim: sim.clone(),
            bound: RefCell::default(),
            claims: RefCell::default(),
            attached: RefCell::default(),
            mounted: RefCell::default(),
        }
    }

    /// Checks a store event of a claim.
    pub fn claim(&self, event: &KvEvent) {
        let claim = object_of(event);
        let Some(volume) = claim["spec"]["volumeName"].as_str() else {
            self.claims.borrow_mut().remove(&event.key[..]);
            return;
        };
        self.claims
            .borrow_mut()
            .insert(event.key.to_vec(), volume.to_owned());
        let mut bound = self.bound.borrow_mut();
        let uid = text(&claim["metadata"]["uid"]);
        let first = bound
            .entry(volume.to_owned())
            .or_insert_with(|| uid.to_owned());
        if first != uid {
            let message =
                format!("the volume {volume} was bound to the claim {first}, and now to {uid}");
            self.sim.report_violation("volume-bound-once", message);
        }
    }

    /// Checks a store event of a volume.
    pub fn volume(&self, event: &KvEvent) {
        let volume = object_of(event);
        let name = text(&volume["metadata"]["name"]);
        if volume["status"]["phase"] == "Released"
            && self.claims.borrow().values().any(|bound| bound == name)
        {
            self.sim.report_violation(
                "volume-bound-once",
                format!("the volume {name} is released, but its claim exists"),
            );
        }
    }

    /// Records a store event of a node.
    pub fn node(&self, event: &KvEvent) {
        let node = object_of(event);
        let name = text(&node["metadata"]["name"]);
        let mut conditions = node["status"]["conditions"]
            .as_array()
            .into_iter()
            .flatten();
        if conditions.any(|it| it["type"] == "Ready" && it["status"] == "True") {
            self.mounted
                .borrow_mut()
                .entry(name.to_owned())
                .or_default();
        } else {
            self.mounted.borrow_mut().remove(name);
        }
    }

    /// Checks that the storage system may attach a volume to a node.
    pub fn attach(&self, volume: &str, node: &str) {
        self.sim
            .trace(format_args!("{volume} is attached to {node}"));
        if let Some(other) = self
            .attached
            .borrow_mut()
            .insert(volume.to_owned(), node.to_owned())
            .filter(|it| it != node)
        {
            let message = format!("the volume {volume} is attached to {other}, and now to {node}");
            self.sim.report_violation("volume-published-once", message);
        }
    }

    /// Checks that the storage system may detach a volume from a node.
    pub fn detach(&self, volume: &str, node: &str) {
        self.sim
            .trace(format_args!("{volume} is detached from {node}"));
        self.attached
            .borrow_mut()
            .retain(|each, on| each != volume || on != node);
        if self
            .mounted
            .borrow()
            .get(node)
            .is_some_and(|volumes| volumes.contains(volume))
        {
            let message =
                format!("the volume {volume} is detached from {node}, which has mounted it");
            self.sim.report_violation("volume-published-once", message);
        }
    }

    /// Records that a node has mounted a volume.
    pub fn mount(&self, volume: &str, node: &str) {
        if let Some(volumes) = self.mounted.borrow_mut().get_mut(node) {
            volumes.insert(volume.to_owned());
        }
    }

    /// Records that a node has unmounted a volume.
    pub fn unmount(&self, volume: &str, node: &str) {
        if let Some(volumes) = self.mounted.borrow_mut().get_mut(node) {
            volumes.remove(volume);
        }
    }
}
