//! Names of images in any registry: `[HOST[:PORT]/]REPOSITORY[:TAG][@DIGEST]`.
//!
//! The grammar is the same as in
//! [distribution](https://pkg.go.dev/github.com/distribution/reference). The parser is written by
//! hand, because a regular expression for it takes seven megabytes of memory in each agent.

use std::fmt;
use std::str::FromStr;

use crate::digest::Digest;
use crate::name::{self, DEFAULT_TAG, ImageName, NameError, Reference};

/// The default registry.
pub const DOCKER_HUB: &str = "docker.io";
/// The host that serves the images of [`DOCKER_HUB`].
pub const DOCKER_HUB_HOST: &str = "registry-1.docker.io";
/// Another name of [`DOCKER_HUB`].
pub const DOCKER_HUB_INDEX: &str = "index.docker.io";
/// Start of the repositories of Docker Hub's official images, such as `nginx`.
pub const OFFICIAL_PREFIX: &str = "library/";

/// The name of an image in any registry, with the defaults filled in: `docker.io/library/nginx:latest` for `nginx`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QualifiedName {
    /// `HOST[:PORT]`.
    pub registry: String,
    /// The repository in the registry, such as `library/nginx`.
    pub repository: String,
    /// The tag. Only a name with a digest can lack it.
    pub tag: Option<String>,
    /// The digest of the manifest, if the name has one.
    pub digest: Option<Digest>,
}

/// Returns registry and repository of a name with their defaults, without validating them.
pub fn registry_and_repository(text: &str) -> (&str, String) {
    let (path, _, _) = name::split(text);

    // A repository has no upper-case letters, so a first component with one is a host.
    let is_host =
        |part: &str| name::is_host(part) || part.bytes().any(|byte| byte.is_ascii_uppercase());
    let (registry, repository) = match path.split_once('/').filter(|(first, _)| is_host(first)) {
        Some((DOCKER_HUB_INDEX, repository)) => (DOCKER_HUB, repository),
        Some((host, repository)) => (host, repository),
        None => (DOCKER_HUB, path),
    };

    if registry == DOCKER_HUB && !repository.contains('/') {
        (registry, format!("{OFFICIAL_PREFIX}{repository}"))
    } else {
        (registry, repository.to_owned())
    }
}

/// Returns a name as people write it: without `docker.io/` and `library/`.
pub fn familiar(text: &str) -> &str {
    let text = text
        .strip_prefix(DOCKER_HUB)
        .and_then(|rest| rest.strip_prefix('/'))
        .unwrap_or(text);
    text.strip_prefix(OFFICIAL_PREFIX).unwrap_or(text)
}

/// Returns whether this is a valid `HOST[:PORT]`. IPv6 addresses are in brackets.
fn is_registry(registry: &str) -> bool {
    let is_port = |port: &str| !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit());
    let host = registry
        .rsplit_once(':')
        .filter(|(_, port)| is_port(port))
        .map_or(registry, |(host, _)| host);

    match host
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
    {
        Some(inner) => {
            !inner.is_empty()
                && inner
                    .bytes()
                    .all(|byte| byte.is_ascii_hexdigit() || byte == b':')
        }
        None => host.split('.').all(|label| {
            !label.is_empty()
                && !label.starts_with('-')
                && !label.ends_with('-')
                && label
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        }),
    }
}

// === impl QualifiedName ===

impl QualifiedName {
    /// Returns what a pull asks for: the digest, otherwise the tag.
    pub fn reference(&self) -> Reference {
        Reference::select(self.tag.as_deref(), self.digest.as_ref())
    }

    /// Returns `REGISTRY/REPOSITORY@DIGEST`.
    pub fn with_digest(&self, digest: &Digest) -> String {
        format!("{}/{}@{digest}", self.registry, self.repository)
    }

    /// Returns the name with only its [`reference`](Self::reference): a tag beside a digest has no effect.
    pub fn canonical(&self) -> String {
        self.digest
            .as_ref()
            .map_or_else(|| self.to_string(), |digest| self.with_digest(digest))
    }

