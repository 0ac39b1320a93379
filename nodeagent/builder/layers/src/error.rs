//! Error of all operations on layers.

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
    #[error("other large builds or exports have used the node's memory for ten minutes; try again later")]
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
    /// The value of an option is invalid.
    #[error("invalid {option} {value:?}: {detail}")]
    Option {
        /// What the value is for.
        option: &'static str,
        /// Value as given.
        value: String,
        /// Cause.
        detail: String,
    },
    /// A file operation failed.
    #[error("cannot {verb} \"/{}\": {error}", .path.display())]
    Io {
        /// Operation.
        verb: &'static str,
        /// Path, relative to the root.
        path: PathBuf,
        /// Cause.
        error: io::Error,
    },
}

impl LayerError {
    pub(crate) fn invalid(path: &Path, detail: impl Into<String>) -> LayerError {
        let path = path.strip_prefix("/").unwrap_or(path).to_owned();
        LayerError::Invalid { path, detail: detail.into() }
    }

    pub(crate) fn option(option: &'static str, value: &str, detail: impl ToString) -> LayerError {
        LayerError::Option { option, value: value.to_owned(), detail: detail.to_string() }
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
            Err(error) => LayerError::Io { verb, path: path.to_owned(), error },
        })
    }
}
