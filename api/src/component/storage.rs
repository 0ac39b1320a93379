//! Annotations, finalizers and names by which binder, scheduler, provisioners and nodes coordinate their work on
//! persistent volumes. <https://kubernetes.io/docs/reference/labels-annotations-taints/>

use sha2::{Digest, Sha256};

/// Name of the built-in provisioner and of its driver.
pub const LOCAL_DRIVER: &str = "local.orlop.dev";
/// Annotation of a claim: it was bound to the volume in `spec.volumeName`.
pub const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// Annotation of a claim or volume: the binder or the scheduler has chosen its counterpart, not a user.
pub const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// Annotation of a volume: the provisioner that has created it, and that deletes it.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// Annotation of a claim: the node for which to provision. A provisioner removes it to get another node.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// Annotation of a claim: the provisioner that must create its volume.
pub const STORAGE_PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
/// Deprecated form of [`STORAGE_PROVISIONER`], which old provisioners read.
pub const BETA_STORAGE_PROVISIONER: &str = "volume.beta.kubernetes.io/storage-provisioner";
/// Deprecated annotation of a claim or volume. It takes precedence over `spec.storageClassName`.
pub const BETA_STORAGE_CLASS: &str = "volume.beta.kubernetes.io/storage-class";
/// Annotation of an expanded volume: the size of its file system, until a node has expanded that too.
pub const PRE_RESIZE_CAPACITY: &str = "volume.alpha.kubernetes.io/pre-resize-capacity";
/// Annotations of a StorageClass. With the value `true`, each makes it a default class.
pub const IS_DEFAULT_CLASS: &[&str] = &[
    "storageclass.kubernetes.io/is-default-class",
    "storageclass.beta.kubernetes.io/is-default-class",
];
/// Default StorageClasses of k3s, and of kind, minikube and GKE. Unless they exist, they stand for the default class.
pub const DEFAULT_CLASS_ALIASES: [&str; 2] = ["local-path", "standard"];
/// Annotation of a StorageClass that a controller has created for one of these aliases: the class that it has copied.
pub const COPY_OF_CLASS: &str = "storage.orlop.dev/copy-of";

/// Provisioner of a StorageClass whose volumes an administrator creates.
pub const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// Finalizer that keeps a claim while a pod uses it.
pub const PVC_PROTECTION: &str = "kubernetes.io/pvc-protection";
/// Finalizer that keeps a volume while it is bound.
pub const PV_PROTECTION: &str = "kubernetes.io/pv-protection";
/// Finalizer that keeps a VolumeAttributesClass while a claim or volume names it.
pub const VAC_PROTECTION: &str = "kubernetes.io/vac-protection";

/// Deprecated topology labels of nodes and volumes, each with the label that replaces it.
pub const BETA_TOPOLOGY_LABELS: [(&str, &str); 2] = [
    (
        "failure-domain.beta.kubernetes.io/zone",
        "topology.kubernetes.io/zone",
    ),
    (
        "failure-domain.beta.kubernetes.io/region",
        "topology.kubernetes.io/region",
    ),
];

/// Returns whether access modes allow writing on one node, and do not declare that the volume is shared.
pub fn is_read_write_once<T: PartialEq<str>>(access_modes: &[T]) -> bool {
    let has = |mode: &str| access_modes.iter().any(|access_mode| *access_mode == *mode);
    has("ReadWriteOnce") && !has("ReadWriteMany")
}

/// Returns the name of the claim of a generic ephemeral volume.
pub fn ephemeral_claim_name(pod: &str, volume: &str) -> String {
    format!("{pod}-{volume}")
}

/// Returns the name of a CSI volume in `volumesInUse` and `volumesAttached` of a node's status.
pub fn unique_volume_name(driver: &str, handle: &str) -> String {
    format!("kubernetes.io/csi/{driver}^{handle}")
}

/// Returns the driver and the handle in a [`unique_volume_name`].
pub fn split_unique_volume_name(name: &str) -> Option<(&str, &str)> {
    name.strip_prefix("kubernetes.io/csi/")?.split_once('^')
}

/// Returns the name of the VolumeAttachment of a CSI volume on a node.
pub fn attachment_name(handle: &str, driver: &str, node: &str) -> String {
    let digest = Sha256::digest(format!("{handle}{driver}{node}"));
    digest
        .iter()
        .fold("csi-".to_owned(), |name, byte| format!("{name}{byte:02x}"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn attachment_name_is_the_sha256_of_handle_driver_and_node() {
        let expected = "csi-ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(super::attachment_name("a", "b", "c"), expected);
    }
}
