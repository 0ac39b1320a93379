//! Errors of reads.

use explain_types::{Finding, ObjectId, Permission};

/// Why objects cannot be read. It says nothing about whether they exist.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unreadable {
    /// The caller lacks a permission.
    #[error("you may not {0}")]
    Forbidden(Permission),
    /// The stored object does not fit its type. The error of the decoder is left out, because it can quote a Secret.
    #[error("{0} cannot be decoded")]
    Undecodable(String),
    /// Reading the objects needs too much work.
    #[error("there are too many objects")]
    TooMany,
}

// === impl Unreadable ===

impl Unreadable {
    /// Returns the finding that the state of `object` is unknown for this reason.
    pub fn finding(&self, object: ObjectId) -> Finding {
        let reason = match self {
            Self::Forbidden(_) => "Forbidden",
            Self::Undecodable(_) => "Undecodable",
            Self::TooMany => "TooManyObjects",
        };
        Finding::unknown(reason, object, format!("cannot be checked, because {self}"))
    }
}
