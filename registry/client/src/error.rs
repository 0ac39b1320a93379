//! Errors of requests. They name only the origin of a URL, because its query can have a signature.

use reqwest::{Response, Url};

/// Why a request has no response.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// No connection can be made.
    #[error("cannot connect to {origin}: {detail}")]
    Connect {
        /// The server.
        origin: String,
        /// Cause.
        detail: String,
    },
    /// The server does not use TLS, or has another certificate than expected.
    #[error("the TLS handshake with {host} failed: {cause}")]
    Tls {
        /// `HOST[:PORT]` of the server.
        host: String,
        /// Cause.
        cause: rustls::Error,
    },
    /// The connection broke, or the server did not respond in time.
    #[error("the request to {origin} failed: {detail}")]
    Interrupted {
        /// The server.
        origin: String,
        /// Cause.
        detail: String,
    },
    /// The token server has responded with an error. The caller decides how much of the body it shows.
    #[error("cannot get a token from {}", origin(.0.url()))]
    TokenDenied(Box<Response>),
    /// The server does not follow the protocol, or has sent a URL that is not allowed.
    #[error("{0}")]
    Protocol(String),
}

impl Error {
    pub(crate) fn request(url: &Url, error: reqwest::Error) -> Self {
        let error = error.without_url();
        let cause = root_cause(&error);
        match cause.downcast_ref::<rustls::Error>() {
            Some(cause) => Self::Tls {
                host: url.authority().to_owned(),
                cause: cause.clone(),
            },
            None if error.is_connect() => Self::Connect {
                origin: origin(url),
                detail: cause.to_string(),
            },
            None => Self::Interrupted {
                origin: origin(url),
                detail: cause.to_string(),
            },
        }
    }

    pub(crate) fn protocol(url: &Url, problem: &str) -> Self {
        Self::Protocol(format!("{} {problem}", origin(url)))
    }
}

/// Returns `SCHEME://HOST[:PORT]`.
pub fn origin(url: &Url) -> String {
    url.origin().ascii_serialization()
}

/// Returns the innermost source of an error.
pub fn root_cause<'a>(
    error: &'a (dyn std::error::Error + 'static),
) -> &'a (dyn std::error::Error + 'static) {
    // The `source` of an I/O error skips the error that it wraps.
    match error
        .downcast_ref::<std::io::Error>()
        .and_then(std::io::Error::get_ref)
    {
        Some(inner) => root_cause(inner),
        None => error.source().map_or(error, root_cause),
    }
}