    /// Returns the namespace of an image in the cluster's registry.
    pub fn cluster_namespace(&self) -> Option<&str> {
        if self.registry != name::HOST {
            return None;
        }
        self.repository.split('/').next()
    }
}

impl FromStr for QualifiedName {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        // The cluster's registry has only one valid spelling, so that no other leads to a DNS lookup.
        if name::is_in_cluster(text) {
            text.parse::<ImageName>()?;
        }

        let (_, tag, digest) = name::parse_parts(text)?;
        let (registry, repository) = registry_and_repository(text);
        if !is_registry(registry) {
            return Err(NameError::Registry(name::shortened(registry)));
        }
        if !name::is_repository(&repository) {
            return Err(NameError::Repository(name::shortened(familiar(
                &repository,
            ))));
        }

        let tag = tag.or_else(|| digest.is_none().then(|| DEFAULT_TAG.to_owned()));
        Ok(Self {
            registry: registry.to_owned(),
            repository,
            tag,
            digest,
        })
    }
}

impl fmt::Display for QualifiedName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.registry, self.repository)?;
        self.tag.iter().try_for_each(|tag| write!(f, ":{tag}"))?;
        self.digest
            .iter()
            .try_for_each(|digest| write!(f, "@{digest}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Option<String> {
        text.parse::<QualifiedName>()
            .ok()
            .map(|name| name.to_string())
    }

    #[test]
    fn defaults_are_docker_hub_and_latest() {
        assert_eq!(parse("nginx").unwrap(), "docker.io/library/nginx:latest");
        assert_eq!(
            parse("bitnami/redis:7").unwrap(),
            "docker.io/bitnami/redis:7"
        );
        assert_eq!(parse("orlop.dev/demo:v1").unwrap(), "orlop.dev/demo:v1");
        assert_eq!(
            parse("localhost:5000/a/b").unwrap(),
            "localhost:5000/a/b:latest"
        );
        assert_eq!(
            parse("index.docker.io/nginx").unwrap(),
            "docker.io/library/nginx:latest"
        );
        assert_eq!(parse("[::1]:5000/a:b").unwrap(), "[::1]:5000/a:b");
        assert_eq!(parse("[::1]/a").unwrap(), "[::1]/a:latest");
        assert_eq!(parse("Host/a").unwrap(), "Host/a:latest");
    }

    #[test]
    fn parser_agrees_with_oci_spec() {
        let parts = [
            "a", "a.b", "a..b", "a_b", "a__b", "a___b", "a---b", "-a", "a-", "A", "a.com", "a:5",
            "b:", "",
        ];
        let ends = [
            "",
            ":",
            ":t",
            ":T_.-9",
            ":.t",
            ":a:b",
            "@x",
            "@sha256:12",
            "@md5:12",
        ];
        let long = format!(":{}", "t".repeat(129));
        let pinned = format!("@sha256:{}", "f".repeat(64));
        let tagged = format!(":t{pinned}");

        for end in ends.into_iter().chain([&*long, &*pinned, &*tagged]) {
            for first in parts {
                for second in parts {
                    let text = format!("{first}/{second}{end}");
                    for text in [&text, &format!("{first}{end}"), &format!("x.io/{text}")] {
                        // Unlike distribution, `oci_spec` does not recognize an upper-case host as a registry.
                        if text.starts_with("A/") {
                            continue;
                        }
                        let known = text.parse::<oci_spec::distribution::Reference>();
                        assert_eq!(parse(text), known.ok().map(|name| name.whole()), "{text}");
                    }
                }
            }
        }
    }

    #[test]
    fn invalid_names_are_rejected() {
        let cluster = [
            "cluster.local/a",
            "Cluster.Local/a/b",
            "cluster.local:443/a/b",
            "cluster.local./a/b",
        ];
        let sha512 = format!("a@sha512:{}", "f".repeat(128));
        for bad in ["", "UPPER/Case", "a b", "name:", "x@sha256:12", &sha512]
            .into_iter()
            .chain(cluster)
        {
            assert_eq!(parse(bad), None, "{bad:?}");
        }
    }
}
