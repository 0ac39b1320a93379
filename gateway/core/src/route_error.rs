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
    /// Not a variable of a [`Template`](crate::model::Template).
    #[error("unsupported variable {0}")]
    Variable(String),
    /// Not a status code that the filter can send.
    #[error("invalid status code {0}")]
    Status(u16),
    /// Not an absolute URL.
    #[error("invalid URL {0:?}")]
    Url(String),
    /// Not the value of an attribute of a cookie.
    #[error("invalid cookie attribute {0:?}")]
    CookieAttribute(String),
    /// No user of basic authentication can sign in.
    #[error("no line has the form USER:HASH with a supported hash; create one with `htpasswd -B`")]
    NoUsers,
}
