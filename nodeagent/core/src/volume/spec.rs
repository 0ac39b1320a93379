//! Describes a volume in the same way for all drivers, from a PersistentVolume or from the spec of
//! a pod.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use api::component::storage::unique_volume_name;
use api_typed::object::{Object, ObjectKey};
use api_typed::storage::{self, PodClaim};
use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, CSIVolumeSource, NFSVolumeSource, PersistentVolume,
    PersistentVolumeClaim, Pod, SecretReference,
};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// Built-in driver of `hostPath` PersistentVolumes. It has the attributes `path` and `type`.
pub const HOST_PATH_DRIVER: &str = "kubernetes.io/host-path";
/// Built-in driver of `local` PersistentVolumes. It has the attribute `path`.
pub const LOCAL_DRIVER: &str = "kubernetes.io/local-volume";
/// Built-in driver of `nfs` volumes. It has the attributes `server` and `path`.
pub const NFS_DRIVER: &str = "kubernetes.io/nfs";

/// Parent of the paths of block volumes.
const BLOCK_DIR: &str = "plugins/kubernetes.io/csi/volumeDevices";

/// Volume as its driver sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VolumeSpec {
    /// Name of the PersistentVolume, or the name that a pod gives its inline volume.
    pub name: String,
    /// Name of the driver.
    pub driver: String,
    /// Id of the volume within its driver.
    pub handle: String,
    /// Whether the volume is declared in a pod, and not by a PersistentVolume.
    pub is_inline: bool,
    /// Whether it is used as a block device, and not as a file system.
    pub is_block: bool,
    /// Capacity of the PersistentVolume. 0 for an inline volume.
    pub capacity_bytes: u64,
    /// Whether it must not be written.
    pub read_only: bool,
    /// Type of the file system. Empty: the default of the driver.
    pub fs_type: String,
    /// `mountOptions` of the PersistentVolume.
    pub mount_options: Vec<String>,
    /// `accessModes` of the PersistentVolume.
    pub access_modes: Vec<String>,
    /// `volumeAttributes`.
    pub attributes: BTreeMap<String, String>,
    /// Secret for staging.
    pub stage_secret: Option<ObjectKey>,
    /// Secret for publishing.
    pub publish_secret: Option<ObjectKey>,
    /// Secret for expanding.
    pub expand_secret: Option<ObjectKey>,
}

/// Paths of a volume, relative to `/var/lib/kubelet`. They are the kubelet's, because drivers and
/// backup tools rely on them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumePaths {
    /// Directory in which the volume is staged.
    pub staging: Option<PathBuf>,
    /// Path at which it is published for one pod.
    pub target: PathBuf,
}

/// Reason why a pod cannot use a claim.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClaimError {
    /// The claim of an ephemeral volume belongs to something else.
    #[error("{}", storage::foreign_claim_message(.0, .1))]
    NotOwned(ObjectKey, String),
    /// The claim has no volume.
    #[error("PVC {0} is not bound")]
    NotBound(ObjectKey),
    /// The claim names a volume that is bound to another claim.
    #[error("PersistentVolume {0:?} is not bound to PVC {1}")]
    ForeignVolume(String, ObjectKey),
    /// The volume has a source for which the node has no driver.
    #[error(
        "the source of PersistentVolume {0:?} is not supported; use csi, local, hostPath or nfs"
    )]
    UnsupportedSource(String),
}

/// Returns the name of the PersistentVolume that a pod gets through a claim.
///
/// # Errors
/// If the claim is not bound, or is not the pod's.
pub fn bound_volume<'a>(
    pod: &Pod,
    reference: &PodClaim<'_>,
    claim: &'a PersistentVolumeClaim,
) -> Result<&'a str, ClaimError> {
    if reference.is_ephemeral && !claim.is_controlled_by(pod.uid()) {
        return Err(ClaimError::NotOwned(pod.key(), claim.name().to_owned()));
    }

    let name = match storage::claim_phase(claim) {
        "Bound" => storage::volume_name(claim),
        // The scheduler binds a pod as soon as the binding of its claim is complete. The phase is
        // written later.
        "Pending" => storage::bound_volume_name(claim),
        _ => None,
    };
    name.ok_or_else(|| ClaimError::NotBound(claim.key()))
}

/// Returns the parent directories of a staging or target path that are named after its pod or
/// volume, innermost first. The directories above are shared with other volumes, and must not be
/// removed.
pub fn own_parents(path: &Path) -> impl Iterator<Item = &Path> {
    let shared_depth = if path.starts_with(BLOCK_DIR) {
        // `BLOCK_DIR/staging` or `BLOCK_DIR/publish`
        5
    } else if path.starts_with("plugins") {
        // `plugins/kubernetes.io/csi/DRIVER`
        4
    } else {
        // `pods`
        1
    };

    path.ancestors()
        .skip(1)
        .filter(move |parent| parent.components().count() > shared_depth)
}

