//! Image names on the command line, and the names that images from other registries get in the cluster.

use anyhow::{Context as _, Result, bail, ensure};
use oci::name::is_in_cluster;
use oci::qualified_name::{DOCKER_HUB, OFFICIAL_PREFIX};
use oci::{ImageName, NameError, QualifiedName};

/// Parses the name of an image in the cluster. A name without a digest always gets a tag.
pub fn existing(text: &str, namespace: &str) -> Result<ImageName> {
    let mut name = match ImageName::parse_short(text, namespace) {
        Err(error @ NameError::OtherRegistry(_)) => {
            bail!(
                "{error}, or NAME; `orlop image pull` and `push` copy images from and to other registries"
            )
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
        return Ok(ImageName {
            tag: name.tag,
            ..ImageName::new(namespace, &name.repository)?
        });
    }
    let name = remote(text)?;
    let official = if name.registry == DOCKER_HUB {
        name.repository.strip_prefix(OFFICIAL_PREFIX)
    } else {
        None
    };
    Ok(ImageName {
        tag: name.tag.clone(),
        ..ImageName::new(namespace, official.unwrap_or(&name.repository))?
    })
}

/// Parses the name of an image in another registry as Docker does: the default registry is Docker Hub.
pub fn remote(text: &str) -> Result<QualifiedName> {
    ensure!(
        !is_in_cluster(text),
        "{text} is an image of the cluster; `orlop image tag` gives it another name"
    );
    text.parse()
        .with_context(|| format!("invalid image name {text:?}"))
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
            assert_eq!(
                adopted(text, "shop").unwrap().to_string(),
                format!("cluster.local/shop/{expected}")
            );
        }
    }

    #[test]
    fn names_of_the_wrong_registry_are_refused() {
        assert!(
            existing("ghcr.io/a/b", "shop")
                .unwrap_err()
                .to_string()
                .contains("orlop image pull")
        );
        assert!(remote("cluster.local/a/b").is_err());
        assert!(target(&format!("a@{}", oci::Digest::of(b"")), "shop").is_err());
    }
}
