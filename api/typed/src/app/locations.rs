//! The files that a workload writes, and that outlive its pods.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use api::component::shared_claims::writable_mounts;
use api::json::fields::{items, text};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{AppSpec, ObjectId, WorkloadKind, pod_template};

/// Paths of a node that have no data of a workload.
const SYSTEM_PATHS: [&str; 8] = [
    "/dev",
    "/etc/localtime",
    "/etc/timezone",
    "/proc",
    "/run",
    "/sys",
    "/usr/share/zoneinfo",
    "/var/run",
];

/// Place of files that outlive a pod.
#[derive(
    Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize, derive_more::Display,
)]
#[serde(rename_all = "camelCase")]
pub enum Location {
    /// Claim with this name.
    #[display("the volume {_0}")]
    Claim(String),
    /// Path of a node.
    #[display("the path {_0} of its node")]
    Host(String),
    /// `SERVER:PATH` of an NFS export.
    #[display("the NFS export {_0}")]
    Nfs(String),
}

// === impl Location ===

impl Location {
    /// Returns the place of the files of a pod's volume, unless that is read-only or has no data.
    pub fn of(volume: &Value) -> Option<Self> {
        let claim = &volume["persistentVolumeClaim"];
        let nfs = &volume["nfs"];
        if claim["readOnly"] == true || nfs["readOnly"] == true {
            return None;
        }
        if let Some(name) = claim["claimName"].as_str() {
            return Some(Self::Claim(name.to_owned()));
        }
        if let Some(server) = nfs["server"].as_str() {
            return Some(Self::Nfs(format!("{server}:{}", text(&nfs["path"]))));
        }

        let path = volume["hostPath"]["path"].as_str()?;
        let is_system = SYSTEM_PATHS
            .iter()
            .any(|system| Path::new(path).starts_with(system));
        if is_system {
            return None;
        }
        Some(Self::Host(path.to_owned()))
    }

    /// Returns the claim of the first replica of a StatefulSet, which stands for all replicas.
    pub(super) fn of_claim_template(template: &str, stateful_set: &str) -> Self {
        Self::Claim(format!("{template}-{stateful_set}-0"))
    }

    /// Returns whether both have files in common.
    pub fn overlaps(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Host(own), Self::Host(other)) | (Self::Nfs(own), Self::Nfs(other)) => {
                Path::new(own).starts_with(other) || Path::new(other).starts_with(own)
            }
            _ => self == other,
        }
    }

    /// Returns whether it has files in common with one of these.
    pub fn is_among(&self, others: &BTreeSet<Self>) -> bool {
        others.iter().any(|other| self.overlaps(other))
    }
}

/// Returns what the containers of a workload or a pod can write to, each with its `subPath`, by the
/// path in the container. The claim of the first replica of a StatefulSet stands for the claims of
/// all replicas.
pub fn written_mounts(object: &Value) -> BTreeMap<&str, (Location, &str)> {
    all_written_mounts(object).into_iter().collect()
}

/// Like [`written_mounts`], but a path occurs once for each container that mounts a volume there.
fn all_written_mounts(object: &Value) -> Vec<(&str, (Location, &str))> {
    let spec = &object["spec"];
    let pod = &pod_template(object).unwrap_or(object)["spec"];
    let location = |name: &Value| {
        if items(&spec["volumeClaimTemplates"])
            .iter()
            .any(|claim| claim["metadata"]["name"] == *name)
        {
            return Some(Location::of_claim_template(
                text(name),
                text(&object["metadata"]["name"]),
            ));
        }
        items(&pod["volumes"])
            .iter()
            .find(|volume| volume["name"] == *name)
            .and_then(Location::of)
    };

    let mounts = writable_mounts(pod).filter_map(|mount| {
        let path = mount["mountPath"]
            .as_str()
            .or(mount["devicePath"].as_str())?;
        Some((path, (location(&mount["name"])?, text(&mount["subPath"]))))
    });
    mounts.collect()
}

/// Returns all locations that the containers of a workload or a pod can write to.
pub fn written_locations(object: &Value) -> BTreeSet<Location> {
    all_written_mounts(object)
        .into_iter()
        .map(|(_path, (location, _sub_path))| location)
        .collect()
}

/// Returns one of `own` that has files in common with `others`.
pub fn overlap<'a>(
    own: &'a BTreeSet<Location>,
    others: &BTreeSet<Location>,
) -> Option<&'a Location> {
    own.iter().find(|location| location.is_among(others))
}

