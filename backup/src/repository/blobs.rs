//! Reads blobs from a repository that may be damaged. [`super::verify`] defines restic's terms.
//!
//! A pack is *damaged* if it is missing, or any part of it cannot be read although the storage
//! works. A blob is looked up in three indexes, of which an intact repository needs only the first:
//!
//! 1. The *stored* index consists of the readable index files.
//! 2. The *clean* index covers all packs except the damaged packs. It finds the copy that a later
//!    backup has stored, and the packs of a lost index file.
//! 3. The *full* index also covers the damaged packs of a lost index file.
//!
//! The last two exist only in memory, so a read-only repository gives back as much as any other.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::path::Path;
use std::sync::OnceLock;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use rustic_core::repofile::{BlobType, IndexFile, Node, Tree};
use rustic_core::{DataId, FileType, Id, ReadBackend as _, TreeId};
use tracing::debug;

use super::{Index, Repository, from_rustic, open_view};
use crate::storage::{STORAGE_FAILED, View};

/// Error for data that the repository has lost. Any other error says nothing about the data.
#[derive(Clone, Debug, derive_more::Display)]
#[display("{_0}")]
pub(crate) struct Damaged(pub(super) String);

impl std::error::Error for Damaged {}

/// Indexes that are built when they are first needed.
#[derive(Default)]
pub(super) struct RebuiltIndexes {
    clean: OnceLock<Index>,
    full: OnceLock<Index>,
}

/// Comparison of the packs in the storage with the stored index.
pub(super) struct PackSurvey {
    /// Packs that the index lists.
    pub indexed: BTreeSet<Id>,
    /// Packs of the index that are missing, or have another size.
    pub incomplete: BTreeSet<Id>,
    /// Packs that exist.
    pub present: BTreeSet<Id>,
}

/// Writer that remembers how far a file was written, and why a write failed.
struct TrackedOutput<'a> {
    output: &'a mut dyn Write,
    written: u64,
    error: Option<io::Error>,
}

/// Turns [`Damaged`] into `None`, and passes on all other errors.
pub(super) fn unless_damaged<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.is::<Damaged>() => Ok(None),
        result => result.map(Some),
    }
}

/// Returns the pack of a blob, if the index lists the blob.
pub(super) fn pack_of(index: &Index, kind: BlobType, id: Id) -> Option<Id> {
    let entry = match kind {
        BlobType::Data => index.get_index_entry(&DataId::from(id)),
        BlobType::Tree => index.get_index_entry(&TreeId::from(id)),
    };
    entry.ok().map(|entry| *entry.pack)
}

// === impl Repository ===

impl Repository {
    /// Returns the entries of a directory. restic calls these entries nodes.
    pub(super) fn read_tree(&self, id: TreeId) -> Result<Vec<Node>> {
        let tree: Tree = serde_json::from_slice(&self.read_blob(BlobType::Tree, *id)?)?;
        Ok(tree.nodes)
    }

    /// Returns the file or directory at `path` in a tree.
    pub(super) fn node(&self, tree: TreeId, path: &str) -> Result<Node> {
        self.find_node(tree, Path::new(path))?
            .with_context(|| format!("the backup has no file {path}"))
    }

    /// Like [`Self::node`], but returns `None` if the tree has no such path.
    pub(super) fn find_node(&self, tree: TreeId, path: &Path) -> Result<Option<Node>> {
        let mut directory = Some(tree);
        let mut found = None;
        for name in path.strip_prefix("/").unwrap_or(path) {
            let Some(tree) = directory else {
                return Ok(None);
            };
            found = self
                .read_tree(tree)?
                .into_iter()
                .find(|node| node.name() == name);
            directory = found.as_ref().and_then(|node| node.subtree);
        }
        Ok(found)
    }

    /// Writes the content of a file to `output`. After an error, `output` may have a part of it.
    pub(super) fn dump(&self, node: &Node, output: &mut dyn Write) -> Result<()> {
        let mut tracked = TrackedOutput {
            output,
            written: 0,
            error: None,
        };
        // rustic_core reads several blobs at once, but knows only the stored index.
        let Err(error) = self.inner.dump(node, &mut tracked) else {
            return Ok(());
        };
        if let Some(error) = tracked.error {
            return Err(error.into());
        }
        if error.is_code(STORAGE_FAILED) || !node.is_file() {
            return Err(from_rustic(error));
        }

        // Continue with the first blob that was not written.
        let mut skipped = 0;
        for id in node.content.iter().flatten() {
            if skipped < tracked.written {
                let entry = self.inner.get_index_entry(id).map_err(from_rustic)?;
                skipped += u64::from(entry.data_length());
            } else {
                tracked
                    .output
                    .write_all(&self.read_blob(BlobType::Data, **id)?)?;
            }
        }
        Ok(())
    }

