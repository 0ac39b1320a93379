//! Manifests, indexes and descriptors: <https://github.com/opencontainers/image-spec/blob/v1.1.1/manifest.md>.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize, Serializer};

use crate::digest::Digest;
use crate::json::nullable;
use crate::media_type;
use crate::platform::{ARCHITECTURE, Platform};

/// Maximum size of a manifest or an index in bytes, which the distribution specification recommends.
pub const MAX_SIZE: usize = 4 << 20;

/// Maximum number of nested indexes.
pub const MAX_INDEX_DEPTH: usize = 8;

/// A reference to a blob or a manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor {
    /// Type of the content.
    #[serde(default)]
    pub media_type: String,
    /// Digest of the content.
    pub digest: Digest,
    /// Size of the content in bytes. 0 if the descriptor lacks it, which container runtimes tolerate.
    #[serde(default)]
    pub size: u64,
    /// Type of the artifact, if the content is the manifest of one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub artifact_type: Option<String>,
    /// Platform of the image, in an index.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        serialize_with = "without_empty_variant"
    )]
    pub platform: Option<Platform>,
    /// Arbitrary metadata.
    #[serde(
        default,
        deserialize_with = "nullable",
        skip_serializing_if = "BTreeMap::is_empty"
    )]
    pub annotations: BTreeMap<String, String>,
}

/// An image manifest, which has `config` and `layers`, or an index, which has `manifests`.
#[serde_with::skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    schema_version: u32,
    /// One of [`media_type::MANIFESTS`].
    #[serde(default, deserialize_with = "nullable")]
    pub media_type: String,
    /// Type of the artifact, if this is not a container image.
    pub artifact_type: Option<String>,
    /// The configuration of an image. `None` in an index.
    pub config: Option<Descriptor>,
    /// The layers of an image, lowest first.
    #[serde(
        default,
        deserialize_with = "nullable",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub layers: Vec<Descriptor>,
    /// The children of an index.
    #[serde(
        default,
        deserialize_with = "nullable",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub manifests: Vec<Descriptor>,
    /// The manifest that this one is about, such as the image of a signature.
    pub subject: Option<Descriptor>,
    /// Arbitrary metadata.
    #[serde(
        default,
        deserialize_with = "nullable",
        skip_serializing_if = "BTreeMap::is_empty"
    )]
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

/// Serializes the platform of a descriptor, which has no `variant` for the baseline.
fn without_empty_variant<S: Serializer>(
    platform: &Option<Platform>,
    to: S,
) -> Result<S::Ok, S::Error> {
    let fields = platform.iter().flat_map(|platform| {
        [
            ("architecture", &platform.architecture),
            ("os", &platform.os),
            ("variant", &platform.variant),
        ]
    });
    to.collect_map(fields.filter(|(name, value)| *name != "variant" || !value.is_empty()))
}

// === impl Descriptor ===

impl Descriptor {
    /// Returns a descriptor without optional fields.
    pub fn new(media_type: impl Into<String>, digest: Digest, size: u64) -> Self {
        let media_type = media_type.into();
        Self {
            media_type,
            digest,
            size,
            artifact_type: None,
            platform: None,
            annotations: BTreeMap::new(),
        }
    }

    /// Returns the descriptor of these bytes.
    pub fn of(media_type: impl Into<String>, bytes: &[u8]) -> Self {
        Self::new(media_type, Digest::of(bytes), bytes.len() as u64)
    }

    /// Returns how well a manifest fits this host; lower is better. `None` for other platforms and for attestations.
    pub fn platform_rank(&self) -> Option<u8> {
        if self.annotations.contains_key("vnd.docker.reference.type") {
            return None;
        }
        let Some(platform) = self
            .platform
            .as_ref()
            .filter(|platform| !platform.architecture.is_empty())
        else {
            return Some(3);
        };

        match (ARCHITECTURE, platform.architecture.as_str()) {
            _ if platform.os != "linux" => None,
            // Not every processor runs the higher variants.
            (host, image) if host == image => {
                Some(u8::from(!matches!(&*platform.variant, "" | "v1" | "v8")))
            }
            ("amd64", "386") | ("arm64", "arm") => Some(2),
            _ => None,
        }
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
        let declared = content_type
            .and_then(|header| header.split(';').next())
            .map(str::trim);
        let declared = declared.filter(|declared| media_type::MANIFESTS.contains(declared));
        if manifest.media_type.is_empty() {
            let guessed = if manifest.config.is_some() {
                media_type::OCI_MANIFEST
            } else {
                media_type::OCI_INDEX
            };
            manifest.media_type = declared.unwrap_or(guessed).to_owned();
        }
        if !media_type::MANIFESTS.contains(&manifest.media_type.as_str()) {
            return Err(invalid(&format!(
                "the media type {:?} is not supported",
                manifest.media_type
            )));
        }
        if declared.is_some_and(|declared| declared != manifest.media_type) {
            return Err(invalid("its mediaType differs from the Content-Type"));
        }
        // Clients would disagree on what a document with the fields of both means (CVE-2021-41190).
        if manifest.is_index() && (manifest.config.is_some() || !manifest.layers.is_empty()) {
            return Err(invalid("an index must not have config or layers"));
        }
        if !manifest.is_index() && (manifest.config.is_none() || !manifest.manifests.is_empty()) {
            return Err(invalid(
                "an image manifest must have config, and no manifests",
            ));
        }
        Ok(manifest)
    }

