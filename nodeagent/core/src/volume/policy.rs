//! How a node treats the volumes of a driver.
//! <https://kubernetes-csi.github.io/docs/csi-driver-object.html>

use std::collections::BTreeMap;

use api_typed::object::Object as _;
use api_typed::storage;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::storage::v1::{CSIDriver, TokenRequest};

use super::spec::VolumeSpec;
use crate::pod;

/// Attribute or secret with the pod's service account tokens.
pub const TOKENS_KEY: &str = "csi.storage.k8s.io/serviceAccount.tokens";

/// Settings of a driver, as in its CSIDriver object.
#[derive(Clone, Debug, PartialEq)]
pub struct DriverPolicy {
    /// Whether a PersistentVolume must be attached to the node before it is used.
    pub attach: bool,
    /// Whether the driver serves PersistentVolumes.
    pub persistent: bool,
    /// Whether pods can declare inline volumes of the driver.
    pub inline: bool,
    /// Volumes whose files are given to a pod's `fsGroup`.
    pub fs_group: FsGroupPolicy,
    /// Whether the driver receives the identity of the pod as volume attributes.
    pub pod_info: bool,
    /// Whether its volumes are published again periodically.
    pub republish: bool,
    /// Service account tokens of the pod that the driver receives.
    pub tokens: Vec<TokenRequest>,
    /// Whether the tokens are passed as a secret instead of a volume attribute.
    pub tokens_in_secrets: bool,
}

/// Lifecycle mode of a volume that its driver does not serve.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "volume mode {mode:?} not supported by driver {driver}: \
     volumeLifecycleModes of its CSIDriver must list it"
)]
pub struct UnsupportedMode {
    /// `Ephemeral` or `Persistent`.
    pub mode: &'static str,
    /// Name of the driver.
    pub driver: String,
}

/// `fsGroupPolicy` of a driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FsGroupPolicy {
    /// Never changes the ownership of files.
    None,
    /// Changes the ownership of files in all volumes.
    File,
    /// Changes the ownership only in single-node volumes that specify an `fsType`.
    ReadWriteOnceWithFsType,
}

impl DriverPolicy {
    /// Policy of a driver in the agent.
    pub const BUILT_IN: Self = Self {
        attach: false,
        persistent: true,
        inline: false,
        fs_group: FsGroupPolicy::File,
        pod_info: false,
        republish: false,
        tokens: Vec::new(),
        tokens_in_secrets: false,
    };

    /// Returns the policy of a CSI driver. A driver without a CSIDriver object gets the defaults.
    pub fn from_driver(driver: Option<&CSIDriver>) -> Self {
        let spec = driver.map(|driver| driver.spec.clone()).unwrap_or_default();
        let modes = spec.volume_lifecycle_modes.unwrap_or_default();
        Self {
            attach: spec.attach_required.unwrap_or(true),
            persistent: modes.is_empty() || modes.iter().any(|mode| mode == "Persistent"),
            inline: modes.iter().any(|mode| mode == "Ephemeral"),
            fs_group: match spec.fs_group_policy.as_deref() {
                Some("None") => FsGroupPolicy::None,
                Some("File") => FsGroupPolicy::File,
                _ => FsGroupPolicy::ReadWriteOnceWithFsType,
            },
            pod_info: spec.pod_info_on_mount.unwrap_or(false),
            republish: spec.requires_republish.unwrap_or(false),
            tokens: spec.token_requests.unwrap_or_default(),
            tokens_in_secrets: spec.service_account_token_in_secrets.unwrap_or(false),
        }
    }

    /// Checks that the driver serves this kind of volume.
    ///
    /// # Errors
    /// If `volumeLifecycleModes` does not list the mode of the volume.
    pub fn check(&self, volume: &VolumeSpec) -> Result<(), UnsupportedMode> {
        let (allowed, mode) = if volume.is_inline {
            (self.inline, "Ephemeral")
        } else {
            (self.persistent, "Persistent")
        };
        if allowed {
            return Ok(());
        }
        Err(UnsupportedMode {
            mode,
            driver: volume.driver.clone(),
        })
    }