/// Returns the key of a referenced Secret, or `None` if the reference is missing or incomplete.
fn secret_key(reference: Option<&SecretReference>) -> Option<ObjectKey> {
    let reference = reference?;
    let namespace = reference.namespace.as_deref()?;
    let name = reference.name.as_deref()?;
    Some(ObjectKey::new(namespace, name))
}

// === impl VolumeSpec ===

impl VolumeSpec {
    /// Describes the volume of a claim.
    ///
    /// # Errors
    /// If the volume is not bound to this claim, or has an unsupported source.
    pub fn of_claim(
        claim: &PersistentVolumeClaim,
        volume: &PersistentVolume,
    ) -> Result<Self, ClaimError> {
        let name = volume.name().to_owned();
        let spec = match &volume.spec {
            Some(spec) if storage::is_bound_to(volume, claim) => spec,
            _ => return Err(ClaimError::ForeignVolume(name, claim.key())),
        };

        let source = if let Some(csi) = &spec.csi {
            Self::of_csi(csi)
        } else if let Some(nfs) = &spec.nfs {
            Self::of_nfs(&name, nfs)
        } else if let Some(local) = &spec.local {
            let fs_type = local.fs_type.clone().unwrap_or_default();
            Self {
                fs_type,
                ..Self::built_in(LOCAL_DRIVER, &name, [("path", &local.path)])
            }
        } else if let Some(host) = &spec.host_path {
            let type_ = host.type_.clone().unwrap_or_default();
            Self::built_in(
                HOST_PATH_DRIVER,
                &name,
                [("path", &host.path), ("type", &type_)],
            )
        } else {
            return Err(ClaimError::UnsupportedSource(name));
        };

        Ok(Self {
            name,
            is_block: storage::is_block(volume),
            capacity_bytes: storage::capacity_bytes(volume).unsigned_abs(),
            mount_options: spec.mount_options.clone().unwrap_or_default(),
            access_modes: storage::volume_access_modes(volume).to_vec(),
            ..source
        })
    }

    /// Describes the `csi` volume `name` of a pod.
    pub fn of_inline_csi(pod: &Pod, name: &str, source: &CSIVolumeSource) -> Self {
        let secret = source.node_publish_secret_ref.as_ref();
        Self {
            name: name.to_owned(),
            driver: source.driver.clone(),
            handle: format!("csi-{:x}", Sha256::digest(format!("{}{name}", pod.uid()))),
            is_inline: true,
            read_only: source.read_only.unwrap_or(false),
            fs_type: source.fs_type.clone().unwrap_or_default(),
            attributes: source.volume_attributes.clone().unwrap_or_default(),
            publish_secret: secret
                .map(|secret| ObjectKey::new(pod.namespace(), secret.name.as_str())),
            ..Self::default()
        }
    }

    /// Describes the `nfs` volume `name` of a pod.
    pub fn of_inline_nfs(pod: &Pod, name: &str, source: &NFSVolumeSource) -> Self {
        let handle = format!("{}/{name}", pod.uid());
        Self {
            name: name.to_owned(),
            is_inline: true,
            ..Self::of_nfs(&handle, source)
        }
    }

    fn of_csi(source: &CSIPersistentVolumeSource) -> Self {
        Self {
            driver: source.driver.clone(),
            handle: source.volume_handle.clone(),
            read_only: source.read_only.unwrap_or(false),
            fs_type: source.fs_type.clone().unwrap_or_default(),
            attributes: source.volume_attributes.clone().unwrap_or_default(),
            stage_secret: secret_key(source.node_stage_secret_ref.as_ref()),
            publish_secret: secret_key(source.node_publish_secret_ref.as_ref()),
            expand_secret: secret_key(source.node_expand_secret_ref.as_ref()),
            ..Self::default()
        }
    }

    fn of_nfs(handle: &str, source: &NFSVolumeSource) -> Self {
        let attributes = [("server", &source.server), ("path", &source.path)];
        Self {
            read_only: source.read_only.unwrap_or(false),
            ..Self::built_in(NFS_DRIVER, handle, attributes)
        }
    }

    fn built_in<const N: usize>(
        driver: &str,
        handle: &str,
        attributes: [(&str, &String); N],
    ) -> Self {
        let attributes = attributes
            .map(|(key, value)| (key.to_owned(), value.clone()))
            .into();
        Self {
            driver: driver.to_owned(),
            handle: handle.to_owned(),
            attributes,
            ..Self::default()
        }
    }

    /// Returns an attribute; empty if it is missing.
    pub fn attribute(&self, key: &str) -> &str {
        self.attributes.get(key).map_or("", String::as_str)
    }

    /// Returns the name that identifies the volume uniquely across all drivers.
    pub fn unique_name(&self) -> String {
        unique_volume_name(&self.driver, &self.handle)
    }

