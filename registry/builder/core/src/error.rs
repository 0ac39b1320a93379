//! Errors and warnings about a Dockerfile.

use std::fmt;

use dockerfile_core::{ExpandError, ParseError};

use crate::progress;

/// Reason why a Dockerfile cannot be built. Its text begins with `line N: ` if it has a line.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{}{message}", line_prefix(self.line))]
pub struct PlanError {
    /// Line of the instruction, from 1. `None` if the error is about the options or the whole file.
    pub line: Option<usize>,
    /// Description of the problem, without the line number.
    pub message: String,
}

/// Probable mistake that does not stop the build. Its text is formatted like the text of a
/// [`PlanError`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{}{message}", line_prefix(self.line))]
pub struct Warning {
    /// Line of the instruction, from 1.
    pub line: Option<usize>,
    /// Description of the problem, without the line number.
    pub message: String,
}

/// Returns early with a [`PlanError`] that has no line yet.
macro_rules! refuse {
    ($($format:tt)*) => {
        return Err($crate::error::PlanError::new(format!($($format)*)))
    };
}
pub(crate) use refuse;

// === impl PlanError ===

impl PlanError {
    pub(crate) fn new(message: impl fmt::Display) -> Self {
        Self {
            line: None,
            message: progress::shorten(&message.to_string()),
        }
    }

    /// Sets the line, unless the error has one.
    pub(crate) fn at(self, line: usize) -> Self {
        Self {
            line: self.line.or(Some(line)),
            ..self
        }
    }
}

impl std::error::Error for PlanError {}

impl From<ParseError> for PlanError {
    fn from(error: ParseError) -> Self {
        Self::new(error.kind).at(error.line as usize)
    }
}

impl From<ExpandError> for PlanError {
    fn from(error: ExpandError) -> Self {
        Self::new(format!("cannot expand variables: {error}"))
    }
}

fn line_prefix(line: Option<usize>) -> String {
    line.map(|line| format!("line {line}: "))
        .unwrap_or_default()
}
