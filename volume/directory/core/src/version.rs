//! What a volume stores about deployments, and the requests with which clients reach it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::tree::{Entry, Owner};

/// Place of the live files on a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Layout {
    /// In the directory [`FILES`](crate::FILES), so that the service does not see the versions.
    Nested,
    /// At the root. Claims that were filled from an image have this layout.
    Flat,
}

/// The files as they were in the checkouts that last deployed them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Owner of the first checkout. The new files of every deploying user get this owner.
    pub owner: Option<Owner>,
    /// Files by their paths.
    pub files: BTreeMap<String, Deployed>,
}

/// File of a [`Record`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deployed {
    /// The file in its checkout.
    pub entry: Entry,
    /// ID of that checkout.
    pub checkout: String,
    /// Tells whether other checkouts have the file too.
    pub git: GitStatus,
}

/// What Git does with a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum GitStatus {
    /// Every checkout has the file.
    Tracked,
    /// The file was not added, or the project is not in a repository.
    Untracked,
    /// Git ignores the file, which is usual for data.
    Ignored,
}

/// Change of one live file. `None` stands for a file that does not exist.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// Path in the directory.
    pub path: String,
    /// The file before the change.
    pub before: Option<Entry>,
    /// The file after the change.
    pub after: Option<Entry>,
    /// Whether the change also replaces what the service writes after the comparison.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_forced: bool,
}

/// Result of one deployment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// ID of the version to which the changes apply.
    pub parent: String,
    /// Changes, ordered by path.
    pub changes: Vec<Change>,
    /// Record after the changes.
    pub record: Record,
}

/// The version that the live files have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Current {
    /// Its ID.
    pub id: String,
    /// Its record.
    pub record: Record,
}

/// Request to the program that has a volume mounted. Each response is JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Returns [`Current`].
    Current,
    /// Reads a JSON list of paths, and returns a [`Tree`](crate::Tree) of their live files.
    Observe,
    /// Reads the [`Version`] with this ID as JSON. Returns the positions of the changes whose bytes
    /// the volume lacks.
    Begin(String),
    /// Reads these positions as a line of JSON, and then their bytes. That completes the version.
    Upload {
        /// ID of the version.
        id: String,
        /// Whether no service uses the volume, so that the version can be applied at once.
        is_unused: bool,
    },
}

// === impl Change ===

impl Change {
    /// Returns the number of bytes to upload, if the change gives a regular file new content.
    pub fn upload_size(&self) -> Option<u64> {
        let after = self.after.as_ref()?;
        match &self.before {
            Some(before) if before.content == after.content => None,
            _ => after.size(),
        }
    }
}
