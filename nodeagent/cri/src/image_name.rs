//! Splits image names into their parts, without validating them.

/// Default registry.
pub const DOCKER_HUB: &str = "docker.io";
/// Old name of Docker Hub.
const OLD_DOCKER_HUB: &str = "index.docker.io";
/// Docker Hub namespace of official images, such as `nginx`.
const OFFICIAL_NAMESPACE: &str = "library";

/// Returns name, tag and digest.
pub fn split(text: &str) -> (&str, Option<&str>, Option<&str>) {
    let (rest, digest) = text.split_once('@').map_or((text, None), |(rest, digest)| (rest, Some(digest)));
    // A colon after the last slash starts a tag; before it, a port.
    let last = rest.rfind('/').map_or(0, |slash| slash + 1);
    let (name, tag) = match rest[last..].find(':') {
        Some(colon) => (&rest[..last + colon], Some(&rest[last + colon + 1..])),
        None => (rest, None),
    };
    (name, tag, digest)
}

/// Returns registry and repository with their defaults: `docker.io` and `library/nginx` for `nginx:1`.
pub fn repository(text: &str) -> (&str, String) {
    let (registry, repository) = split_registry(split(text).0);
    let repository = match registry == DOCKER_HUB && !repository.contains('/') {
        true => format!("{OFFICIAL_NAMESPACE}/{repository}"),
        false => repository.to_owned(),
    };
    (registry, repository)
}

/// Splits a name into registry and repository. The part before the first slash is a registry only if it looks like a
/// host name.
fn split_registry(name: &str) -> (&str, &str) {
    let is_host = |part: &str| {
        part == "localhost" || part.contains(['.', ':']) || part.bytes().any(|byte| byte.is_ascii_uppercase())
    };
    match name.split_once('/').filter(|(host, _)| is_host(host)) {
        Some((OLD_DOCKER_HUB, repository)) => (DOCKER_HUB, repository),
        Some((host, repository)) => (host, repository),
        None => (DOCKER_HUB, name),
    }
}
