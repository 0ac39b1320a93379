//! Manifests, indexes and descriptors: <https://github.com/opencontainers/image-spec/blob/v1.1.1/manifest.md>.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Deserializer, Serialize};

use crate::digest::Digest;
use crate::media_type;

/// Maximum size of a manifest or an index in bytes, which the distribution specification recommends.
pub const MAX_SIZE: usize = 4 << 20;

/// A reference to a blob or a manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor {
    /// Type of the content.
    #[serde(default)]
    pub media_type: String,
    /// Digest of the content.
    pub digest: Digest,
    /// Size of the content in bytes.
    pub size: u64,
    /// Type of the artifact, if the content is the manifest of one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub artifact_type: Option<String>,
    /// Platform of the image, in an index.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub platform: Option<Platform>,
    /// Arbitrary metadata.
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
}

/// The platform on which an image runs. An image configuration has the same fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Platform {
    /// Go's name of the CPU architecture, such as `amd64`.
    pub architecture: String,
    /// Go's name of the operating system.
    pub os: String,
    /// Variant of the architecture, such as `v7`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub variant: Option<String>,
}

/// An image manifest, which has `config` and `layers`, or an index, which has `manifests`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    schema_version: u32,
    /// One of [`media_type::MANIFESTS`].
    #[serde(default)]
    pub media_type: String,
    /// Type of the artifact, if this is not a container image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub artifact_type: Option<String>,
    /// The configuration of an image. `None` in an index.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config: Option<Descriptor>,
    /// The layers of an image, lowest first.
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub layers: Vec<Descriptor>,
    /// The children of an index.
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub manifests: Vec<Descriptor>,
    /// The manifest that this one is about, such as the image of a signature.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<Descriptor>,
    /// Arbitrary metadata.
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
}

/// Why bytes are not a [`Manifest`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    /// It has more than [`MAX_SIZE`] bytes.
    #[error("the manifest is larger than 4 MiB")]
    TooLarge,
    /// It does not follow the specification.
    #[error("invalid manifest: {0}")]
    Invalid(String),
}

/// Go writes empty lists and maps as `null`.
fn nullable<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(from: D) -> Result<T, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

// === impl Descriptor ===

impl Descriptor {
    /// Returns a descriptor without optional fields.
    pub fn new(media_type: impl Into<String>, digest: Digest, size: u64) -> Self {
        let media_type = media_type.into();
        Self { media_type, digest, size, artifact_type: None, platform: None, annotations: BTreeMap::new() }
    }

    /// Returns the descriptor of these bytes.
    pub fn of(media_type: impl Into<String>, bytes: &[u8]) -> Self {
        Self::new(media_type, Digest::of(bytes), bytes.len() as u64)
    }
}

// === impl Platform ===

impl fmt::Display for Platform {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.os, self.architecture)?;
        self.variant
            .iter()
            .filter(|variant| !variant.is_empty())
            .try_for_each(|variant| write!(f, "/{variant}"))
    }
}

// === impl Manifest ===

impl Manifest {
    /// Returns an OCI image manifest.
    pub fn image(config: Descriptor, layers: Vec<Descriptor>) -> Self {
        Self {
            media_type: media_type::OCI_MANIFEST.into(),
            config: Some(config),
            layers,
            ..Self::index(vec![])
        }
    }

    /// Returns an OCI index.
    pub fn index(manifests: Vec<Descriptor>) -> Self {
        Self {
            schema_version: 2,
            media_type: media_type::OCI_INDEX.into(),
            artifact_type: None,
            config: None,
            layers: Vec::new(),
            manifests,
            subject: None,
            annotations: BTreeMap::new(),
        }
    }

    /// Parses and validates a manifest or an index. `content_type` is the header that came with it, if any.
    pub fn parse(bytes: &[u8], content_type: Option<&str>) -> Result<Self, ManifestError> {
        if bytes.len() > MAX_SIZE {
            return Err(ManifestError::TooLarge);
        }
        let invalid = |reason: &str| ManifestError::Invalid(reason.chars().take(300).collect());
        let mut manifest: Self =
            serde_json::from_slice(bytes).map_err(|error| invalid(&error.to_string()))?;
        if manifest.schema_version != 2 {
            return Err(invalid("only schemaVersion 2 is supported"));
        }
        let declared = content_type.and_then(|header| header.split(';').next()).map(str::trim);
        let declared = declared.filter(|declared| media_type::MANIFESTS.contains(declared));
        if manifest.media_type.is_empty() {
            let guessed =
                if manifest.config.is_some() { media_type::OCI_MANIFEST } else { media_type::OCI_INDEX };
            manifest.media_type = declared.unwrap_or(guessed).to_owned();
        }
        if !media_type::MANIFESTS.contains(&manifest.media_type.as_str()) {
            return Err(invalid(&format!("the media type {:?} is not supported", manifest.media_type)));
        }
        if declared.is_some_and(|declared| declared != manifest.media_type) {
            return Err(invalid("its mediaType differs from the Content-Type"));
        }
        // Clients would disagree on what a document with the fields of both means (CVE-2021-41190).
        if manifest.is_index() && (manifest.config.is_some() || !manifest.layers.is_empty()) {
            return Err(invalid("an index must not have config or layers"));
        }
        if !manifest.is_index() && (manifest.config.is_none() || !manifest.manifests.is_empty()) {
            return Err(invalid("an image manifest must have config, and no manifests"));
        }
        Ok(manifest)
    }

    /// Returns the JSON. It has `layers` or `manifests` even if the list is empty, as the specification requires.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut value = serde_json::json!(self);
        if let Some(fields) = value.as_object_mut() {
            let list = if self.is_index() { "manifests" } else { "layers" };
            fields.entry(list).or_insert_with(|| serde_json::json!([]));
        }
        value.to_string().into_bytes()
    }

    /// Returns whether this is a list of manifests.
    pub fn is_index(&self) -> bool {
        media_type::is_index(&self.media_type)
    }

    /// Returns the configuration and the layers.
    pub fn blobs(&self) -> impl Iterator<Item = &Descriptor> {
        self.config.iter().chain(&self.layers)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn media_type_comes_from_the_document_the_header_or_the_fields() {
        let config = Descriptor::of(media_type::OCI_CONFIG, b"{}");
        let parse = |value: serde_json::Value, header| {
            Manifest::parse(value.to_string().as_bytes(), header).map(|manifest| manifest.media_type).ok()
        };
        let image = json!({"schemaVersion": 2, "config": config, "layers": null});
        assert_eq!(parse(image.clone(), None).unwrap(), media_type::OCI_MANIFEST);
        assert_eq!(
            parse(image.clone(), Some(media_type::DOCKER_MANIFEST)).unwrap(),
            media_type::DOCKER_MANIFEST
        );
        assert_eq!(parse(image, Some(media_type::OCI_INDEX)), None);
        assert_eq!(parse(json!(Manifest::index(vec![])), Some(media_type::DOCKER_INDEX)), None);
        assert_eq!(parse(json!({"schemaVersion": 1}), None), None);
        assert_eq!(parse(json!({"schemaVersion": 2, "config": config, "manifests": [config]}), None), None);
    }

    #[test]
    fn an_image_without_layers_has_an_empty_list() {
        let manifest = Manifest::image(Descriptor::of(media_type::OCI_CONFIG, b"{}"), vec![]);
        let bytes = manifest.to_bytes();
        assert!(String::from_utf8_lossy(&bytes).contains(r#""layers":[]"#));
        assert_eq!(Manifest::parse(&bytes, None).unwrap(), manifest);
    }
}
