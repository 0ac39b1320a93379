//! Hides files of a repository from rustic_core, which gives up at the first damaged file.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use rustic_core::{BytesList, FileType, Id, ReadBackend, RusticResult, WriteBackend};

use super::Backend;

/// Backend whose listings omit some files. All other requests reach the storage unchanged.
pub(crate) struct View {
    backend: Arc<Backend>,
    hidden: BTreeSet<Id>,
    last_pack: Mutex<Option<Id>>,
}

impl View {
    pub fn new(backend: &Arc<Backend>, hidden: BTreeSet<Id>) -> Arc<Self> {
        Arc::new(Self {
            backend: backend.clone(),
            hidden,
            last_pack: Mutex::default(),
        })
    }

    /// Returns the pack of the latest read. The errors of rustic_core do not always name it.
    pub fn last_pack(&self) -> Option<Id> {
        *self.last_pack.lock()
    }
}

impl ReadBackend for View {
    fn location(&self) -> String {
        self.backend.location()
    }

    fn list_with_size(&self, kind: FileType) -> RusticResult<Vec<(Id, u32)>> {
        let mut files = self.backend.list_with_size(kind)?;
        files.retain(|(id, _)| !self.hidden.contains(id));
        Ok(files)
    }

    fn read_full(&self, kind: FileType, id: &Id) -> RusticResult<Bytes> {
        self.backend.read_full(kind, id)
    }

    fn read_partial(
        &self,
        kind: FileType,
        id: &Id,
        cacheable: bool,
        offset: u32,
        length: u32,
    ) -> RusticResult<Bytes> {
        *self.last_pack.lock() = Some(*id);
        self.backend
            .read_partial(kind, id, cacheable, offset, length)
    }

    fn warmup_path(&self, kind: FileType, id: &Id) -> String {
        self.backend.warmup_path(kind, id)
    }
}

impl WriteBackend for View {
    fn write_bytes(
        &self,
        kind: FileType,
        id: &Id,
        cacheable: bool,
        content: BytesList,
    ) -> RusticResult<()> {
        self.backend.write_bytes(kind, id, cacheable, content)
    }

    fn remove(&self, kind: FileType, id: &Id, cacheable: bool) -> RusticResult<()> {
        self.backend.remove(kind, id, cacheable)
    }
}
