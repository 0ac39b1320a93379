//! OCI and docker image manifests and configurations. Only the fields that a node needs.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::{ARCHITECTURE, ImageError};

/// Maximum size of a manifest or image configuration in bytes. They are read into memory.
pub const MAX_DOCUMENT_BYTES: u64 = 8 << 20;

/// Maximum number of nested indexes.
pub const MAX_INDEX_DEPTH: usize = 8;

/// Reference to a blob (OCI content descriptor).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor {
    /// Media type of the blob.
    #[serde(default)]
    pub media_type: String,
    /// Digest of the blob.
    pub digest: String,
    /// Size in bytes.
    #[serde(default)]
    pub size: u64,
    /// Platform of the manifest. Only in an index.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub platform: Option<Platform>,
    /// Annotations. In the index of an archive, they have the image name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty", deserialize_with = "nullable")]
    pub annotations: BTreeMap<String, String>,
}

/// Architecture and operating system.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Platform {
    /// Architecture, such as `amd64` or `arm64`.
    #[serde(default)]
    pub architecture: String,
    /// Operating system, such as `linux`.
    #[serde(default)]
    pub os: String,
    /// Level of the instruction set, such as `v3`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub variant: String,
}

/// Image manifest or image index.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    /// Schema version. Always 2.
    pub schema_version: u32,
    /// Media type of this document.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub media_type: Option<String>,
    /// Image configuration. Only in an image manifest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config: Option<Descriptor>,
    /// Layers, lowest first. Only in an image manifest.
    #[serde(default, skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub layers: Vec<Descriptor>,
    /// Manifests per platform. Only in an index.
    #[serde(default, skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub manifests: Vec<Descriptor>,
}

/// Image configuration document.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ConfigFile {
    /// Architecture of the image.
    #[serde(default)]
    pub architecture: String,
    /// Operating system of the image.
    #[serde(default)]
    pub os: String,
    /// Defaults for containers.
    #[serde(default)]
    pub config: Option<ImageConfig>,
    /// Layers of the image.
    pub rootfs: RootFs,
}

/// Layers in an image configuration.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RootFs {
    /// Always `layers`.
    #[serde(rename = "type", default)]
    pub kind: String,
    /// Digests of the uncompressed layers, lowest first.
    #[serde(default, deserialize_with = "nullable")]
    pub diff_ids: Vec<String>,
}

/// Defaults for containers of an image. The pod spec can override them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ImageConfig {
    /// User and group, as names or ids.
    #[serde(default, skip_serializing_if = "String::is_empty", deserialize_with = "nullable")]
    pub user: String,
    /// Environment as `NAME=value`.
    #[serde(default, skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub env: Vec<String>,
    /// Entrypoint.
    #[serde(default, skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub entrypoint: Vec<String>,
    /// Arguments of the entrypoint, or the command if there is no entrypoint.
    #[serde(default, skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub cmd: Vec<String>,
    /// Working directory.
    #[serde(default, skip_serializing_if = "String::is_empty", deserialize_with = "nullable")]
    pub working_dir: String,
    /// Signal that requests a graceful stop.
    #[serde(default, skip_serializing_if = "String::is_empty", deserialize_with = "nullable")]
    pub stop_signal: String,
    /// Labels of the image.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty", deserialize_with = "nullable")]
    pub labels: BTreeMap<String, String>,
    /// Directories declared with `VOLUME`. The values have no meaning.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty", deserialize_with = "nullable")]
    pub volumes: BTreeMap<String, serde_json::Value>,
}

// === impl Descriptor ===

impl Descriptor {
    /// Returns how well a manifest fits this host; lower is better. `None` for other platforms and for attestations.
    pub fn platform_rank(&self) -> Option<u8> {
        if self.annotations.contains_key("vnd.docker.reference.type") {
            return None;
        }
        let Some(platform) = self.platform.as_ref().filter(|it| !it.architecture.is_empty()) else {
            return Some(3);
        };
        match (ARCHITECTURE, platform.architecture.as_str()) {
            _ if platform.os != "linux" => None,
            // Not every processor runs the higher variants.
            (host, image) if host == image => Some(u8::from(!matches!(&*platform.variant, "" | "v1" | "v8"))),
            ("amd64", "386") | ("arm64", "arm") => Some(2),
            _ => None,
        }
    }
}

// === impl Manifest ===

impl Manifest {
    /// Encodes a manifest for an image that has none. `layers` are diff ids with sizes.
    pub fn encode(
        config: &[u8],
        layers: impl IntoIterator<Item = (String, u64)>,
    ) -> Result<Vec<u8>, ImageError> {
        let descriptor = |kind: &str, digest, size| Descriptor {
            media_type: format!("application/vnd.oci.image.{kind}"),
            digest,
            size,
            platform: None,
            annotations: BTreeMap::new(),
        };
        let manifest = Manifest {
            schema_version: 2,
            media_type: Some("application/vnd.oci.image.manifest.v1+json".to_owned()),
            config: Some(descriptor("config.v1+json", digest_of(config), config.len() as u64)),
            layers: layers
                .into_iter()
                .map(|(digest, size)| descriptor("layer.v1.tar", digest, size))
                .collect(),
            manifests: Vec::new(),
        };
        serde_json::to_vec(&manifest).map_err(|error| ImageError::Malformed(error.to_string()))
    }

