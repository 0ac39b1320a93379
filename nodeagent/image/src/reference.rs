//! Parses image names. The default registry is Docker Hub, the default tag is `latest`.
//!
//! The grammar is that of [distribution](https://pkg.go.dev/github.com/distribution/reference). The parser is written
//! by hand, because the regular expression in `oci_spec` takes seven megabytes of memory in each agent.

use cri::image_name;
use oci_spec::distribution::{ParseError, Reference};
use registry_core::{ImageName, name};

use crate::ImageError;

const MAX_NAME_LENGTH: usize = 255;
const MAX_TAG_LENGTH: usize = 128;

/// Parses an image name. The cluster's registry has only one valid spelling, so that no other leads to a DNS lookup.
pub fn parse(text: &str) -> Result<Reference, ImageError> {
    let invalid = |detail| ImageError::InvalidName { reference: text.to_owned(), detail };
    if name::is_in_cluster(text) {
        text.parse::<ImageName>().map_err(|error| invalid(error.to_string()))?;
    }
    parse_reference(text).map_err(|error| invalid(error.to_string()))
}

/// Returns the namespace of an image in the cluster's registry.
pub fn cluster_namespace(image: &Reference) -> Option<&str> {
    image.repository().split('/').next().filter(|_| image.registry() == name::HOST)
}

fn parse_reference(text: &str) -> Result<Reference, ParseError> {
    if text.is_empty() {
        return Err(ParseError::NameEmpty);
    }
    let (_, tag, digest) = image_name::split(text);
    let (registry, repository) = image_name::repository(text);
    if repository.bytes().any(|byte| byte.is_ascii_uppercase()) {
        return Err(ParseError::NameContainsUppercase);
    }
    let is_name = is_registry(registry) && repository.split('/').all(is_component);
    if !is_name || tag.is_some_and(|tag| !is_tag(tag)) {
        return Err(ParseError::ReferenceInvalidFormat);
    }
    if let Some(digest) = digest {
        check_digest(digest)?;
    }
    if repository.len() > MAX_NAME_LENGTH {
        return Err(ParseError::NameTooLong);
    }
    let registry = registry.to_owned();
    Ok(match (tag, digest) {
        (None, None) => Reference::with_tag(registry, repository, "latest".to_owned()),
        (Some(tag), None) => Reference::with_tag(registry, repository, tag.to_owned()),
        (None, Some(digest)) => Reference::with_digest(registry, repository, digest.to_owned()),
        (Some(tag), Some(digest)) => {
            Reference::with_tag_and_digest(registry, repository, tag.to_owned(), digest.to_owned())
        }
    })
}

/// Whether `registry` is a valid `HOST[:PORT]`. IPv6 addresses are in brackets.
fn is_registry(registry: &str) -> bool {
    let end = registry.rfind(']').map_or(0, |bracket| bracket + 1);
    let (host, port) = match registry[end..].find(':') {
        Some(colon) => (&registry[..end + colon], Some(&registry[end + colon + 1..])),
        None => (registry, None),
    };
    if port.is_some_and(|port| port.is_empty() || !port.bytes().all(|byte| byte.is_ascii_digit())) {
        return false;
    }
    match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(inner) => {
            !inner.is_empty() && inner.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b':')
        }
        None => host.split('.').all(|label| {
            !label.is_empty()
                && !label.starts_with('-')
                && !label.ends_with('-')
                && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        }),
    }
}

/// Whether a part of the repository is valid: lower-case letters and digits with separators between them. A separator
/// is a period, one or two underscores, or any number of hyphens.
fn is_component(part: &str) -> bool {
    let is_plain = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit();
    let is_separator = |run: &str| matches!(run, "." | "_" | "__") || run.bytes().all(|byte| byte == b'-');
    part.starts_with(is_plain) && part.ends_with(is_plain) && part.split(is_plain).all(is_separator)
}

fn is_tag(tag: &str) -> bool {
    let is_word = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    (1..=MAX_TAG_LENGTH).contains(&tag.len())
        && tag.starts_with(is_word)
        && tag.chars().all(|letter| is_word(letter) || matches!(letter, '.' | '-'))
}