    /// Returns whether the files of a volume are given to the `fsGroup` of its pod.
    pub fn changes_ownership(&self, volume: &VolumeSpec) -> bool {
        let is_for_one_node = volume.is_inline
            || volume
                .access_modes
                .iter()
                .any(|mode| mode.starts_with("ReadWriteOnce"));
        let policy_applies = match self.fs_group {
            FsGroupPolicy::None => false,
            FsGroupPolicy::File => true,
            FsGroupPolicy::ReadWriteOnceWithFsType => is_for_one_node && !volume.fs_type.is_empty(),
        };
        policy_applies && !volume.read_only && !volume.is_block
    }

    /// Returns the attributes that describe the pod to the driver.
    pub fn pod_attributes(&self, pod: &Pod, volume: &VolumeSpec) -> BTreeMap<String, String> {
        if !self.pod_info {
            return BTreeMap::new();
        }

        let attributes = [
            ("pod.name", pod.name()),
            ("pod.namespace", pod.namespace()),
            ("pod.uid", pod.uid()),
            (
                "serviceAccount.name",
                pod::spec(pod)
                    .service_account_name
                    .as_deref()
                    .unwrap_or_default(),
            ),
            ("ephemeral", if volume.is_inline { "true" } else { "false" }),
        ];
        attributes
            .into_iter()
            .map(|(key, value)| (format!("csi.storage.k8s.io/{key}"), value.to_owned()))
            .collect()
    }
}

/// Returns whether a pod only reads a claim. Several volumes of the pod can name it, and share one
/// mount.
pub fn only_reads(pod: &Pod, claim: &str) -> bool {
    let mut references = storage::pod_claims(pod).filter(|reference| reference.name == claim);
    references.all(|reference| {
        let source = reference.volume.persistent_volume_claim.as_ref();
        source.is_some_and(|source| source.read_only == Some(true))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn policy(spec: Value) -> DriverPolicy {
        DriverPolicy::from_driver(Some(
            &from_value(json!({"metadata": {}, "spec": spec})).unwrap(),
        ))
    }

    #[test]
    fn inline_volumes_need_the_consent_of_the_driver() {
        let inline = VolumeSpec {
            is_inline: true,
            ..VolumeSpec::default()
        };
        let ephemeral = policy(json!({"volumeLifecycleModes": ["Ephemeral"]}));
        assert!(
            DriverPolicy::from_driver(None).check(&inline).is_err()
                && DriverPolicy::from_driver(None).attach
        );
        assert!(DriverPolicy::BUILT_IN.check(&inline).is_err());
        assert!(
            ephemeral.check(&inline).is_ok() && ephemeral.check(&VolumeSpec::default()).is_err()
        );
    }

    #[test]
    fn ownership_follows_the_policy() {
        for (name, mode, fs_type, read_only, expected) in [
            (
                "ReadWriteOnceWithFSType",
                "ReadWriteOnce",
                "ext4",
                false,
                true,
            ),
            (
                "ReadWriteOnceWithFSType",
                "ReadWriteOncePod",
                "ext4",
                false,
                true,
            ),
            ("ReadWriteOnceWithFSType", "ReadWriteOnce", "", false, false),
            (
                "ReadWriteOnceWithFSType",
                "ReadWriteMany",
                "ext4",
                false,
                false,
            ),
            ("File", "ReadWriteMany", "", false, true),
            ("File", "ReadWriteOnce", "ext4", true, false),
            ("None", "ReadWriteOnce", "ext4", false, false),
        ] {
            let access_modes = vec![mode.to_owned()];
            let fs_type = fs_type.to_owned();
            let volume = VolumeSpec {
                access_modes,
                fs_type,
                read_only,
                ..VolumeSpec::default()
            };
            let found = policy(json!({"fsGroupPolicy": name})).changes_ownership(&volume);
            assert_eq!(found, expected, "{name} {volume:?}");
        }
    }

    #[test]
    fn claim_is_writable_if_one_volume_writes_it() {
        let volume = |claim: &str, read_only: bool| json!({"name": "v", "persistentVolumeClaim": {"claimName": claim, "readOnly": read_only}});
        let volumes = [volume("a", true), volume("a", false), volume("b", true)];
        let pod: Pod = from_value(json!({"spec": {"containers": [], "volumes": volumes}})).unwrap();
        assert!(!only_reads(&pod, "a") && only_reads(&pod, "b"));
    }
}
