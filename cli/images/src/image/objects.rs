//! Reads Image objects and the images that they list, and tells whether their content is safe.

use anyhow::{Context as _, Result};
use client::{Client, unless_missing};
use image_repository::{Document, Repository};
use kubectl::client_config::CliSession;
use oci::{Digest, ImageName};
use registry_core::{API_VERSION, Image, health};

use crate::names;

/// An image of the cluster that the user has named.
pub struct NamedImage {
    /// Full name.
    pub name: ImageName,
    /// Its repository.
    pub repository: Repository,
    /// The manifest or index that the name selects.
    pub root: Document,
}

/// State of the content of an image.
pub struct Health {
    /// Number of copies of the blob that has the fewest. `None` if the recorded copies may be out of reach.
    pub copies: Option<usize>,
    /// `Ready`, `Degraded`, `Unavailable`, `Lost` or `Unknown`.
    pub status: &'static str,
    /// Why the status is not `Ready`.
    pub message: Option<String>,
}

/// Returns the Image of a repository, if it exists.
pub async fn get(client: &Client, name: &ImageName) -> Result<Option<Image>> {
    let path = format!(
        "/apis/{API_VERSION}/namespaces/{}/images/{}",
        name.namespace,
        name.object_name()
    );
    unless_missing(client.get_path(&path).await).with_context(|| format!("cannot read {name}"))
}

/// Returns the Image of a name, and the digest that the name selects.
pub async fn resolve(client: &Client, name: &ImageName) -> Result<(Image, Digest)> {
    let image = get(client, name).await?.unwrap_or_default();
    let digest = image
        .status
        .resolve(&name.reference())
        .map(|(digest, _)| digest.clone());
    let advice = "`orlop image ls` lists the images";
    Ok((
        image,
        digest.with_context(|| format!("{name} does not exist; {advice}"))?,
    ))
}

/// Returns the tags of a manifest.
pub fn tags<'a>(image: &'a Image, digest: &Digest) -> Vec<&'a String> {
    image
        .status
        .tags
        .iter()
        .filter(|(_, tagged)| *tagged == digest)
        .map(|(tag, _)| tag)
        .collect()
}

// === impl NamedImage ===

impl NamedImage {
    /// Reads the manifest or index of a name on the command line.
    pub async fn read(session: &CliSession, text: &str) -> Result<Self> {
        let name = names::existing(text, &session.namespace)?;
        let repository = Repository::in_cluster(&session.client, &name);
        let root = repository
            .manifest(&name.reference())
            .await
            .with_context(|| format!("cannot read {name}"))?;
        Ok(Self {
            name,
            repository,
            root,
        })
    }
}

// === impl Health ===

impl Health {
    /// Returns the state of a manifest and of all that it refers to. Conditions apply to the whole
    /// repository.
    pub fn of(image: &Image, manifest: &Digest) -> Self {
        let status = &image.status;
        let content = status.content(manifest);
        let children = content
            .iter()
            .filter_map(|digest| status.manifests.get(*digest))
            .flat_map(|manifest| &manifest.children);
        let holders = |digest: &Digest| {
            status
                .blobs
                .get(digest)
                .map_or(0, |blob| blob.holders.len())
        };
        let copies = content
            .iter()
            .copied()
            .chain(children)
            .map(holders)
            .min()
            .unwrap_or(0);
        if copies == 0 {
            let message = "no node has some of its blobs; build or push it again".to_owned();
            return Self {
                copies: Some(0),
                status: "Lost",
                message: Some(message),
            };
        }
        let health = health::Health::of(status);
        let copies = (!matches!(health, health::Health::Unavailable(_))).then_some(copies);
        let (status, message) = match health {
            health::Health::Replicated(_) => ("Ready", None),
            health::Health::SingleCopy(message) => ("Degraded", Some(message)),
            health::Health::Unavailable(message) => ("Unavailable", Some(message)),
            health::Health::Empty | health::Health::Unknown => ("Unknown", None),
        };
        Self {
            copies,
            status,
            message: message.map(|message| format!("in its repository: {message}")),
        }
    }
}
