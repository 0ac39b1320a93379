//! What a node requires of manifests and image configurations.

use std::collections::BTreeMap;

use oci::{ARCHITECTURE, Descriptor, Digest, Manifest, media_type, nullable};
use serde::{Deserialize, Serialize};

use crate::ImageError;

/// Maximum size of a manifest or image configuration in bytes. They are read into memory.
pub const MAX_DOCUMENT_BYTES: u64 = 8 << 20;

/// Configuration of an image.
pub type ConfigFile = oci::ConfigFile<ImageConfig>;

/// The defaults for containers that a node uses, as its records store them. The pod spec can override them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ImageConfig {
    /// User and group, as names or ids.
    #[serde(
        default,
        skip_serializing_if = "String::is_empty",
        deserialize_with = "nullable"
    )]
    pub user: String,
    /// Environment as `NAME=value`.
    #[serde(
        default,
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "nullable"
    )]
    pub env: Vec<String>,
    /// Entrypoint.
    #[serde(
        default,
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "nullable"
    )]
    pub entrypoint: Vec<String>,
    /// Arguments of the entrypoint, or the command if there is no entrypoint.
    #[serde(
        default,
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "nullable"
    )]
    pub cmd: Vec<String>,
    /// Working directory.
    #[serde(
        default,
        skip_serializing_if = "String::is_empty",
        deserialize_with = "nullable"
    )]
    pub working_dir: String,
    /// Signal that requests a graceful stop.
    #[serde(
        default,
        skip_serializing_if = "String::is_empty",
        deserialize_with = "nullable"
    )]
    pub stop_signal: String,
    /// Labels of the image.
    #[serde(
        default,
        skip_serializing_if = "BTreeMap::is_empty",
        deserialize_with = "nullable"
    )]
    pub labels: BTreeMap<String, String>,
    /// Directories declared with `VOLUME`. The values have no meaning.
    #[serde(
        default,
        skip_serializing_if = "BTreeMap::is_empty",
        deserialize_with = "nullable"
    )]
    pub volumes: BTreeMap<String, serde_json::Value>,
}

/// Encodes a manifest for an image that has none. `layers` are diff ids with sizes.
pub fn encode(
    config: &[u8],
    layers: impl IntoIterator<Item = (Digest, u64)>,
) -> Result<Vec<u8>, ImageError> {
    let layers = layers
        .into_iter()
        .map(|(digest, size)| Descriptor::new(media_type::OCI_LAYER, digest, size));
    let manifest = Manifest::image(
        Descriptor::of(media_type::OCI_CONFIG, config),
        layers.collect(),
    );

    // `Manifest::to_bytes` sorts the fields, which gives another digest than that in the records.
    serde_json::to_vec(&manifest).map_err(|error| ImageError::Malformed(error.to_string()))
}

/// Returns the descriptor of the image configuration.
///
/// # Errors
/// If the manifest is an index, or an artifact such as a Helm chart, a signature or an attestation.
pub fn image_config(manifest: &Manifest) -> Result<&Descriptor, ImageError> {
    let Some(config) = &manifest.config else {
        return Err(ImageError::Malformed(
            "the image manifest has no configuration".to_owned(),
        ));
    };

    let is_image = media_type::is_config(&config.media_type)
        || matches!(&*config.media_type, "" | "application/octet-stream");
    let document = manifest
        .layers
        .iter()
        .find(|layer| layer.media_type.ends_with("json"));
    match document.or((!is_image).then_some(config)) {
        Some(blob) => Err(ImageError::Artifact {
            media_type: blob.media_type.clone(),
        }),
        None => Ok(config),
    }
}

/// Parses a manifest or an index.
pub fn parse_manifest(bytes: &[u8]) -> Result<Manifest, ImageError> {
    Manifest::parse(bytes, None).map_err(|error| ImageError::Malformed(error.to_string()))
}

/// Parses an image configuration.
pub fn parse_configuration(bytes: &[u8]) -> Result<ConfigFile, ImageError> {
    serde_json::from_slice(bytes)
        .map_err(|error| ImageError::Malformed(format!("invalid image configuration: {error}")))
}

/// Selects the manifest for this platform from an index.
pub fn select_platform(index: &Manifest) -> Result<&Descriptor, ImageError> {
    index.select_platform().ok_or(ImageError::Platform {
        architecture: ARCHITECTURE,
    })
}

/// Parses a digest of a record. Rejects anything else, because it is used as a file name.
pub fn parse_digest(digest: &str) -> Result<Digest, ImageError> {
    digest
        .parse()
        .map_err(|_| ImageError::Malformed(format!("unsupported digest {digest:?}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn null_fields_get_default_values() {
        let text = r#"{"architecture":"amd64","os":"linux","config":{"Env":null,"Cmd":["sh"],"Labels":null},
            "rootfs":{"type":"layers","diff_ids":[]}}"#;
        let run = parse_configuration(text.as_bytes()).unwrap().config;
        assert_eq!(
            run,
            ImageConfig {
                cmd: vec!["sh".into()],
                ..ImageConfig::default()
            }
        );
    }

    #[test]
    fn digest_with_path_is_rejected() {
        assert!(parse_digest(&format!("sha256:{}", "a".repeat(64))).is_ok());
        for bad in ["sha256:../../etc/passwd", "md5:aa", "", "sha256:"] {
            assert!(parse_digest(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn generated_documents_have_a_fixed_encoding() {
        let text = r#"{"architecture":"amd64","os":"linux","config":{},"rootfs":{"type":"layers","diff_ids":[]}}"#;
        assert_eq!(
            serde_json::to_string(&parse_configuration(text.as_bytes()).unwrap()).unwrap(),
            text
        );

        let digest = Digest::of(b"");
        let blob = |kind| format!(r#"{{"mediaType":"{kind}","digest":"{digest}","size":0}}"#);
        let expected = format!(
            r#"{{"schemaVersion":2,"mediaType":"{}","config":{},"layers":[{}]}}"#,
            media_type::OCI_MANIFEST,
            blob(media_type::OCI_CONFIG),
            blob(media_type::OCI_LAYER)
        );
        assert_eq!(
            encode(b"", [(digest.clone(), 0)]).unwrap(),
            expected.as_bytes()
        );
    }
}
