//! The parts of image names, and the names of images in the cluster: `cluster.local/NAMESPACE/REPOSITORY[:TAG][@DIGEST]`.

use std::fmt;
use std::str::FromStr;

use crate::digest::{Digest, DigestError};

/// The host in the names of the cluster's images. It is never resolved.
pub const HOST: &str = "cluster.local";

/// The tag of a name that has neither a tag nor a digest.
pub const DEFAULT_TAG: &str = "latest";

/// Start of the repositories for images that a node has fetched for a deployment. They do not hide the public image.
pub const FETCHED_PREFIX: &str = "fetched";

/// Maximum length of a whole name without tag and digest, as in Docker.
const MAX_LENGTH: usize = 255;

/// Number of hexadecimal digits at the end of an object name that is not the repository itself.
const HASH_LENGTH: usize = 20;

/// The name of an image in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ImageName {
    /// The namespace that owns the image.
    pub namespace: String,
    /// The repository in the namespace. It may contain slashes.
    pub repository: String,
    /// The tag, if the name has one.
    pub tag: Option<String>,
    /// The digest of the manifest, if the name has one.
    pub digest: Option<Digest>,
}

/// What selects a manifest in a repository.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display)]
pub enum Reference {
    /// A tag.
    Tag(String),
    /// The digest of the manifest.
    Digest(Digest),
}

/// Why a text is not the name of an image.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The name belongs to another registry.
    #[error("{0:?} is not an image of the cluster: expected cluster.local/NAMESPACE/NAME")]
    OtherRegistry(String),
    /// The namespace is invalid, or the repository is missing.
    #[error(
        "invalid image name {0:?}: expected NAMESPACE/NAME after the host, with a valid namespace"
    )]
    Namespace(String),
    /// The host or the port is invalid.
    #[error("invalid registry {0:?}: expected HOST or HOST:PORT")]
    Registry(String),
    /// The repository is invalid.
    #[error(
        "invalid repository name {0:?}: use lower-case letters and digits, separated by '.', '_', '-' or '/', \
         and at most 255 characters in the whole name"
    )]
    Repository(String),
    /// The tag is invalid.
    #[error(
        "invalid tag {0:?}: use at most 128 letters, digits, '_', '.' and '-', not starting with '.' or '-'"
    )]
    Tag(String),
    /// The digest is invalid.
    #[error(transparent)]
    Digest(#[from] DigestError),
}

/// Returns whether an image reference names the cluster's registry, even if the rest of it is invalid. Such a
/// reference must never be sent to another registry.
pub fn is_in_cluster(reference: &str) -> bool {
    let host = reference
        .split_once('/')
        .and_then(|(host, _)| host.split(':').next());
    host.is_some_and(|host| host.trim_end_matches('.').eq_ignore_ascii_case(HOST))
}

/// Returns whether this is a valid name of a namespace. Such a name is safe as a file name and in a URL.
pub fn is_namespace(text: &str) -> bool {
    text.len() <= 63
        && text.starts_with(is_alphanumeric)
        && text.ends_with(is_alphanumeric)
        && text.chars().all(|c| is_alphanumeric(c) || c == '-')
}

/// Returns whether this is a valid tag.
pub fn is_tag(text: &str) -> bool {
    (1..=128).contains(&text.len())
        && !text.starts_with(['.', '-'])
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-'))
}

/// Splits a name into what precedes the tag, the tag and the digest, without validating them.
pub(crate) fn split(text: &str) -> (&str, Option<&str>, Option<&str>) {
    let (rest, digest) = text
        .split_once('@')
        .map_or((text, None), |(rest, digest)| (rest, Some(digest)));

    // A colon after the last slash starts a tag; before it, a port.
    let last = rest.rfind('/').map_or(0, |slash| slash + 1);
    match rest[last..].find(':') {
        Some(colon) => (
            &rest[..last + colon],
            Some(&rest[last + colon + 1..]),
            digest,
        ),
        None => (rest, None, digest),
    }
}