/// Returns whether an update of a workload stops a pod before its successor starts.
pub fn stops_first(entry: &Value) -> bool {
    let spec = &entry["spec"];
    let is_zero = |surge: &Value| *surge == 0 || *surge == "0%";
    match ObjectId::of(entry).workload_kind() {
        Some(WorkloadKind::Deployment) => {
            spec["strategy"]["type"] == "Recreate"
                || is_zero(&spec["strategy"]["rollingUpdate"]["maxSurge"])
        }
        Some(WorkloadKind::DaemonSet) => {
            let surge = &spec["updateStrategy"]["rollingUpdate"]["maxSurge"];
            surge.is_null() || is_zero(surge)
        }
        Some(WorkloadKind::StatefulSet | WorkloadKind::Job) => true,
        None => false,
    }
}

// === impl AppSpec ===

impl AppSpec {
    /// Returns whether a location is a `ReadWriteMany` claim of the App, which is meant to have
    /// several writers.
    pub fn is_shared(&self, location: &Location) -> bool {
        let Location::Claim(name) = location else {
            return false;
        };
        let claim = self.entry(&ObjectId::new("", "PersistentVolumeClaim", name));
        claim.is_some_and(|claim| {
            items(&claim["spec"]["accessModes"])
                .iter()
                .any(|mode| mode == "ReadWriteMany")
        })
    }

    /// Gives the strategy `Recreate` to each Deployment without a strategy whose only pod writes
    /// files that are not [shared](Self::is_shared). Kubernetes' default would run two writers
    /// during an update.
    pub fn recreate_writers(&mut self) {
        let is_sole_writer = |entry: &Value| {
            ObjectId::of(entry).workload_kind() == Some(WorkloadKind::Deployment)
                && entry["spec"]["strategy"]
                    .as_object()
                    .is_none_or(|strategy| strategy.is_empty())
                && entry["spec"]["replicas"].as_i64().unwrap_or(1) <= 1
                && written_locations(entry)
                    .iter()
                    .any(|location| !self.is_shared(location))
        };
        let writers: Vec<bool> = self.objects.iter().map(is_sole_writer).collect();

        for (entry, is_writer) in self.objects.iter_mut().zip(writers) {
            if is_writer {
                entry["spec"]["strategy"] = json!({"type": "Recreate"});
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deployment(volume: Value, is_read_only: bool) -> Value {
        let mount = json!({"name": "v", "mountPath": "/data", "readOnly": is_read_only});
        let mut volume = volume;
        volume["name"] = json!("v");
        let pod = json!({"containers": [{"volumeMounts": [mount]}], "volumes": [volume]});
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "spec": {"template": {"spec": pod}}})
    }

    #[test]
    fn only_files_that_are_written_and_outlive_the_pod_count() {
        let host = |path, is_read_only| {
            written_locations(&deployment(
                json!({"hostPath": {"path": path}}),
                is_read_only,
            ))
        };
        assert!(overlap(&host("/srv", false), &host("/srv/db/", false)).is_some());
        assert!(overlap(&host("/srv/db", false), &host("/srv/db2", false)).is_none());
        assert!(host("/srv", true).is_empty());
        assert!(host("/etc/localtime", false).is_empty());
        assert!(written_locations(&deployment(json!({"emptyDir": {}}), false)).is_empty());
    }

    #[test]
    fn volumes_at_the_same_path_in_two_containers_both_count() {
        let names = ["a", "b"];
        let containers =
            names.map(|name| json!({"volumeMounts": [{"name": name, "mountPath": "/data"}]}));
        let volumes =
            names.map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
        let pod = json!({"spec": {"containers": containers, "volumes": volumes}});
        assert_eq!(written_locations(&pod).len(), 2);
    }

    #[test]
    fn sole_writer_without_a_strategy_is_recreated() {
        let is_recreated = |mode: &str, field: &str, value: Value| {
            let mut writer = deployment(
                json!({"persistentVolumeClaim": {"claimName": "data"}}),
                false,
            );
            writer["spec"][field] = value;
            let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
                "spec": {"accessModes": [mode]}});
            let mut spec = AppSpec {
                objects: vec![writer, claim],
                ..AppSpec::default()
            };
            spec.recreate_writers();
            stops_first(&spec.objects[0])
        };
        assert!(is_recreated("ReadWriteOnce", "replicas", json!(1)));
        assert!(!is_recreated("ReadWriteMany", "replicas", json!(1)));
        assert!(!is_recreated("ReadWriteOnce", "replicas", json!(2)));
        assert!(!is_recreated(
            "ReadWriteOnce",
            "strategy",
            json!({"type": "RollingUpdate"})
        ));
    }
}
