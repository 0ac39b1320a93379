//! Image archives and layers in local files.

pub mod layer;
pub mod read;
pub mod spool;
pub mod write;

use serde::{Deserialize, Serialize};

/// Annotation in `index.json` with the full name of an image, which Docker and containerd read.
const NAME_ANNOTATION: &str = "io.containerd.image.name";
/// Annotation in `index.json` with the tag or the name of an image, which OCI tools read.
const REFERENCE_ANNOTATION: &str = "org.opencontainers.image.ref.name";

/// Image in the `manifest.json` of a docker archive. Its fields are paths in the archive.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerImage {
    config: String,
    repo_tags: Option<Vec<String>>,
    layers: Option<Vec<String>>,
}

fn blob_path(digest: &registry_core::Digest) -> String {
    format!("blobs/sha256/{}", digest.hex())
}
