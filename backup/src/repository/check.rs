//! Checks that this host can use a repository, without waiting for its lock.

use anyhow::{Context as _, Result, ensure};

use super::{Mode, Repository, is_initialized, open_with_key};
use crate::target::Target;

/// What a check expects and changes. To prove that all servers use the same storage,
/// `orlop backup enable` runs `Mark`, then `Marked`, and then `Create`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    /// The repository must exist.
    Existing,
    /// Writes a mark, which is an empty file, with this ID. Unlike the ID of the repository, the
    /// mark tells the storage from an earlier copy of it.
    Mark(u64),
    /// The storage must have the mark with this ID.
    Marked(u64),
    /// Creates the repository unless it exists, and deletes the mark.
    Create,
}

impl Repository {
    /// Checks that files can be written, read and deleted, and that the key opens the repository if
    /// there is one.
    ///
    /// # Errors
    /// When one of these operations fails, or the storage is not as `check` expects.
    pub fn check(target: &Target, check: Check) -> Result<()> {
        let run = || -> Result<()> {
            target.require_writable()?;
            let backend = target.location.open(&target.credentials)?;
            let exists = is_initialized(&backend)?;
            if exists {
                open_with_key(&backend, &target.key)?;
            }

            // Check the expectation first, because `probe` would create a missing directory.
            match check {
                Check::Existing => ensure!(exists, "it does not exist"),
                Check::Mark(id) => backend.set_mark(Some(id)).context("cannot write a file")?,
                Check::Marked(id) => ensure!(
                    backend.has_mark(id)?,
                    "it lacks a file that another server has just written; all servers need the \
                     same storage there"
                ),
                Check::Create if exists => backend.set_mark(None)?,
                Check::Create => {
                    let repository = Self::open(target, Mode::Create, |_| {})?;
                    repository.backend.set_mark(None)?;
                }
            }
            backend.probe()
        };
        run().with_context(|| format!("cannot use repository {}", target.location))
    }
}