    /// Reads an intact copy of a blob, and records the damaged packs that it comes across.
    pub(super) fn read_blob(&self, kind: BlobType, id: Id) -> Result<Bytes> {
        let indexes: [fn(&Self) -> Result<&Index>; 3] = [
            |repository| Ok(&repository.inner),
            Self::clean_index,
            Self::full_index,
        ];
        let mut tried = Vec::new();
        for index in indexes {
            let index = index(self)?;
            let Some(pack) = pack_of(index, kind, id).filter(|pack| !tried.contains(pack)) else {
                continue;
            };
            match index.cat_blob(kind, &id.to_hex()) {
                Ok(data) => return Ok(data),
                Err(error) if error.is_code(STORAGE_FAILED) => return Err(from_rustic(error)),
                Err(error) => debug!(error = error.display_log(), "looking for another copy"),
            }
            self.record_damage(pack);
            tried.push(pack);
        }

        let problem = match tried.first() {
            Some(pack) => format!("pack {} is damaged or missing", pack.to_hex().as_str()),
            None => format!("no pack has blob {id}"),
        };
        Err(Damaged(problem).into())
    }

    /// Records a damaged pack, so that no later backup reuses its blobs.
    pub(super) fn record_damage(&self, pack: Id) {
        if !self.damaged_packs.lock().insert(pack) {
            return;
        }
        let obstacle = if self.may_record_damage {
            match self.backend.record_damage(&pack) {
                Ok(()) => return,
                Err(error) => format!("{error:#}"),
            }
        } else {
            "this command does not write to the repository".to_owned()
        };
        (self.report)(&format!(
            "warning: cannot record that pack {pack} is damaged: {obstacle}; later backups may \
             reuse it until you run `orlop backup verify` for the cluster that creates them"
        ));
    }

    /// Lists the packs, and counts the incomplete packs as damaged. They need no record, because
    /// each backup makes this survey.
    pub(super) fn survey_packs(&self) -> Result<PackSurvey> {
        // The index is read first, because a running backup writes it after its packs.
        let mut indexed = BTreeSet::new();
        let mut expected_sizes = Vec::new();
        for file in self
            .inner
            .stream_files::<IndexFile>()
            .map_err(from_rustic)?
        {
            let (_, index) = file.map_err(from_rustic)?;
            expected_sizes.extend(index.packs.iter().map(|pack| (*pack.id, pack.pack_size())));
            indexed.extend(
                index
                    .packs
                    .iter()
                    .chain(&index.packs_to_delete)
                    .map(|pack| *pack.id),
            );
        }

        let files = self.backend.list_with_size(FileType::Pack);
        let sizes = BTreeMap::from_iter(files.map_err(from_rustic)?);
        let mut incomplete = BTreeSet::new();
        for (pack, size) in expected_sizes {
            if sizes.get(&pack) != Some(&size) {
                incomplete.insert(pack);
            }
        }
        self.damaged_packs.lock().extend(&incomplete);
        Ok(PackSurvey {
            indexed,
            incomplete,
            present: sizes.into_keys().collect(),
        })
    }

    /// Returns the clean index. Packs whose damage is found later stay in it until the next reload.
    pub(super) fn clean_index(&self) -> Result<&Index> {
        if let Some(index) = self.rebuilt.clean.get() {
            return Ok(index);
        }
        self.survey_packs()?;
        let damaged = self.damaged_packs.lock().clone();
        let index = self.index_without(damaged)?;
        Ok(self.rebuilt.clean.get_or_init(|| index))
    }

    fn full_index(&self) -> Result<&Index> {
        if let Some(index) = self.rebuilt.full.get() {
            return Ok(index);
        }
        let index = self.index_without(self.survey_packs()?.incomplete)?;
        Ok(self.rebuilt.full.get_or_init(|| index))
    }

    /// Builds an index of all packs except the `hidden` packs. The header of a pack lists its
    /// blobs, and is read if no index file lists the pack.
    fn index_without(&self, mut hidden: BTreeSet<Id>) -> Result<Index> {
        hidden.extend(self.damaged_files.all());
        loop {
            let view = View::new(&self.backend, hidden.clone());
            let error = match open_view(&view, self.inner.key())?.to_indexed_checked() {
                Ok(index) => return Ok(index),
                Err(error) => error,
            };
            match view.last_pack() {
                Some(pack) if !error.is_code(STORAGE_FAILED) => {
                    debug!(%pack, "cannot read the header of a pack; leaving the pack out");
                    hidden.insert(pack);
                }
                _ => return Err(from_rustic(error)),
            }
        }
    }
}

// === impl TrackedOutput ===

impl Write for TrackedOutput<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        if let Err(error) = self.output.write_all(data) {
            self.error = Some(error);
            return Err(io::ErrorKind::Other.into());
        }
        self.written += data.len() as u64;
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}