/// Like [`split`], but validates the tag and the digest.
pub(crate) fn parse_parts(text: &str) -> Result<(&str, Option<String>, Option<Digest>), NameError> {
    let (rest, tag, digest) = split(text);
    let digest = digest.map(str::parse).transpose()?;
    match tag {
        Some(tag) if !is_tag(tag) => Err(NameError::Tag(shortened(tag))),
        _ => Ok((rest, tag.map(str::to_owned), digest)),
    }
}

/// Returns the name of the Image object of a repository. No two repositories have the same one.
pub fn object_name(repository: &str) -> String {
    let is_hash =
        |end: &str| end.len() == HASH_LENGTH && end.bytes().all(|b| b.is_ascii_hexdigit());
    let looks_hashed = repository
        .rsplit_once('-')
        .is_some_and(|(_, end)| is_hash(end));
    if repository.split('.').all(is_namespace) && !looks_hashed {
        return repository.to_owned();
    }
    let readable: String = repository
        .chars()
        .take(40)
        .map(|c| if is_alphanumeric(c) { c } else { '-' })
        .collect();
    format!(
        "{readable}-{}",
        &Digest::of(repository.as_bytes()).hex()[..HASH_LENGTH]
    )
}

fn is_alphanumeric(c: char) -> bool {
    c.is_ascii_lowercase() || c.is_ascii_digit()
}

/// Returns whether the first component of a name is a host and not a part of the repository, as in Docker.
pub(crate) fn is_host(component: &str) -> bool {
    component == "localhost" || component.contains(['.', ':'])
}

pub(crate) fn is_repository(text: &str) -> bool {
    text.len() <= MAX_LENGTH && text.split('/').all(is_path_component)
}

fn is_path_component(text: &str) -> bool {
    let is_separator = |run: &str| matches!(run, "." | "_" | "__") || run.chars().all(|c| c == '-');
    text.starts_with(is_alphanumeric)
        && text.ends_with(is_alphanumeric)
        && text.split(is_alphanumeric).all(is_separator)
}

pub(crate) fn shortened(text: &str) -> String {
    text.chars().take(MAX_LENGTH).collect()
}

// === impl ImageName ===

impl ImageName {
    /// Parses a name as a user types it: a full name, or `REPOSITORY[:TAG][@DIGEST]` in this namespace. As in Docker,
    /// a first component with a dot or a port is a host, so `ghcr.io/a/b` is an error and `a/b` is a repository.
    pub fn parse_short(text: &str, namespace: &str) -> Result<Self, NameError> {
        let has_host = text
            .split_once('/')
            .is_some_and(|(first, _)| is_host(first));
        if has_host {
            text.parse()
        } else {
            Self::in_namespace(namespace, text)
        }
    }

    /// Parses `NAMESPACE/REPOSITORY`, the name in the distribution API.
    pub fn from_path(path: &str) -> Result<Self, NameError> {
        let (namespace, repository) = path
            .split_once('/')
            .ok_or_else(|| NameError::Namespace(shortened(path)))?;
        Self::new(namespace, repository)
    }

    /// Returns the name of a repository, without tag and digest.
    pub fn new(namespace: &str, repository: &str) -> Result<Self, NameError> {
        if !is_namespace(namespace) {
            return Err(NameError::Namespace(shortened(&format!(
                "{namespace}/{repository}"
            ))));
        }
        let length = HOST.len() + namespace.len() + repository.len() + 2;
        if length > MAX_LENGTH || !is_repository(repository) {
            return Err(NameError::Repository(shortened(repository)));
        }
        Ok(Self {
            namespace: namespace.to_owned(),
            repository: repository.to_owned(),
            tag: None,
            digest: None,
        })
    }

    fn in_namespace(namespace: &str, text: &str) -> Result<Self, NameError> {
        let (repository, tag, digest) = parse_parts(text)?;
        Ok(Self {
            tag,
            digest,
            ..Self::new(namespace, repository)?
        })
    }