    /// Returns the paths of the volume for a pod. `stages` tells whether its driver stages volumes.
    pub fn paths(&self, pod_uid: &str, stages: bool) -> VolumePaths {
        let Self {
            name,
            driver,
            handle,
            ..
        } = self;
        let (staging, target) = if self.is_block {
            (
                format!("{BLOCK_DIR}/staging/{name}"),
                format!("{BLOCK_DIR}/publish/{name}/{pod_uid}"),
            )
        } else {
            // A pod chooses the names of its inline volumes, which must not collide with the names
            // of PersistentVolumes.
            let suffix = if self.is_inline { "~inline" } else { "" };
            let driver = driver.replace('/', "~");
            (
                format!(
                    "plugins/kubernetes.io/csi/{driver}/{:x}/globalmount",
                    Sha256::digest(handle)
                ),
                format!("pods/{pod_uid}/volumes/kubernetes.io~csi/{name}{suffix}/mount"),
            )
        };

        let staging = if stages && !self.is_inline {
            Some(staging.into())
        } else {
            None
        };
        VolumePaths {
            staging,
            target: target.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn claim(phase: &str) -> PersistentVolumeClaim {
        let metadata = json!({"name": "db-data", "namespace": "shop", "uid": "c1"});
        from_value(
            json!({"metadata": metadata, "spec": {"volumeName": "pv"}, "status": {"phase": phase}}),
        )
        .unwrap()
    }

    fn describe(claim_uid: &str, mut spec: Value) -> Result<VolumeSpec, String> {
        spec["claimRef"] = json!({"uid": claim_uid});
        let volume = from_value(json!({"metadata": {"name": "pv"}, "spec": spec})).unwrap();
        VolumeSpec::of_claim(&claim("Bound"), &volume).map_err(|error| error.to_string())
    }

    #[test]
    fn pod_gets_only_a_bound_claim_that_is_its_own() {
        let check = |source: Value, phase: &str| {
            let pod = json!({"metadata": {"name": "db", "uid": "p1"}, "spec": {"containers": [], "volumes": [source]}});
            let pod: Pod = from_value(pod).unwrap();
            let reference = storage::pod_claims(&pod).next().unwrap();
            bound_volume(&pod, &reference, &claim(phase))
                .map_or_else(|error| error.to_string(), str::to_owned)
        };
        let named = json!({"name": "data", "persistentVolumeClaim": {"claimName": "db-data"}});
        assert_eq!(check(named.clone(), "Bound"), "pv");
        assert_eq!(check(named, "Pending"), "PVC shop/db-data is not bound");
        assert!(
            check(json!({"name": "data", "ephemeral": {}}), "Bound").contains("pod is not owner")
        );
    }

    #[test]
    fn completed_binding_counts_before_the_phase_is_written() {
        let source = json!({"name": "data", "persistentVolumeClaim": {"claimName": "db-data"}});
        let pod: Pod =
            from_value(json!({"metadata": {}, "spec": {"containers": [], "volumes": [source]}}))
                .unwrap();
        let reference = storage::pod_claims(&pod).next().unwrap();
        for (phase, expected) in [("Pending", Some("pv")), ("Lost", None)] {
            let mut claim = claim(phase);
            let annotation = api::component::storage::BIND_COMPLETED.to_owned();
            claim.metadata.annotations = Some([(annotation, "yes".to_owned())].into());
            assert_eq!(bound_volume(&pod, &reference, &claim).ok(), expected);
        }
    }

    #[test]
    fn volume_of_another_claim_or_with_an_unknown_source_is_refused() {
        let error = describe("c2", json!({"hostPath": {"path": "/a"}})).unwrap_err();
        assert_eq!(
            error,
            "PersistentVolume \"pv\" is not bound to PVC shop/db-data"
        );
        assert!(
            describe("c1", json!({"fc": {}}))
                .unwrap_err()
                .contains("not supported")
        );
    }

    #[test]
    fn paths_are_those_of_the_kubelet_whatever_the_handle_is() {
        let mut volume = describe(
            "c1",
            json!({"csi": {"driver": "d.io", "volumeHandle": "abc"}}),
        )
        .unwrap();
        let digest = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        let paths = volume.paths("p1", true);
        assert_eq!(
            paths.staging,
            Some(format!("plugins/kubernetes.io/csi/d.io/{digest}/globalmount").into())
        );
        assert_eq!(
            paths.target,
            PathBuf::from("pods/p1/volumes/kubernetes.io~csi/pv/mount")
        );
        assert_eq!(
            own_parents(&paths.target).last(),
            Some(Path::new("pods/p1"))
        );
        assert_eq!(own_parents(paths.staging.as_ref().unwrap()).count(), 1);
        volume.is_inline = true;
        assert_eq!(volume.paths("p1", true).staging, None);
        assert_ne!(volume.paths("p1", true).target, paths.target);
    }
}