fn check_digest(digest: &str) -> Result<(), ParseError> {
    let (algorithm, value) = digest.split_once(':').ok_or(ParseError::DigestInvalidFormat)?;
    let length = match algorithm {
        "sha256" => 64,
        "sha384" => 96,
        "sha512" => 128,
        _ => return Err(ParseError::DigestUnsupported),
    };
    if !value.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(ParseError::DigestInvalidFormat);
    }
    if value.len() == length { Ok(()) } else { Err(ParseError::DigestInvalidLength) }
}

/// Formats a reference as `name@sha256:…`, without the tag.
pub fn with_digest(name: &Reference) -> String {
    format!("{}/{}@{}", name.registry(), name.repository(), name.digest().unwrap_or_default())
}

/// Whether a registry is on loopback. Such registries are accessed without TLS by default.
pub fn is_loopback(registry: &str) -> bool {
    let host = match registry.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => registry,
    };
    let host = host.trim_start_matches('[').trim_end_matches(']');
    host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_docker_hub_and_latest() {
        assert_eq!(parse("nginx").unwrap().whole(), "docker.io/library/nginx:latest");
        assert_eq!(parse("bitnami/redis:7").unwrap().whole(), "docker.io/bitnami/redis:7");
        assert_eq!(parse("orlop.dev/demo:v1").unwrap().whole(), "orlop.dev/demo:v1");
        assert_eq!(parse("localhost:5000/a/b").unwrap().whole(), "localhost:5000/a/b:latest");
        assert_eq!(parse("index.docker.io/nginx").unwrap().whole(), "docker.io/library/nginx:latest");
        assert_eq!(parse("[::1]:5000/a:b").unwrap().whole(), "[::1]:5000/a:b");
        assert_eq!(parse("Host/a").unwrap().whole(), "Host/a:latest");
    }

    /// Compares the parser with the one in `oci_spec`, except for names that the latter parses differently from
    /// distribution.
    #[test]
    fn parser_agrees_with_oci_spec() {
        let digest = "f".repeat(64);
        let parts =
            ["a", "a.b", "a..b", "a_b", "a__b", "a___b", "a---b", "-a", "a-", "A", "a.com", "a:5", "b:", ""];
        let ends = ["", ":", ":t", ":T_.-9", ":.t", ":a:b", "@x", "@sha256:12", "@md5:12"];
        let (long, at) = (format!(":{}", "t".repeat(129)), format!("@sha256:{digest}"));
        let tagged = format!(":t{at}");
        let ends = ends.into_iter().chain([&*long, &*at, &*tagged]);
        for end in ends {
            for first in parts {
                for second in parts {
                    let text = format!("{first}/{second}{end}");
                    for text in [&text, &format!("{first}{end}"), &format!("x.io/{text}")] {
                        let known: Result<Reference, _> = text.parse();
                        let parsed = parse_reference(text);
                        // `oci_spec` does not recognize an upper-case host as a registry.
                        if text.starts_with("A/") || text.contains("docker.io/A/") {
                            continue;
                        }
                        assert_eq!(parsed.ok(), known.ok(), "{text}");
                    }
                }
            }
        }
    }

    #[test]
    fn invalid_names_are_rejected() {
        let cluster = ["cluster.local/a", "Cluster.Local/a/b", "cluster.local:443/a/b", "cluster.local./a/b"];
        for bad in ["", "UPPER/Case", "a b", "name:", "x@sha256:12"].into_iter().chain(cluster) {
            assert!(matches!(parse(bad), Err(ImageError::InvalidName { .. })), "{bad:?}");
        }
    }

    #[test]
    fn loopback_registries_are_detected() {
        for (registry, expected) in
            [("localhost:5000", true), ("127.0.0.1:5000", true), ("[::1]:5000", true), ("quay.io", false)]
        {
            assert_eq!(is_loopback(registry), expected, "{registry}");
        }
    }
}