    /// Returns `NAMESPACE/REPOSITORY`, the name in the distribution API.
    pub fn path(&self) -> String {
        format!("{}/{}", self.namespace, self.repository)
    }

    /// Returns the name of the Image object.
    pub fn object_name(&self) -> String {
        object_name(&self.repository)
    }

    /// Returns the tag, or [`DEFAULT_TAG`].
    pub fn tag_or_default(&self) -> &str {
        self.tag.as_deref().unwrap_or(DEFAULT_TAG)
    }

    /// Returns what a pull asks for: the digest, otherwise the tag, otherwise [`DEFAULT_TAG`].
    pub fn reference(&self) -> Reference {
        Reference::select(self.tag.as_deref(), self.digest.as_ref())
    }
}

impl FromStr for ImageName {
    type Err = NameError;

    /// Parses a full name, which starts with [`HOST`].
    fn from_str(text: &str) -> Result<Self, NameError> {
        let Some((HOST, path)) = text.split_once('/') else {
            return Err(NameError::OtherRegistry(shortened(text)));
        };
        let (namespace, rest) = path
            .split_once('/')
            .ok_or_else(|| NameError::Namespace(shortened(text)))?;
        Self::in_namespace(namespace, rest)
    }
}

impl fmt::Display for ImageName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{HOST}/{}/{}", self.namespace, self.repository)?;
        self.tag.iter().try_for_each(|tag| write!(f, ":{tag}"))?;
        self.digest
            .iter()
            .try_for_each(|digest| write!(f, "@{digest}"))
    }
}

// === impl Reference ===

impl Reference {
    pub(crate) fn select(tag: Option<&str>, digest: Option<&Digest>) -> Self {
        match digest {
            Some(digest) => Self::Digest(digest.clone()),
            None => Self::Tag(tag.unwrap_or(DEFAULT_TAG).to_owned()),
        }
    }
}

impl FromStr for Reference {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        if text.contains(':') {
            Ok(Self::Digest(text.parse()?))
        } else if is_tag(text) {
            Ok(Self::Tag(text.to_owned()))
        } else {
            Err(NameError::Tag(shortened(text)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_names_are_in_the_default_namespace() {
        let parse = |text: &str| {
            ImageName::parse_short(text, "dev")
                .map(|name| name.to_string())
                .ok()
        };
        let pinned = format!("cluster.local/prod/a/b:v1@{}", Digest::of(b""));
        assert_eq!(parse("shop").unwrap(), "cluster.local/dev/shop");
        assert_eq!(
            parse("team/my__shop.v2:V1.0").unwrap(),
            "cluster.local/dev/team/my__shop.v2:V1.0"
        );
        assert_eq!(parse(&pinned).unwrap(), pinned);
        let invalid = [
            "",
            "Shop",
            "a//b",
            "a/../b",
            "a..b",
            "a:",
            "a:-b",
            "a@b",
            "ghcr.io/a/b",
            "cluster.local/a",
        ];
        for text in invalid {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn other_spellings_of_the_host_do_not_leave_the_cluster() {
        for text in [
            "cluster.local/a",
            "Cluster.Local/a/b",
            "cluster.local:443/a/b",
            "cluster.local./a/b",
        ] {
            assert!(
                is_in_cluster(text) && text.parse::<ImageName>().is_err(),
                "{text}"
            );
        }
        assert!(!is_in_cluster("registry.default.svc.cluster.local/a/b"));
    }

    #[test]
    fn a_repository_cannot_take_the_object_name_of_another() {
        assert_eq!(object_name("shop.v2"), "shop.v2");
        let hashed = object_name("team/shop");
        assert!(hashed.starts_with("team-shop-") && is_namespace(&hashed));
        assert_ne!(object_name("team_shop"), hashed);
        assert_ne!(object_name(&hashed), hashed);
    }
}
