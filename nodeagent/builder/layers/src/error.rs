//! Error of all operations on layers.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

/// Error of an operation on layers. The message is complete, and has only paths as the build sees them.
#[derive(Debug, thiserror::Error)]
pub enum LayerError {
    /// The operation was cancelled through its budget.
    #[error("cancelled")]
    Cancelled,
    /// The input exceeds a limit of the budget.
    #[error("the files exceed the limit of {limit} {unit}; use fewer or smaller files in one step")]
    Limit {
        /// Maximum.
        limit: u64,
        /// Unit of the limit.
        unit: &'static str,
    },
    /// Other operations have held the memory of the node for too long.
    #[error(
        "other large builds or exports have used the node's memory for ten minutes; try again later"
    )]
    Busy,
    /// The disk of the node is nearly full, or cannot be measured.
    #[error(transparent)]
    Disk(io::Error),
    /// A source does not exist.
    #[error("\"/{}\": not found", .0.display())]
    NotFound(PathBuf),
    /// A file cannot be used as it is.
    #[error("\"/{}\": {detail}", .path.display())]
    Invalid {
        /// Path, relative to the root.
        path: PathBuf,
        /// Cause.
        detail: String,
    },
    /// The value of an option is invalid, or a file operation has failed.
    #[error("{0}")]
    Other(String),
}

impl LayerError {
    pub(crate) fn invalid(path: &Path, detail: impl Into<String>) -> LayerError {
        let path = path.strip_prefix("/").unwrap_or(path).to_owned();
        LayerError::Invalid {
            path,
            detail: detail.into(),
        }
    }

    pub(crate) fn option(option: &'static str, value: &str, detail: impl Display) -> LayerError {
        LayerError::Other(format!("invalid {option} {value:?}: {detail}"))
    }
}

/// Adds the operation and the path to an I/O error.
pub(crate) trait Context<T> {
    fn context(self, verb: &'static str, path: &Path) -> Result<T, LayerError>;
}

impl<T, E: Into<io::Error>> Context<T> for Result<T, E> {
    fn context(self, verb: &'static str, path: &Path) -> Result<T, LayerError> {
        // A reader can only report a limit of the budget inside an I/O error.
        self.map_err(|error| match error.into().downcast::<LayerError>() {
            Ok(error) => error,
            Err(error) => {
                LayerError::Other(format!("cannot {verb} \"/{}\": {error}", path.display()))
            }
        })
    }
}