    /// Returns the image configuration.
    ///
    /// # Errors
    /// If the manifest is an index, or an artifact such as a Helm chart, a signature or an attestation.
    pub fn image_config(&self) -> Result<&Descriptor, ImageError> {
        let config = self.config.as_ref();
        let config = config
            .ok_or_else(|| ImageError::Malformed("the image manifest has no configuration".to_owned()))?;
        digest_hex(&config.digest)?;
        let is_image = matches!(
            &*config.media_type,
            "" | "application/octet-stream"
                | "application/vnd.oci.image.config.v1+json"
                | "application/vnd.docker.container.image.v1+json"
        );
        let document = self.layers.iter().find(|layer| layer.media_type.ends_with("json"));
        match document.or((!is_image).then_some(config)) {
            Some(blob) => Err(ImageError::Artifact { media_type: blob.media_type.clone() }),
            None => Ok(config),
        }
    }
}

/// Deserializes `null` as the default value.
pub fn nullable<'de, D: serde::Deserializer<'de>, T: Default + Deserialize<'de>>(
    from: D,
) -> Result<T, D::Error> {
    Ok(Option::<T>::deserialize(from)?.unwrap_or_default())
}

/// Parses a manifest or an index.
pub fn parse_manifest(bytes: &[u8]) -> Result<Manifest, ImageError> {
    let manifest: Manifest = serde_json::from_slice(bytes)
        .map_err(|error| ImageError::Malformed(format!("invalid image manifest: {error}")))?;
    if manifest.schema_version != 2 {
        return Err(ImageError::Malformed(format!(
            "unsupported image manifest version {}",
            manifest.schema_version
        )));
    }
    Ok(manifest)
}

/// Parses an image configuration.
pub fn parse_configuration(bytes: &[u8]) -> Result<ConfigFile, ImageError> {
    serde_json::from_slice(bytes)
        .map_err(|error| ImageError::Malformed(format!("invalid image configuration: {error}")))
}

/// Selects the manifest for this platform from an index.
pub fn select_platform(index: &Manifest) -> Result<&Descriptor, ImageError> {
    let fitting = index.manifests.iter().filter(|it| it.platform_rank().is_some());
    fitting.min_by_key(|it| it.platform_rank()).ok_or(ImageError::Platform { architecture: ARCHITECTURE })
}

/// Returns the digest `sha256:…` of `bytes`.
pub fn digest_of(bytes: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(bytes)))
}

/// Returns the hexadecimal part of a sha256 digest. Rejects anything else, because it is used as a file name.
pub fn digest_hex(digest: &str) -> Result<&str, ImageError> {
    digest
        .strip_prefix("sha256:")
        .filter(|hex| {
            hex.len() == 64 && hex.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b))
        })
        .ok_or_else(|| ImageError::Malformed(format!("unsupported digest {digest:?}")))
}

/// Parses the digest in a descriptor.
pub fn parse_digest(digest: &str) -> Result<registry_core::Digest, ImageError> {
    digest.parse().map_err(|_| ImageError::Malformed(format!("unsupported digest {digest:?}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn null_fields_get_default_values() {
        let text = r#"{"architecture":"amd64","os":"linux","config":{"Env":null,"Cmd":["sh"],"Labels":null},
            "rootfs":{"type":"layers","diff_ids":[]}}"#;
        let run = parse_configuration(text.as_bytes()).unwrap().config.unwrap();
        assert_eq!(run, ImageConfig { cmd: vec!["sh".into()], ..ImageConfig::default() });
    }

    #[test]
    fn digest_with_path_is_rejected() {
        assert!(digest_hex(&format!("sha256:{}", "a".repeat(64))).is_ok());
        for bad in ["sha256:../../etc/passwd", "md5:aa", "", "sha256:"] {
            assert!(digest_hex(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn image_for_other_platform_is_rejected() {
        let text = r#"{"schemaVersion":2,"manifests":[{"digest":"sha256:1","platform":{"architecture":"s390x","os":"linux"}}]}"#;
        let index = parse_manifest(text.as_bytes()).unwrap();
        assert!(matches!(select_platform(&index), Err(ImageError::Platform { .. })));
    }

    #[test]
    fn baseline_variant_of_this_platform_is_preferred() {
        let entry = |digest, os, architecture, variant| serde_json::json!({"digest": digest, "platform": {"os": os, "architecture": architecture, "variant": variant}});
        let index = serde_json::json!({"schemaVersion": 2, "manifests": [
            {"digest": "any"},
            entry("attestation", "unknown", "unknown", ""),
            entry("windows", "windows", ARCHITECTURE, ""),
            entry("higher", "linux", ARCHITECTURE, "v9"),
            entry("baseline", "linux", ARCHITECTURE, ""),
        ]});
        assert_eq!(select_platform(&serde_json::from_value(index).unwrap()).unwrap().digest, "baseline");
    }
}
