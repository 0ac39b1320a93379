//! A request as it was matched, and the URLs that filters derive from it.
//!
//! The path is kept in two forms: as the client *sent* it, such as `/a//%62`, and in the *normal
//! form* that selected the route, such as `/a/b`. See [`crate::path`].

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderValue, Response, Uri, header};

use super::client_certificate::PeerCertificate;
use crate::message::{Failure, empty_response, with_path};
use crate::model::{PathModifier, Redirect};
use crate::path::has_parent_segment;

/// Request as it was matched, before any filter has changed it.
#[derive(Debug)]
pub(crate) struct Matched<'a> {
    /// Scheme of the connection.
    pub(crate) scheme: &'static str,
    /// Scheme that a trusted proxy has named.
    pub(crate) forwarded_scheme: Option<&'static str>,
    /// Value of the `Host` header.
    pub(crate) host: Cow<'a, HeaderValue>,
    /// Host in lower case, without the port.
    pub(crate) host_name: Cow<'a, str>,
    /// Port of the listener.
    pub(crate) port: u16,
    /// Normal form of the path, with the query.
    pub(crate) uri: Uri,
    /// Path and query as the client has sent them, unless only the normal form is unambiguous.
    pub(crate) sent: Uri,
    /// Number of bytes of the path that a prefix has matched. `None` after other kinds of matches.
    pub(crate) prefix_length: Option<usize>,
    pub(crate) client: IpAddr,
    pub(crate) certificate: Option<Arc<PeerCertificate>>,
}

/// Returns the value of the first cookie with this name.
pub(super) fn cookie<'a>(request: &'a Parts, name: &str) -> Option<&'a [u8]> {
    let mut cookies = request
        .headers
        .get(header::COOKIE)?
        .as_bytes()
        .split(|byte| *byte == b';');
    cookies.find_map(|cookie| {
        cookie
            .trim_ascii()
            .strip_prefix(name.as_bytes())?
            .strip_prefix(b"=")
    })
}

/// Returns a redirect.
pub(super) fn redirect_response(status: u16, location: &[u8]) -> Result<Response<Bytes>, Failure> {
    let location = HeaderValue::from_bytes(location).map_err(|_| Failure::InvalidRoute)?;
    let mut response = empty_response(status.try_into().map_err(|_| Failure::InvalidRoute)?);
    response.headers_mut().insert(header::LOCATION, location);
    Ok(response)
}

// === impl Matched ===

impl Matched<'_> {
    pub(crate) fn into_owned(self) -> Matched<'static> {
        let host = Cow::Owned(self.host.into_owned());
        let host_name = Cow::Owned(self.host_name.into_owned());
        Matched {
            host,
            host_name,
            ..self
        }
    }

    /// Returns the request with host and path in the normal form, for which the route was selected.
    pub(super) fn normalized(&self) -> Option<Matched<'_>> {
        let host = self.host.to_str().ok()?;
        let port = host
            .rsplit_once(':')
            .and_then(|(_, port)| port.parse::<u16>().ok());
        let port = port.map(|port| format!(":{port}")).unwrap_or_default();
        Some(Matched {
            host: Cow::Owned(format!("{}{port}", self.host_name).try_into().ok()?),
            host_name: Cow::Borrowed(&self.host_name),
            uri: self.uri.clone(),
            sent: self.uri.clone(),
            certificate: self.certificate.clone(),
            ..*self
        })
    }

    /// Returns the URL with host and path in the normal form, if the client has spelled them in
    /// another way.
    pub(super) fn normal_url_if_different(&self) -> Option<Vec<u8>> {
        // A normal host is the host name itself, optionally followed by a port without leading
        // zeros.
        let port_suffix = self.host.as_bytes().strip_prefix(self.host_name.as_bytes());
        let is_normal = matches!(port_suffix, Some([] | [b':', b'1'..=b'9', ..]))
            && self.sent.path() == self.uri.path();
        if is_normal {
            None
        } else {
            self.normalized().map(|normal| normal.url())
        }
    }

    /// Returns the scheme that the client has used.
    pub(crate) fn client_scheme(&self) -> &'static str {
        self.forwarded_scheme.unwrap_or(self.scheme)
    }

    /// Returns the path and query as sent, or in normal form if the path contains `..`. Otherwise
    /// an authentication server could mistake `/public/../admin` for a public path.
    pub(super) fn request_uri(&self) -> &str {
        let uri = if has_parent_segment(self.sent.path()) {
            &self.uri
        } else {
            &self.sent
        };
        uri.path_and_query().map_or("/", |target| target.as_str())
    }

    /// Returns the URL that the client has requested.
    pub(super) fn url(&self) -> Vec<u8> {
        [
            self.client_scheme().as_bytes(),
            b"://",
            self.host.as_bytes(),
            self.request_uri().as_bytes(),
        ]
        .concat()
    }

    /// Returns the path as earlier filters have left it, or else its normal form.
    pub(super) fn current_path<'a>(&'a self, request: &'a Parts) -> &'a str {
        if request.uri.path() == self.sent.path() {
            self.uri.path()
        } else {
            request.uri.path()
        }
    }

    /// Returns what follows the first `length` bytes of the normal path, if possible as the client
    /// has spelled it.
    pub(super) fn path_after(&self, length: usize) -> &str {
        let (prefix, normal_rest) = self.uri.path().split_at(length);
        match self.sent.path().strip_prefix(prefix) {
            Some(rest) if rest.starts_with('/') && !has_parent_segment(rest) => rest,
            _ => normal_rest,
        }
    }

    /// Returns the URI with its path changed by `modifier`.
    pub(super) fn modified_uri(&self, modifier: &PathModifier) -> Result<Uri, Failure> {
        let mut path = match (modifier, self.prefix_length) {
            (PathModifier::ReplacePrefix(prefix), Some(length)) => match self.path_after(length) {
                "" => prefix.trim_end_matches('/').to_owned(),
                rest => [prefix.trim_end_matches('/'), rest].concat(),
            },
            (PathModifier::ReplaceFull(path) | PathModifier::ReplacePrefix(path), _) => {
                path.clone()
            }
        };
        if !path.starts_with('/') {
            path.insert(0, '/');
        }
        with_path(&self.uri, path).ok_or(Failure::InvalidRoute)
    }

    /// Returns the response of a redirect filter. Parts of the location that the filter does not
    /// set come from the request.
    pub(super) fn redirect(&self, redirect: &Redirect) -> Result<Response<Bytes>, Failure> {
        let scheme = redirect.scheme.as_deref().unwrap_or(self.scheme);
        let default_port = if scheme == "https" { 443 } else { 80 };
        let port = match redirect.port {
            Some(port) => port,
            None if redirect.scheme.is_some() => default_port,
            None => self.port,
        };
        let port = if port == default_port {
            String::new()
        } else {
            format!(":{port}")
        };

        let host = redirect.hostname.as_deref().unwrap_or(&self.host_name);
        if host.is_empty() {
            return Err(Failure::BadRequest("it must name exactly one host"));
        }
        let uri = match &redirect.path {
            Some(modifier) => self.modified_uri(modifier)?,
            None => self.sent.clone(),
        };

        let location = format!("{scheme}://{host}{port}{uri}");
        redirect_response(redirect.status, location.as_bytes())
    }
}
