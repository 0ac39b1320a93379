//! Search in the logs of running and ended pods (docs/adr/078-log-search.md).
//!
//! The request is a `GET` of [`path`] with the [`Query`] as JSON in the parameter [`PARAMETER`]. The response has one
//! [`Record`] as JSON in each line.

use jiff::{SignedDuration, Timestamp};
use regex::bytes::{Regex, RegexBuilder};
use serde::{Deserialize, Serialize};

/// Name of the query parameter of `pods/log` that makes the request a search.
pub const PARAMETER: &str = "search";
/// Name in the path of a search in all pods. No pod can have it.
pub const ALL_PODS: &str = "-";
/// Maximum size of a compiled pattern.
const MAX_PATTERN_BYTES: usize = 1 << 20;
/// Time after its last line for which nodes keep a log.
pub const RETENTION: SignedDuration = SignedDuration::from_hours(7 * 24);

/// Returns the path and query of a search in one pod, or in all pods of a namespace.
pub fn path(namespace: &str, pod: Option<&str>, query: &Query) -> String {
    let json = serde_json::json!(query).to_string();
    let escaped = api::url_encoding::encode(&json);
    format!(
        "/api/v1/namespaces/{namespace}/pods/{}/log?{PARAMETER}={escaped}",
        pod.unwrap_or(ALL_PODS)
    )
}

/// Lines to find. An empty field selects all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Query {
    /// Label selector for the pods.
    pub selector: String,
    /// Names of containers.
    pub containers: Vec<String>,
    /// Time of the first line, inclusive.
    pub since: Option<Timestamp>,
    /// End of the range, exclusive.
    pub until: Option<Timestamp>,
    /// Regular expression that a line must contain.
    pub pattern: String,
    /// Only this many of the last matching lines of each container.
    pub tail: Option<usize>,
}

/// Line of the response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "camelCase")]
pub enum Record {
    /// Line of a log. Lines are in the order of their times.
    Line(Line),
    /// Lines that may match no longer exist, or are hidden from the caller.
    Notice {
        /// Sentence for the user.
        message: String,
    },
    /// A node did not answer, or not to the end: the response lacks lines that may exist.
    Silent {
        /// Sentence for the user, with the name of the node if they may know it.
        message: String,
    },
    /// Last record. Without it, the response was cut off.
    End,
}

/// Line that a container has written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line {
    /// When it was written, by the clock of its node.
    pub time: Timestamp,
    /// Name of the pod.
    pub pod: String,
    /// Name of the container.
    pub container: String,
    /// Content, without the line end.
    pub text: String,
}

/// Authorized search that the API server sends to each node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeSearch {
    /// Lines to find.
    pub query: Query,
    /// Name of the namespace.
    pub namespace: String,
    /// When the namespace was created. Older pods were in an earlier one of this name.
    pub namespace_created: Timestamp,
    /// Name of the pod, or [`ALL_PODS`].
    pub pod: String,
    /// Whether the caller may read the logs of builds that had secrets.
    pub with_secrets: bool,
}

// === impl Query ===

impl Query {
    /// Compiles the pattern.
    ///
    /// # Errors
    /// If it is invalid or too large.
    pub fn regex(&self) -> Result<Regex, regex::Error> {
        RegexBuilder::new(&self.pattern)
            .size_limit(MAX_PATTERN_BYTES)
            .build()
    }
}

// === impl Record ===

impl Record {
    /// Appends the record to a response.
    pub fn write(&self, out: &mut Vec<u8>) {
        // Error ignored: neither these types nor a vector can fail.
        let _ = serde_json::to_writer(&mut *out, self);
        out.push(b'\n');
    }
}
