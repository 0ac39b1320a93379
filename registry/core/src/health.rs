//! What the conditions of an Image say, for `orlop why`, `orlop status` and the web page.

use crate::image::{AVAILABLE, ImageStatus, REPLICATED};

/// State of the copies of a repository. The texts are the messages of the conditions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health<'a> {
    /// It has no content.
    Empty,
    /// Every blob has as many copies as the cluster can keep.
    Replicated(&'a str),
    /// A blob has one copy, although the cluster has several nodes.
    SingleCopy(&'a str),
    /// No reachable node has one of the blobs.
    Unavailable(&'a str),
    /// The registry has not reported on the copies.
    Unknown,
}

impl<'a> Health<'a> {
    /// Returns the health of a repository.
    pub fn of(status: &'a ImageStatus) -> Self {
        let condition = |kind: &str| {
            let condition = status
                .conditions
                .iter()
                .find(|condition| condition["type"] == kind)?;
            Some((
                condition["status"].as_str()?,
                condition["message"].as_str().unwrap_or_default(),
            ))
        };
        match (condition(AVAILABLE), condition(REPLICATED)) {
            _ if status.blobs.is_empty() => Self::Empty,
            (Some(("False", message)), _) => Self::Unavailable(message),
            (Some(("True", _)), Some(("False", message))) => Self::SingleCopy(message),
            (Some(("True", _)), Some(("True", message))) => Self::Replicated(message),
            _ => Self::Unknown,
        }
    }
}
