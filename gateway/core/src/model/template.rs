//! Texts with variables of a request, in the syntax of nginx.

use serde::{Deserialize, Serialize};

/// Text in which `$NAME` and `${NAME}` stand for a part of the request as it arrived, and `$$` for
/// a dollar sign.
///
/// The names are `1` to `9` (groups of the filter's regular expression), `scheme`,
/// `pass_access_scheme`, `host`, `http_host`, `best_http_host`, `server_port`, `request_method`,
/// `request_uri`, `escaped_request_uri`, `uri`, `args`, `query_string`, `is_args`, `remote_addr`,
/// `binary_remote_addr`, `http_HEADER`, `cookie_NAME` and `arg_NAME`.
/// [`Filter::validate`](super::Filter::validate) rejects others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, derive_more::From)]
#[from(&str)]
pub struct Template(pub String);

impl Template {
    /// Returns the template that stands for exactly this text.
    pub fn literal(text: &str) -> Template {
        Template(text.replace('$', "$$"))
    }
}
