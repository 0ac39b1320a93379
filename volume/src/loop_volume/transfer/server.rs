//! Executes the requests of one client on the volumes of a node.

use std::io::{self, BufReader, BufWriter, ErrorKind, Read, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use transfer::VolumeId;
use transfer::message::{Request, Response, receive, send};

use super::reader::Reader;
use super::writer::Writer;
use crate::ext4::Identity;
use crate::loop_volume::{self, Freezer, LoopVolume};

/// Node whose volumes are served.
pub struct Node<'a> {
    /// Directory of the node.
    pub dir: &'a Path,
    /// Freezer of the node.
    pub freezer: &'a Freezer,
    /// Fails unless the disk has room for this many more bytes.
    pub require_space: &'a (dyn Fn(u64) -> io::Result<()> + Sync),
    /// Like `require_space`, for the temporary copies of a backup.
    pub require_copy_space: &'a (dyn Fn(u64) -> io::Result<()> + Sync),
    /// Like `require_space`, but frees nothing.
    pub check_space: &'a (dyn Fn(u64) -> io::Result<()> + Sync),
    /// Returns the identity of a new file system.
    pub new_identity: fn() -> Identity,
    /// Called when a volume was created or renamed, for the pods that wait for it.
    pub on_new_volume: &'a (dyn Fn() + Sync),
}

struct Session<'a> {
    node: &'a Node<'a>,
    reader: Option<Reader>,
    /// Volume that is being created, or the first error of a request without a response.
    writer: Result<Writer, WriterError>,
}

/// Reason why a session has no volume to write to.
#[derive(Clone, Debug, thiserror::Error)]
enum WriterError {
    #[error("no volume is being created")]
    NotCreated,
    #[error("cannot write the files: {0}")]
    Failed(Arc<io::Error>),
}

/// Serves a client until its stream ends.
///
/// # Errors
/// When the stream fails or has invalid messages. Other errors are sent to the client.
pub fn serve(node: &Node, input: impl Read, output: impl Write) -> io::Result<()> {
    let mut input = BufReader::new(input);
    let mut output = BufWriter::new(output);
    let mut session = Session {
        node,
        reader: None,
        writer: Err(WriterError::NotCreated),
    };

    loop {
        let (request, data) = match receive(&mut input) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(()),
            frame => frame?,
        };

        match session.execute(request, &data, &mut output) {
            Ok(None) => continue,
            Ok(Some((response, data))) => send(&mut output, &response, &data)?,
            Err(error) if error.kind() == ErrorKind::ResourceBusy => {
                send(&mut output, &Response::Busy(error.to_string()), &[])?;
            }
            Err(error) => send(&mut output, &Response::Failed(error.to_string()), &[])?,
        }
        output.flush()?;
    }
}

