//! Documents in archives of images: the OCI image layout, and the format of `docker save`.

use serde::{Deserialize, Serialize};

use crate::digest::Digest;
use crate::json::nullable;
use crate::manifest::Descriptor;

/// Annotation in `index.json` with the full name of an image, which Docker and containerd read.
pub const NAME_ANNOTATION: &str = "io.containerd.image.name";
/// Annotation in `index.json` with the tag or the name of an image, which OCI tools read.
pub const REFERENCE_ANNOTATION: &str = "org.opencontainers.image.ref.name";
/// Content of the file `oci-layout`.
pub const LAYOUT: &str = r#"{"imageLayoutVersion":"1.0.0"}"#;

/// Image in the `manifest.json` of a docker archive.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DockerImage {
    /// Path of the configuration in the archive.
    pub config: String,
    /// Names as `REPOSITORY:TAG`.
    #[serde(default, deserialize_with = "nullable")]
    pub repo_tags: Vec<String>,
    /// Paths of the layers in the archive, lowest first.
    #[serde(default, deserialize_with = "nullable")]
    pub layers: Vec<String>,
}

/// Returns the path of a blob in an OCI image layout.
pub fn blob_path(digest: &Digest) -> String {
    format!("blobs/sha256/{}", digest.hex())
}

/// Returns the name of the image in an entry of `index.json`.
pub fn image_name(entry: &Descriptor) -> Option<&String> {
    // A reference without a slash or a colon is only a tag.
    let reference = entry
        .annotations
        .get(REFERENCE_ANNOTATION)
        .filter(|name| name.contains(['/', ':']));
    entry.annotations.get(NAME_ANNOTATION).or(reference)
}
