//! Paths and JSON types of the blob API, which a node serves to API servers through its tunnel.
//!
//! An error is a status with plain text. 507 means that the disk is short.

use std::ops::Range;

use oci::Digest;
use serde::{Deserialize, Serialize};

/// `GET` returns the [`Inventory`].
pub const INVENTORY_PATH: &str = "/blobs";

/// Header of a 202 for `HEAD` of a [`cache_path`]: [`WANTED`] or [`DOWNLOADING`].
pub const STATE_HEADER: &str = "orlop-state";

/// The node needs the layer, and has not decided yet where to get it.
pub const WANTED: &str = "wanted";

/// The node is downloading the layer.
pub const DOWNLOADING: &str = "downloading";

/// All blobs of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inventory {
    /// The blobs, in any order.
    pub blobs: Vec<StoredBlob>,
    /// Whether the node is about to refuse pushes and builds for lack of space.
    #[serde(
        default,
        rename = "diskShort",
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub is_disk_short: bool,
}

/// A copy of a blob on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StoredBlob {
    /// The namespace that owns the copy.
    pub namespace: String,
    /// Digest of the content.
    pub digest: Digest,
    /// Size in bytes.
    pub size: u64,
    /// Time since the last write or `HEAD`.
    pub age_seconds: u64,
}

/// The answer to requests for an [`upload_path`] or a [`prune_path`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadSize {
    /// Number of bytes received so far, or freed.
    pub size: u64,
}

/// Path at which `POST` of a [`TagQuery`] returns the digest that the tag has in its registry, as a JSON string.
pub const TAG_PATH: &str = "/tag";

/// A tag that a node looks up as it does for a pull.
#[derive(Serialize, Deserialize)]
pub struct TagQuery {
    /// Namespace that uses the image.
    pub namespace: String,
    /// Name of the image with its tag.
    pub reference: String,
    /// User names with their passwords, in the order in which to try them.
    pub credentials: Vec<(String, String)>,
}

/// What is read of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContainerPart {
    /// What it has changed in its image, as an uncompressed layer.
    Changes,
    /// Its root file system without volumes, as a tar archive.
    Export,
    /// JSON with the `config` of its image, and its `reference` with a digest, which may be null.
    Image,
}

/// A path at which `GET` reads a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerPath {
    /// Namespace of the pod.
    pub namespace: String,
    /// Name of the pod.
    pub pod: String,
    /// Name of the container.
    pub container: String,
    /// What is read.
    pub part: ContainerPart,
}

impl ContainerPath {
    /// Parses `/namespaces/NAMESPACE/pods/POD/containers/NAME/PART`. The names in the result need no escaping in a URL.
    pub fn parse(path: &str) -> Option<Self> {
        let segments: Vec<&str> = path.split('/').collect();
        let [
            "",
            "namespaces",
            namespace,
            "pods",
            pod,
            "containers",
            container,
            part,
        ] = segments[..]
        else {
            return None;
        };
        let part = match part {
            "changes" => ContainerPart::Changes,
            "export" => ContainerPart::Export,
            "image" => ContainerPart::Image,
            _ => return None,
        };
        let name = |name: &str| {
            let is_valid = name.starts_with(|c: char| c.is_ascii_alphanumeric())
                && name
                    .bytes()
                    .all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'.');
            is_valid.then(|| name.to_owned())
        };
        Some(Self {
            namespace: name(namespace)?,
            pod: name(pod)?,
            container: name(container)?,
            part,
        })
    }
}

/// Returns the path of a blob: `GET`, `HEAD` (which resets its age), `PUT`, and `DELETE` with `?minAgeSeconds=`.
pub fn blob_path(namespace: &str, digest: &Digest) -> String {
    format!("/namespaces/{namespace}/blobs/{digest}")
}

/// Returns the path at which `POST` verifies a blob. The answer is 200, or 404 after a corrupt copy was deleted.
pub fn verify_path(namespace: &str, digest: &Digest) -> String {
    format!("{}/verify", blob_path(namespace, digest))
}

/// Returns the path of an upload: `POST`, `GET`, `PATCH` with `?offset=`, `PUT` with `?digest=`, and `DELETE`.
pub fn upload_path(namespace: &str, id: &str) -> String {
    format!("/namespaces/{namespace}/uploads/{id}")
}

/// Returns the path at which `POST` removes the build cache and the unused unpacked images of a namespace, except what was
/// used in the last seconds. With `?dryRun`, it only measures them.
pub fn prune_path(namespace: &str, min_age_seconds: u64) -> String {
    format!("/namespaces/{namespace}/prune/{min_age_seconds}")
}

/// Returns whether this is the ID of an upload: 1 to 64 letters, digits and dashes. The registry uses 64 hexadecimal
/// digits.
pub fn is_upload_id(id: &str) -> bool {
    (1..=64).contains(&id.len()) && id.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
}

/// Returns the path of a layer that the node has pulled without credentials: `GET` and `HEAD`.
pub fn cache_path(digest: &Digest) -> String {
    format!("/cache/{digest}")
}

/// Returns the bytes that a `Range` header selects, which are none if it cannot be satisfied. Returns `None` for
/// headers that are ignored, as RFC 9110 allows: invalid ones, and those with several ranges.
pub fn parse_range(header: &str, size: u64) -> Option<Range<u64>> {
    Some(
        match header.strip_prefix("bytes=")?.trim().split_once('-')? {
            ("", length) => size.saturating_sub(length.parse().ok()?)..size,
            (first, "") => size.min(first.parse().ok()?)..size,
            (first, last) => {
                size.min(first.parse().ok()?)..size.min(last.parse::<u64>().ok()?.saturating_add(1))
            }
        },
    )
}
