//! Parsed requests: verb, resource and options.

use bytes::Bytes;
use http::{HeaderMap, Method};

use crate::response::Response;

pub(crate) mod body;
pub mod continue_token;
pub(crate) mod delete_options;
mod document_keys;
pub(crate) mod option_validation;
mod options;
mod path;
pub mod selectors;

pub use options::{DeletionPropagation, FieldValidation, QueryOptions, VersionMatch};

/// A request with its body.
#[derive(Clone, Debug)]
pub struct ParsedRequest {
    /// The parsed request line.
    pub info: RequestInfo,
    /// The headers.
    pub headers: HeaderMap,
    /// The complete body.
    pub body: Bytes,
}

/// Verb of a request, as in RBAC rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum RequestVerb {
    /// GET of one object, or of a non-resource path.
    Get,
    /// GET of a collection.
    List,
    /// A watch.
    Watch,
    /// POST.
    Create,
    /// PUT.
    Update,
    /// PATCH.
    Patch,
    /// DELETE of one object.
    Delete,
    /// DELETE of a collection.
    DeleteCollection,
    /// HEAD of a non-resource path.
    Head,
    /// OPTIONS of a non-resource path.
    Options,
    /// Another HTTP method. In RBAC only the verb `*` allows it, and only proxied backends can
    /// handle it.
    #[strum(serialize = "")]
    Other,
}

/// A parsed request line.
#[derive(Clone, Debug)]
pub struct RequestInfo {
    /// The HTTP method.
    pub method: Method,
    /// The path without the query.
    pub path: String,
    /// The verb, as authorization names it.
    pub verb: RequestVerb,
    /// Whether the path names a resource. Otherwise the fields from `group` to `name` are empty.
    pub is_resource: bool,
    /// The API group, empty for the core group.
    pub group: String,
    /// The API version.
    pub version: String,
    /// The plural name of the resource.
    pub resource: String,
    /// The subresource, such as `status`.
    pub subresource: String,
    /// The path after the subresource `proxy`, unmodified: empty, or with a leading slash.
    pub proxy_path: String,
    /// The namespace; for a Namespace itself, its name.
    pub namespace: String,
    /// Whether the resource follows `namespaces/NAME/` in the path. False for a Namespace itself.
    pub is_in_namespace: bool,
    /// The object's name.
    pub name: String,
    /// The parsed options in the query.
    pub options: QueryOptions,
    /// The query without the `?`, unmodified.
    pub raw_query: String,
    /// All query parameters, decoded and in order.
    pub query: Vec<(String, String)>,
}

/// Consistency that a request requires of its snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// Whichever revision this server has, even if it lags behind. Used for `resourceVersion=0`,
    /// and for writes, because the store checks their preconditions against the latest state.
    Any,
    /// Contains everything that was acknowledged before the request started.
    Latest,
    /// At least this revision.
    NotOlderThan(u64),
    /// Exactly this revision (`resourceVersionMatch=Exact`, or a continued list).
    Exact(u64),
}

// === impl RequestVerb ===

impl RequestVerb {
    /// Returns the name of the verb in RBAC rules.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

// === impl RequestInfo ===

impl RequestInfo {
    /// Parses method, path and query (without the `?`).
    ///
    /// # Errors
    ///
    /// Returns 400 for an invalid percent encoding, or for a numeric option that is not a number.
    pub fn parse(method: &Method, path: &str, query: &str) -> Result<RequestInfo, Box<Response>> {
        path::parse(method, path, query)
    }

    /// Returns the first value of a query parameter.
    pub fn param(&self, name: &str) -> Option<&str> {
        self.query
            .iter()
            .find(|(key, _)| key == name)
            .map(|(_, value)| value.as_str())
    }

    /// Whether a boolean query parameter is present and not false.
    pub fn flag(&self, name: &str) -> bool {
        self.param(name).is_some_and(options::boolean)
    }

    /// Whether the request can change objects.
    pub fn is_write(&self) -> bool {
        !matches!(
            self.verb,
            RequestVerb::Get
                | RequestVerb::List
                | RequestVerb::Watch
                | RequestVerb::Head
                | RequestVerb::Options
        )
    }

    /// Returns the verb of a non-resource request: the method in lower case.
    pub fn method_verb(&self) -> String {
        self.method.as_str().to_ascii_lowercase()
    }
}

// === impl ParsedRequest ===

impl ParsedRequest {
    /// Whether the request is a server-side apply.
    pub(crate) fn is_apply(&self) -> bool {
        self.info.verb == RequestVerb::Patch && body::media_type(self) == body::APPLY_PATCH
    }

    /// Returns the consistency that the request requires of its snapshot.
    pub fn required_consistency(&self) -> Consistency {
        options::consistency(&self.info)
    }
}
