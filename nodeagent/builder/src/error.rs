//! Error that ends a build.

use std::error::Error;
use std::fmt::Display;

use build_protocol::Failure;
use builder_core::PlanError;
use layers::LayerError;

/// Failure that is reported to the client.
#[derive(Debug)]
pub struct BuildError(pub Failure);

/// Result of a part of a build.
pub type Result<T, E = BuildError> = std::result::Result<T, E>;

impl BuildError {
    pub fn new(message: impl Display) -> Self {
        Self(Failure::new(message.to_string()))
    }

    /// Sets the line of the Dockerfile, unless the error has one.
    pub fn at(self, line: usize) -> Self {
        Self(Failure {
            line: self.0.line.or(line.try_into().ok()),
            ..self.0
        })
    }
}

impl From<LayerError> for BuildError {
    fn from(error: LayerError) -> Self {
        Self::new(error)
    }
}

impl From<PlanError> for BuildError {
    fn from(error: PlanError) -> Self {
        let line = error.line.and_then(|line| line.try_into().ok());
        Self(Failure {
            line,
            ..Failure::new(error.message)
        })
    }
}

/// Turns an error into `cannot WHAT: ERROR: SOURCE`.
pub trait Cannot<T> {
    fn cannot(self, what: impl Display) -> Result<T>;
}

impl<T, E: Error> Cannot<T> for Result<T, E> {
    fn cannot(self, what: impl Display) -> Result<T> {
        self.map_err(|error| {
            let sources = std::iter::successors(error.source(), |&source| source.source());
            let sources: String = sources.map(|source| format!(": {source}")).collect();
            BuildError::new(format!("cannot {what}: {error}{sources}"))
        })
    }
}
