//! Checks the URLs that a registry sends: redirects, token realms and locations of uploads.
//!
//! A registry is not trusted, because any author of a pod can choose it. So it cannot direct a request to a service of
//! this host or to a cloud's metadata service, and it can redirect from HTTPS to HTTP only the download of a blob. Host
//! names other than `localhost` are checked when they are resolved (`resolver.rs`).

use std::net::IpAddr;

use reqwest::header::LOCATION;
use reqwest::{Method, Response, Url};

use crate::error::{Error, origin};

/// Maximum number of redirects of a request.
pub const MAX_REDIRECTS: usize = 10;

/// Whether a URL from an HTTPS registry must use HTTPS too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tls {
    /// The request carries a secret, or nothing else protects the response.
    Required,
    /// The response is verified by its digest.
    Optional,
}

impl Tls {
    /// Returns the rule for the redirects of a request. Registries often keep blobs in an object store without TLS.
    pub fn for_redirects(method: &Method, url: &Url) -> Tls {
        let is_blob = url.path().rsplit('/').nth(1) == Some("blobs");
        if is_blob && matches!(*method, Method::GET | Method::HEAD) {
            Tls::Optional
        } else {
            Tls::Required
        }
    }
}

/// Returns whether `HOST[:PORT]` is on loopback.
pub fn is_loopback(authority: &str) -> bool {
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => authority,
    };
    host == "localhost" || address(host).is_some_and(|ip| ip.is_loopback())
}

/// Resolves a URL that `sender` has sent for a request to `registry`, and checks it.
pub fn resolve(registry: &Url, sender: &Url, target: &str, tls: Tls) -> Result<Url, Error> {
    let url = sender
        .join(target)
        .map_err(|_| Error::protocol(sender, "has sent an invalid URL"))?;

    let host = url.host_str().unwrap_or_default();
    let ip = address(host).map(|ip| ip.to_canonical());
    let is_this_host =
        host.trim_end_matches('.') == "localhost" || ip.is_some_and(reaches_this_host);
    let is_local = if is_this_host {
        !is_loopback(registry.authority())
    } else {
        ip.is_some_and(formats::cidr::may_be_cloud_metadata)
    };

    let reason =
        if tls == Tls::Required && url.scheme() != "https" && url.scheme() != registry.scheme() {
            "does not use HTTPS"
        } else if is_local && url.host_str() != registry.host_str() {
            "has a loopback or link-local address"
        } else {
            return Ok(url);
        };
    let problem = format!(
        "refers to {}, which {reason}; correct the configuration of the registry",
        origin(&url)
    );
    Err(Error::protocol(sender, &problem))
}

/// Returns the checked target of a response that is a redirect.
pub fn redirect(registry: &Url, response: &Response, tls: Tls) -> Result<Option<Url>, Error> {
    if !response.status().is_redirection() {
        return Ok(None);
    }

    let location = response
        .headers()
        .get(LOCATION)
        .and_then(|location| location.to_str().ok());
    location
        .map(|location| resolve(registry, response.url(), location, tls))
        .transpose()
}

/// Returns whether a connection to an address goes to the loopback interface.
pub fn reaches_this_host(ip: IpAddr) -> bool {
    let ip = ip.to_canonical();
    ip.is_loopback() || ip.is_unspecified()
}

fn address(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn insecure_and_local_urls_are_refused() {
        for (registry, target, is_allowed) in [
            ("https://a.example", "https://b.example", true),
            ("https://a.example", "/token", true),
            ("https://a.example", "http://a.example", false),
            ("http://a.example", "http://169.254.169.254", false),
            ("http://a.example", "//0xa9fea9fe/latest", false),
            ("http://a.example", "http://[fd00:ec2::254]", false),
            ("http://a.example", "http://100.100.100.200", false),
            ("http://a.example", "http://LocalHost:10250", false),
            ("https://a.example", "https://[::ffff:127.0.0.1]", false),
            ("http://localhost:5000", "http://127.0.0.1:5001", true),
            ("http://localhost:5000", "http://169.254.169.254", false),
            ("http://169.254.0.1:5000", "http://169.254.0.1:5001", true),
        ] {
            let url = Url::parse(registry).unwrap();
            assert_eq!(
                resolve(&url, &url, target, Tls::Required).is_ok(),
                is_allowed,
                "{registry} {target}"
            );
        }
    }

    #[test]
    fn only_downloads_of_blobs_may_be_redirected_to_plain_http() {
        for (method, path, target, is_allowed) in [
            (
                Method::GET,
                "/v2/a/blobs/sha256:0",
                "http://minio:9000/0",
                true,
            ),
            (
                Method::HEAD,
                "/v2/a/blobs/sha256:0",
                "http://minio:9000/0",
                true,
            ),
            (
                Method::GET,
                "/v2/a/blobs/sha256:0",
                "http://169.254.169.254",
                false,
            ),
            (
                Method::GET,
                "/v2/blobs/manifests/latest",
                "http://minio:9000/0",
                false,
            ),
            (
                Method::PUT,
                "/v2/a/blobs/upload",
                "http://minio:9000/0",
                false,
            ),
        ] {
            let url = Url::parse(&format!("https://a.example{path}")).unwrap();
            let tls = Tls::for_redirects(&method, &url);
            assert_eq!(
                resolve(&url, &url, target, tls).is_ok(),
                is_allowed,
                "{method} {path} {target}"
            );
        }
    }

    #[test]
    fn loopback_registries_are_detected() {
        for (registry, expected) in [
            ("localhost:5000", true),
            ("127.0.0.1:5000", true),
            ("[::1]:5000", true),
            ("quay.io", false),
        ] {
            assert_eq!(is_loopback(registry), expected, "{registry}");
        }
    }
}
