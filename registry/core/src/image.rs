//! The kind `Image`: one repository, so that its tags, manifests and blobs change atomically.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use oci::{Digest, ImageName, Platform, Reference};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::metadata::Metadata;

/// Type of the condition that is true if every blob has two copies, or one in a cluster of one node.
pub const REPLICATED: &str = "Replicated";

/// Type of the condition that is true if every blob has a copy on a reachable node.
pub const AVAILABLE: &str = "Available";

/// Annotation of a manifest with the [`ManifestEntry::bases`], separated by commas.
pub const BASES: &str = "dev.orlop.image.bases";

/// A repository of images.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Image {
    /// [`API_VERSION`](crate::API_VERSION).
    pub api_version: String,
    /// `Image`.
    pub kind: String,
    /// The name is [`object_name`](oci::name::object_name) of the repository.
    pub metadata: Metadata,
    /// Which repository this is.
    pub spec: ImageSpec,
    /// The content, which only the registry writes.
    pub status: ImageStatus,
}

/// Identity of a repository.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(extend("required" = ["repository"]))]
pub struct ImageSpec {
    /// Name of the repository, without the namespace. Cannot be updated.
    #[schemars(length(min = 1, max = 255))]
    #[schemars(extend("x-kubernetes-validations" = [{"rule": "self == oldSelf", "message": "field is immutable"}]))]
    pub repository: String,
}

/// Content of a repository.
#[serde_with::apply(_ => #[serde(skip_serializing_if = "oci::is_default")])]
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ImageStatus {
    /// The manifest of each tag.
    pub tags: BTreeMap<String, Digest>,
    /// The tags that builds have set, oldest first. A tag that is neither here nor in `pushed_tags` does not expire.
    pub built_tags: Vec<String>,
    /// The tags that clients have pushed, oldest first.
    pub pushed_tags: Vec<String>,
    /// Manifests and indexes. Each is also in `blobs`.
    pub manifests: BTreeMap<Digest, ManifestEntry>,
    /// All content that can be read through this repository.
    pub blobs: BTreeMap<Digest, BlobEntry>,
    /// The newest tags, for a table column: `v3,v2,v1 + 4 more`.
    pub tag_list: String,
    /// Size of all blobs, for a table column: `12.3MB`.
    pub size: String,
    /// [`REPLICATED`] and [`AVAILABLE`], as `metav1.Condition`.
    pub conditions: Vec<Value>,
}

/// What the registry knows of a manifest without reading it.
#[serde_with::skip_serializing_none]
#[serde_with::apply(Vec => #[serde(skip_serializing_if = "Vec::is_empty")])]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ManifestEntry {
    /// Media type of the manifest.
    pub media_type: String,
    /// Size of the manifest itself in bytes.
    pub size: u64,
    /// The configuration, followed by the layers that the repository has.
    pub blobs: Vec<Digest>,
    /// The manifests of an index.
    pub children: Vec<Digest>,
    /// The manifest that this one refers to.
    pub subject: Option<Digest>,
    /// Type of the artifact, for the referrers API.
    pub artifact_type: Option<String>,
    /// Annotations of a manifest with a subject, for the referrers API.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    /// Platform of a container image, such as `linux/amd64`.
    pub platform: Option<String>,
    /// The images of the namespace that its build has read, as `REPOSITORY:TAG` or `REPOSITORY:DIGEST`.
    pub bases: Vec<String>,
    /// When the manifest was last pushed.
    pub push_time: Timestamp,
}

/// A blob of a repository.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BlobEntry {
    /// Size in bytes.
    pub size: u64,
    /// When a push last relied on the blob. It is not collected for a grace period after that.
    pub link_time: Timestamp,
    /// Whether that push has ended with a tag. Until then, a client may still send a manifest that needs the blob.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub push_complete: bool,
    /// The nodes that have a copy.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub holders: BTreeSet<String>,
}

// === impl Image ===

impl Image {
    /// Returns an empty repository.
    pub fn new(name: &ImageName) -> Self {
        Self {
            api_version: crate::API_VERSION.to_owned(),
            kind: "Image".to_owned(),
            metadata: Metadata {
                name: name.object_name(),
                namespace: name.namespace.clone(),
                ..Metadata::default()
            },
            spec: ImageSpec {
                repository: name.repository.clone(),
            },
            status: ImageStatus::default(),
        }
    }

    /// Returns the name of the repository, unless `spec.repository` does not belong to the name of the object.
    pub fn name(&self) -> Option<ImageName> {
        let name = ImageName::new(&self.metadata.namespace, &self.spec.repository).ok()?;
        (name.object_name() == self.metadata.name).then_some(name)
    }
}

// === impl ImageStatus ===

impl ImageStatus {
    /// Returns the manifest that a tag or a digest selects.
    pub fn resolve(&self, reference: &Reference) -> Option<(&Digest, &ManifestEntry)> {
        match reference {
            Reference::Tag(tag) => self.manifests.get_key_value(self.tags.get(tag)?),
            Reference::Digest(digest) => self.manifests.get_key_value(digest),
        }
    }

    /// Returns a manifest, its children and all their blobs.
    pub fn content(&self, manifest: &Digest) -> BTreeSet<&Digest> {
        self.content_of_all([manifest])
    }

    /// Returns the [`content`](Self::content) of several manifests.
    pub fn content_of_all<'a>(
        &self,
        roots: impl IntoIterator<Item = &'a Digest>,
    ) -> BTreeSet<&Digest> {
        let mut manifests = BTreeSet::new();
        let mut blobs = BTreeSet::new();
        let mut pending: Vec<&Digest> = roots.into_iter().collect();
        while let Some(digest) = pending.pop() {
            if let Some((digest, entry)) = self.manifests.get_key_value(digest)
                && manifests.insert(digest)
            {
                blobs.extend(&entry.blobs);
                pending.extend(&entry.children);
            }
        }
        blobs.append(&mut manifests);
        blobs
    }

    /// Returns the architectures of the nodes that can run an image. `None` if it names no platform of Linux.
    pub fn architectures(&self, reference: &Reference) -> Option<BTreeSet<String>> {
        let (root, _) = self.resolve(reference)?;
        let manifests = self
            .content(root)
            .into_iter()
            .filter_map(|digest| self.manifests.get(digest));
        let platforms =
            manifests.filter_map(|manifest| manifest.platform.as_ref()?.parse::<Platform>().ok());
        let mut names: BTreeSet<String> = platforms
            .filter(|platform| platform.os == "linux")
            .map(|platform| platform.architecture)
            .collect();
        for (image, node) in [("386", "amd64"), ("arm", "arm64")] {
            if names.contains(image) {
                names.insert(node.to_owned());
            }
        }
        (!names.is_empty()).then_some(names)
    }

    /// Returns the size in bytes of the [`content`](Self::content) of a manifest, as it is stored.
    pub fn content_size(&self, manifest: &Digest) -> u64 {
        let blobs = self
            .content(manifest)
            .into_iter()
            .filter_map(|digest| self.blobs.get(digest));
        blobs.fold(0, |sum, blob| sum.saturating_add(blob.size))
    }
}
