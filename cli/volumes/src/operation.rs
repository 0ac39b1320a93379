//! Requests that a client sends to a files pod, and their responses.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::archive::Summary;

/// Directory of a files pod in which each claim is mounted under its name.
pub(crate) const MOUNTS: &str = "/claims";

/// Operation on the files of one claim. A `directory` is relative to the root of the claim.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Operation {
    /// Responds with [`Contents`].
    Inspect {
        /// Directory to describe.
        directory: PathBuf,
    },
    /// Responds with an archive.
    Export {
        /// Directory to pack.
        directory: PathBuf,
    },
    /// Extracts the archive in the input beside the present files, and verifies it.
    Stage {
        /// Directory whose files [`Self::Commit`] replaces.
        directory: PathBuf,
    },
    /// Replaces the present files with the staged files.
    Commit,
    /// Finishes an interrupted commit, or else discards the staged files.
    Recover,
    /// Request of a deployment to the claim of a project directory.
    Directory(directory_core::Layout, directory_core::Request),
}

/// Response to [`Operation::Inspect`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Contents {
    /// Files of the directory.
    pub directory: Summary,
    /// Files of the whole claim.
    pub claim: Summary,
}
