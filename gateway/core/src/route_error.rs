//! Why a part of a route cannot be compiled.

/// Invalid value in a match or filter of a route. Each case has the value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RouteError {
    /// Not an HTTP method.
    #[error("invalid method {0:?}")]
    Method(String),
    /// Not the name of a header.
    #[error("invalid header name {0:?}")]
    HeaderName(String),
    /// Not the value of a header.
    #[error("invalid header value {0:?}")]
    HeaderValue(String),
    /// Methods or headers of a CORS filter that cannot be sent in a header.
    #[error("invalid CORS list {0:?}")]
    CorsList(String),
    /// Not a regular expression, or one that needs too much memory.
    #[error("invalid or too large regular expression {0:?}")]
    Regex(String),
}
