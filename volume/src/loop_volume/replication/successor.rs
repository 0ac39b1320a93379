//! Copies a volume to a second node, the *successor*, which will take the place of the replica.
//!
//! That copy has a [`Source`] of its own, with its own trace instance, so that neither node waits
//! for the other. It writes no state: after a restart, hashes show what the successor already has.
//! The first cut that the volume's own source sends to the successor continues from that copy.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use super::full_copy::{Cause, FullCopyLog};
use super::source::{Progress, Source};
use super::{Files, acquire};
use crate::loop_volume::changes::Changes;

/// Copy to a successor.
pub(super) struct Successor {
    node: String,
    source: Arc<Source>,
}

impl Source {
    /// Starts to record writes for the node `successor`, or ends that. The record for a node that
    /// has become the `replica` stays until the next cut.
    ///
    /// # Errors
    /// If the name of the volume is invalid.
    pub fn set_successor(&self, successor: Option<&str>, replica: Option<&str>) -> io::Result<()> {
        let mut current = self.successor.lock();
        current.take_if(|copy| Some(copy.node.as_str()) != successor.or(replica));

        if current.is_none()
            && let Some(node) = successor
        {
            let files = Files::new(&self.files.node_dir, self.files.id.clone())?;
            let changes = Changes::for_successor(files.volume.clone());
            let mut log = FullCopyLog::new(&files.id.name);
            log.record(Cause::NewReplica);

            let mut source =
                Self::new(files, changes, Progress::default(), log, self.guard.clone());
            source.is_for_successor = true;
            *current = Some(Successor {
                node: node.to_owned(),
                source: Arc::new(source),
            });
        }
        Ok(())
    }

    /// Returns the source of the cuts for `node`, if that node is the successor.
    pub fn for_successor(&self, node: &str) -> Option<Arc<Self>> {
        let current = self.successor.lock();
        let copy = current.as_ref().filter(|copy| copy.node == node)?;
        Some(copy.source.clone())
    }

    /// Makes the next cuts send a range of bytes to both the replica and its successor.
    pub fn mark_for_all(&self, range: Range<u64>) {
        if let Some(source) = self.successor_source() {
            source.changes.mark(range.clone());
        }
        self.changes.mark(range);
    }

    /// Calls `update` with the changes of each copy, also after an error. Returns the first error.
    pub(super) fn update_changes(&self, update: fn(&Changes) -> io::Result<()>) -> io::Result<()> {
        let updated = update(&self.changes);
        match self.successor_source() {
            Some(source) => updated.and(update(&source.changes)),
            None => updated,
        }
    }

    /// Continues from the copy to `peer`, if that node was the successor.
    pub(super) fn adopt_successor(&self, peer: &str, progress: &mut Progress) -> io::Result<()> {
        let Some(source) = self.for_successor(peer) else {
            return Ok(());
        };
        let mut adopted = acquire(&source.progress)?;

        self.changes.include(&source.changes)?;
        *progress = std::mem::take(&mut *adopted);
        std::mem::swap(
            &mut *self.full_copy_log.lock(),
            &mut *source.full_copy_log.lock(),
        );
        self.successor.lock().take_if(|copy| copy.node == peer);
        Ok(())
    }

    /// Returns the number of the next cut, after saving it. A cut for a successor repeats the last
    /// number, so that only one thread writes the file.
    pub(super) fn next_number(&self) -> io::Result<u64> {
        let last = self.number()?;
        if self.is_for_successor {
            return Ok(last);
        }

        let next = last.saturating_add(1);
        self.set_number(next)?;
        Ok(next)
    }

    fn successor_source(&self) -> Option<Arc<Self>> {
        Some(self.successor.lock().as_ref()?.source.clone())
    }
}
