//! Parses image names, with the error that the kubelet reports as `InvalidImageName`.

use oci::{NameError, QualifiedName};

use crate::ImageError;

/// Parses an image name. The default registry is Docker Hub, the default tag is `latest`.
pub fn parse(text: &str) -> Result<QualifiedName, ImageError> {
    let invalid =
        |error: NameError| ImageError::InvalidName { reference: text.to_owned(), detail: error.to_string() };
    text.parse().map_err(invalid)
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