impl Session<'_> {
    /// Executes a request, and returns its last response with the data. Returns `None` for a
    /// request that has no response.
    fn execute(
        &mut self,
        request: Request,
        data: &[u8],
        output: &mut impl Write,
    ) -> io::Result<Option<(Response, Vec<u8>)>> {
        match request {
            Request::Exists(volume) => {
                let exists = self.volume(&volume)?.size()?.is_some();
                return Ok(Some((Response::Exists(exists), Vec::new())));
            }
            Request::CheckSpace { bytes } => (self.node.check_space)(bytes)?,
            Request::SetAside { volume, name } => {
                // The reader would keep the volume attached.
                self.reader = None;
                self.volume(&volume)?
                    .set_aside(&self.volume(&VolumeId { name, ..volume })?)?;
            }
            Request::ListReplaced(volume) => {
                let numbers = self.replaced(&volume)?;
                return Ok(Some((Response::Replaced(numbers), Vec::new())));
            }
            Request::Recover { volume, number } => {
                self.volume(&volume)?.recover(number)?;
                (self.node.on_new_volume)();
            }
            Request::ExportState { volume, number } => {
                let node = self.node;
                loop_volume::replication::export_state(
                    node.dir,
                    &volume,
                    number,
                    node.require_space,
                )?;
            }
            Request::Rename { volume, name } => {
                self.reader = None;
                self.volume(&volume)?
                    .rename(&self.volume(&VolumeId { name, ..volume })?)?;
                (self.node.on_new_volume)();
            }
            Request::Delete(volume) => {
                // The reader would keep the volume attached.
                self.reader = None;
                self.volume(&volume)?.delete()?;
            }
            Request::List {
                volumes,
                freeze_timeout,
            } => self.list(&volumes, freeze_timeout, output)?,
            Request::Read {
                volume,
                entry,
                offset,
            } => {
                let reader = self.reader.as_ref().ok_or(ErrorKind::InvalidInput)?;
                let response = match reader.read(volume, entry, offset)? {
                    Some(data) => (Response::Done, data),
                    None => (Response::Changed, Vec::new()),
                };
                return Ok(Some(response));
            }
            Request::Create {
                volume,
                size,
                replace,
            } => {
                self.writer = Err(WriterError::NotCreated);
                let volume = self.volume(&volume)?;
                (self.node.require_space)(volume.bytes_to_restore(size)?)?;
                let identity = (self.node.new_identity)();
                self.writer = Ok(Writer::create(volume, size, replace, &identity)?);
            }
            Request::Add(entry) => return self.with_writer(|writer| writer.add(entry)),
            Request::Link { path, existing } => {
                return self.with_writer(|writer| writer.link(&path, &existing));
            }
            Request::Append => return self.with_writer(|writer| writer.append(data)),
            Request::Check => {
                if let Err(error) = &self.writer {
                    return Err(io::Error::other(error.clone()));
                }
            }
            Request::Commit => {
                std::mem::replace(&mut self.writer, Err(WriterError::NotCreated))
                    .map_err(io::Error::other)?
                    .commit()?;
                (self.node.on_new_volume)();
            }
        }

        Ok(Some((Response::Done, Vec::new())))
    }

    fn list(
        &mut self,
        ids: &[VolumeId],
        freeze_timeout: Duration,
        output: &mut impl Write,
    ) -> io::Result<()> {
        let volumes = ids
            .iter()
            .map(|id| self.volume(id))
            .collect::<io::Result<Vec<_>>>()?;

        // Reuse the reader of the same volumes, which knows the time of their first listing.
        let reader = match self
            .reader
            .take()
            .filter(|reader| reader.has_opened(&volumes))
        {
            Some(reader) => reader,
            None => Reader::open(volumes)?,
        };

        for listing in self.reader.insert(reader).list(self.node, freeze_timeout)? {
            send(output, &Response::Volume(listing.size), &[])?;
            for entry in &listing.entries {
                send(output, &Response::Entry(entry.clone()), &[])?;
            }
        }

        Ok(())
    }

    /// Returns the numbers of the replaced and kept files of a volume, the oldest first.
    fn replaced(&self, id: &VolumeId) -> io::Result<Vec<u64>> {
        let mut numbers = self.volume(id)?.replaced()?;
        let files = loop_volume::list(self.node.dir)?;
        numbers.extend(
            files
                .iter()
                .filter_map(|file| id.kept_number(file.path().file_stem()?.to_str()?)),
        );
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// Executes a request without a response. An error discards the new volume.
    fn with_writer<T>(
        &mut self,
        work: impl FnOnce(&mut Writer) -> io::Result<()>,
    ) -> io::Result<Option<T>> {
        if let Ok(writer) = &mut self.writer
            && let Err(error) = writer
                .make_room(self.node.require_space)
                .and_then(|()| work(writer))
        {
            self.writer = Err(WriterError::Failed(Arc::new(error)));
        }
        Ok(None)
    }

    fn volume(&self, id: &VolumeId) -> io::Result<LoopVolume> {
        LoopVolume::new(self.node.dir, &id.name, id.content)
    }
}
