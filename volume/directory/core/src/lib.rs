//! Decides which files of a project directory a deployment copies into its claim
//! (docs/adr/091-project-directories.md).
//!
//! - A *checkout* is the directory on the computer that deploys.
//! - The *live* files are the files that the service sees and writes.
//! - The *record* describes each file as it was in the checkout that last deployed it.
//! - A *version* is a list of changes to the live files, and the record after these changes.
//!
//! [`Merge`] compares the first three, and returns the next version. The client stores that version
//! on the volume, and names it in the pod template. The node applies it before the container starts,
//! and reverts it for a pod with an earlier template.

mod merge;
mod tree;
mod version;

pub use merge::{Checkout, Choices, Merge, Merged};
pub use tree::{Content, Entry, Owner, Tree, ancestors, is_valid_path, is_within};
pub use version::{Change, Current, Deployed, GitStatus, Layout, Record, Request, Version};

/// Annotation of the claim of a project directory: its path in the project.
pub const DIRECTORY: &str = "app.orlop.dev/directory";
/// Prefix of a pod annotation whose name is a volume of the pod. The value is the ID of a version,
/// [`NO_VERSION`], [`ANY_VERSION`] or [`PACKED`].
pub const FILES_PREFIX: &str = "files.orlop.dev/";
/// State of a volume before its first version.
pub const NO_VERSION: &str = "none";
/// Accepts the version that the volume has.
pub const ANY_VERSION: &str = "any";
/// Marks a Secret that the node unpacks into [`FILES`]. Its key [`INDEX`] has a [`Tree`] as JSON.
/// The key of a file's content is the position of the file in that tree.
pub const PACKED: &str = "packed";
/// Key of a [`PACKED`] Secret.
pub const INDEX: &str = "index";
/// Directory of a volume that has the live files.
pub const FILES: &str = "orlop-files";
/// Reason of the event with which a node reports the files that a switch has skipped.
pub const NOT_REPLACED: &str = "FilesNotReplaced";
/// Maximum number of paths in that event.
pub const MAX_REPORTED: usize = 10;

/// Returns the beginning of that event's message. The paths follow, separated by `, `.
pub fn skipped_prefix(volume: &str, version: &str) -> String {
    format!("A service has changed files of the volume {volume:?}, so these stay in {version}: ")
}