    /// Returns the JSON. It has `layers` or `manifests` even if the list is empty, as the specification requires.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut value = serde_json::json!(self);
        if let Some(fields) = value.as_object_mut() {
            let list = if self.is_index() {
                "manifests"
            } else {
                "layers"
            };
            fields.entry(list).or_insert_with(|| serde_json::json!([]));
        }
        value.to_string().into_bytes()
    }

    /// Returns whether this is a list of manifests.
    pub fn is_index(&self) -> bool {
        media_type::is_index(&self.media_type)
    }

    /// Returns the manifest of an index that fits this host best.
    pub fn select_platform(&self) -> Option<&Descriptor> {
        let fitting = self
            .manifests
            .iter()
            .filter(|entry| entry.platform_rank().is_some());
        fitting.min_by_key(|entry| entry.platform_rank())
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
            Manifest::parse(value.to_string().as_bytes(), header)
                .map(|manifest| manifest.media_type)
                .ok()
        };
        let image = json!({"schemaVersion": 2, "config": config, "layers": null});
        assert_eq!(
            parse(image.clone(), None).unwrap(),
            media_type::OCI_MANIFEST
        );
        assert_eq!(
            parse(image.clone(), Some(media_type::DOCKER_MANIFEST)).unwrap(),
            media_type::DOCKER_MANIFEST
        );
        assert_eq!(parse(image, Some(media_type::OCI_INDEX)), None);
        assert_eq!(
            parse(
                json!(Manifest::index(vec![])),
                Some(media_type::DOCKER_INDEX)
            ),
            None
        );
        assert_eq!(parse(json!({"schemaVersion": 1}), None), None);
        assert_eq!(
            parse(
                json!({"schemaVersion": 2, "config": config, "manifests": [config]}),
                None
            ),
            None
        );
    }

    fn entry(name: &str, os: &str, architecture: &str, variant: &str) -> Descriptor {
        let platform = Platform {
            os: os.into(),
            architecture: architecture.into(),
            variant: variant.into(),
        };
        Descriptor {
            platform: Some(platform),
            ..Descriptor::of(name, b"")
        }
    }

    #[test]
    fn image_for_other_platform_is_rejected() {
        assert_eq!(
            Manifest::index(vec![entry("other", "linux", "s390x", "")]).select_platform(),
            None
        );
    }

    #[test]
    fn baseline_variant_of_this_platform_is_preferred() {
        let index = Manifest::index(vec![
            Descriptor::of("any", b""),
            entry("attestation", "unknown", "unknown", ""),
            entry("windows", "windows", ARCHITECTURE, ""),
            entry("higher", "linux", ARCHITECTURE, "v9"),
            entry("baseline", "linux", ARCHITECTURE, ""),
        ]);
        assert_eq!(index.select_platform().unwrap().media_type, "baseline");
    }

    #[test]
    fn only_descriptors_omit_an_empty_variant() {
        let baseline = entry("", "linux", "amd64", "");
        assert_eq!(
            json!(baseline)["platform"],
            json!({"architecture": "amd64", "os": "linux"})
        );
        assert_eq!(
            json!(entry("", "linux", "arm", "v7"))["platform"]["variant"],
            "v7"
        );

        let in_cache_keys = serde_json::to_string(&baseline.platform).unwrap();
        assert_eq!(
            in_cache_keys,
            r#"{"os":"linux","architecture":"amd64","variant":""}"#
        );
    }

    #[test]
    fn an_image_without_layers_has_an_empty_list() {
        let manifest = Manifest::image(Descriptor::of(media_type::OCI_CONFIG, b"{}"), vec![]);
        let bytes = manifest.to_bytes();
        assert!(String::from_utf8_lossy(&bytes).contains(r#""layers":[]"#));
        assert_eq!(Manifest::parse(&bytes, None).unwrap(), manifest);
    }
}
