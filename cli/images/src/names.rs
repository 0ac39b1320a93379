//! Image names on the command line, and the names that images from other registries get in the cluster.

use anyhow::{Context as _, Result, bail, ensure};
use registry_core::name::is_in_cluster;
use registry_core::{ImageName, NameError, Reference};

/// Name of an image in another registry.
#[derive(Debug)]
pub struct RemoteName {
    /// `HOST[:PORT]`.
    pub registry: String,
    /// Repository in the registry, such as `library/nginx`.
    pub repository: String,
    /// The tag, if the name has one. It is `latest` if the name has no digest either.
    pub tag: Option<String>,
    /// The digest if the name has one, else the tag.
    pub reference: Reference,
}

/// Parses the name of an image in the cluster. A name without a digest always gets a tag.
pub fn existing(text: &str, namespace: &str) -> Result<ImageName> {
    let mut name = match ImageName::parse_short(text, namespace) {
        Err(error @ NameError::OtherRegistry(_)) => {
            bail!("{error}, or NAME; `orlop image pull` and `push` copy images from and to other registries")
        }
        parsed => parsed?,
    };
    if name.digest.is_none() {
        name.tag = Some(name.tag_or_default().to_owned());
    }
    Ok(name)
}

/// Parses the name that an image gets in the cluster.
pub fn target(text: &str, namespace: &str) -> Result<ImageName> {
    let name = existing(text, namespace)?;
    ensure!(
        name.digest.is_none(),
        "cannot name an image {text}: its digest follows from its content; use NAME:TAG"
    );
    Ok(name)
}

/// Returns the name in a namespace for an image with any name: without the registry, and Docker Hub's `library/`.
pub fn adopted(text: &str, namespace: &str) -> Result<ImageName> {
    if is_in_cluster(text) {
        let name = existing(text, namespace)?;
        return Ok(ImageName { tag: name.tag, ..ImageName::new(namespace, &name.repository)? });
    }
    let name = RemoteName::parse(text)?;
    let official = name.repository.strip_prefix("library/").filter(|_| name.registry == "docker.io");
    Ok(ImageName {
        tag: name.tag.clone(),
        ..ImageName::new(namespace, official.unwrap_or(&name.repository))?
    })
}

// === impl RemoteName ===

impl RemoteName {
    /// Parses a name as Docker does: the default registry is Docker Hub.
    pub fn parse(text: &str) -> Result<Self> {
        ensure!(
            !is_in_cluster(text),
            "{text} is an image of the cluster; `orlop image tag` gives it another name"
        );
        let name: oci_spec::distribution::Reference =
            text.parse().with_context(|| format!("invalid image name {text:?}"))?;
        Ok(Self {
            registry: name.registry().to_owned(),
            repository: name.repository().to_owned(),
            tag: name.tag().map(str::to_owned),
            reference: name.digest().or(name.tag()).unwrap_or(registry_core::name::DEFAULT_TAG).parse()?,
        })
    }
}

impl std::fmt::Display for RemoteName {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let separator = if matches!(self.reference, Reference::Tag(_)) { ':' } else { '@' };
        write!(formatter, "{}/{}{separator}{}", self.registry, self.repository, self.reference)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adopted_names_lose_their_registry() {
        for (text, expected) in [
            ("nginx", "nginx:latest"),
            ("docker.io/bitnami/redis:7", "bitnami/redis:7"),
            ("localhost:5000/library/a:1", "library/a:1"),
            ("cluster.local/other/a/b:1", "a/b:1"),
        ] {
            assert_eq!(adopted(text, "shop").unwrap().to_string(), format!("cluster.local/shop/{expected}"));
        }
    }

    #[test]
    fn names_of_the_wrong_registry_are_refused() {
        assert!(existing("ghcr.io/a/b", "shop").unwrap_err().to_string().contains("orlop image pull"));
        assert!(RemoteName::parse("cluster.local/a/b").is_err());
        assert!(target(&format!("a@{}", registry_core::Digest::of(b"")), "shop").is_err());
    }
}
