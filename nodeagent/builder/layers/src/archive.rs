//! Unpacks the tar archives of `ADD`.
//!
//! Unlike a layer, such an archive has no whiteouts, and its paths lead through the symlinks of lower layers. As in
//! Docker, the destination is the root for all of them.

use std::ffi::OsStr;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use image_store::unpack::headers::{self, Recording, RecordingReader};
use tar::{EntryType, Header};

use crate::budget::Meter;
use crate::error::{Context, LayerError};
use crate::layer::is_acl;
use crate::owner::Owner;
use crate::tree::{Kind, Metadata, Time, clean, parent, resolve_below};
use crate::writer::LayerWriter;

const BLOCK_BYTES: usize = 512;

/// Maximum number of bytes that are read after the last entry.
const MAX_PADDING_BYTES: u64 = 1 << 20;

/// Maximum memory of the xz decoder, which is also the largest window of zstd. `xz -9` needs 65 MiB.
const MAX_XZ_KIB: u32 = 128 << 10;

/// Reader that ends when the operation is cancelled. A decoder can read much input without any output.
struct Cancellable<'a, R>(R, &'a Meter<'a>);

impl<R: Read> Read for Cancellable<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.1.progress(0).map_err(io::Error::other)?;
        self.0.read(buffer)
    }
}

/// Decoder with the memory that is counted for it.
struct Counted<R, M> {
    decoder: R,
    _memory: M,
}

impl<R: Read, M> Read for Counted<R, M> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.decoder.read(buffer)
    }
}

/// Waits for the memory that a decoder may take once it reads.
fn counted<'a>(decoder: impl Read + 'a, meter: &Meter<'a>) -> io::Result<Box<dyn Read + 'a>> {
    let memory = meter
        .hold_decoder(u64::from(MAX_XZ_KIB) << 10)
        .map_err(io::Error::other)?;
    Ok(Box::new(Counted {
        decoder,
        _memory: memory,
    }))
}

/// Returns the uncompressed content of a file if it is a tar archive. As in Docker, only the content decides.
pub(crate) fn detect<'a>(
    file: Box<dyn Read + 'a>,
    meter: &'a Meter<'a>,
) -> io::Result<Option<Box<dyn Read + 'a>>> {
    let mut file = BufReader::with_capacity(128 << 10, Cancellable(file, meter));
    let mut plain: Box<dyn Read + 'a> = match file.fill_buf()? {
        [0x1f, 0x8b, 0x08, ..] => Box::new(flate2::bufread::MultiGzDecoder::new(file)),
        [b'B', b'Z', b'h', b'1'..=b'9', ..] => Box::new(bzip2::bufread::MultiBzDecoder::new(file)),
        [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => counted(
            lzma_rust2::XzReader::new_mem_limit(file, true, MAX_XZ_KIB),
            meter,
        )?,
        head if head.starts_with(image_store::zstd::MAGIC) => {
            counted(image_store::zstd::ZstdReader::new(file)?, meter)?
        }
        // Skippable frame of zstd, with which pzstd begins.
        [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
            counted(image_store::zstd::ZstdReader::new(file)?, meter)?
        }
        _ => Box::new(file),
    };
    let mut block = [0; BLOCK_BYTES];
    match plain.read_exact(&mut block) {
        Ok(()) => {}
        // These say nothing about the content: it may well be an archive.
        Err(error)
            if error.raw_os_error().is_some()
                || error.kind() == io::ErrorKind::OutOfMemory
                || error
                    .get_ref()
                    .is_some_and(|cause| cause.is::<LayerError>()) =>
        {
            return Err(error);
        }
        Err(_) => return Ok(None),
    }
    let mut header = Header::from_byte_slice(&block).clone();
    let checksum = header.cksum().ok();
    header.set_cksum();
    if checksum != header.cksum().ok() {
        return Ok(None);
    }
    Ok(Some(Box::new(BufReader::with_capacity(
        64 << 10,
        Cursor::new(block).chain(plain),
    ))))
}

/// Unpacks the archive that was read from `source` into the existing directory `root`.
pub(crate) fn unpack(
    archive: impl Read,
    source: &Path,
    root: &Path,
    owner: Option<Owner>,
    writer: &mut LayerWriter,
) -> Result<(), LayerError> {
    let recording = Recording::new(Some(Vec::new()));
    let mut archive = tar::Archive::new(RecordingReader {
        inner: archive,
        recording: &recording,
    });
    let mut unpacker = Unpacker {
        root,
        owner,
        writer,
        directory: None,
    };
    for entry in archive.entries().context("unpack", source)? {
        let mut entry = entry.context("unpack", source)?;
        let recorded = recording.take().unwrap_or_default();
        let meter = unpacker.writer.meter;
        meter.content(recorded.len() as u64)?;
        let unread = unpacker.unpack(&mut entry, &recorded)?;
        meter.copy(source, unread, &mut entry, &mut io::sink())?;
        recording.replace(Some(Vec::new()));
    }
    // A decoder verifies its checksum at the end of the stream, which comes after some padding.
    let mut rest = archive.into_inner().inner.take(MAX_PADDING_BYTES);
    match io::copy(&mut rest, &mut io::sink()) {
        // Zeros after the compressed stream, which tar writes to pipes.
        Err(error) if is_trailing_garbage(&error) => Ok(()),
        result => result.map(drop).context("unpack", source),
    }
}

/// Whether a decoder has found no further stream. They tell that from a wrong checksum only in their message.
fn is_trailing_garbage(error: &io::Error) -> bool {
    let message = error.to_string();
    [
        "invalid gzip header",
        "bz2 header missing",
        "Unknown frame descriptor",
    ]
    .iter()
    .any(|text| message.contains(text))
}

/// Key and value of a PAX record.
type Record<'a> = (&'a [u8], &'a [u8]);

fn record<'a>(records: &[Record<'a>], key: &str) -> Option<&'a [u8]> {
    records
        .iter()
        .rfind(|record| record.0 == key.as_bytes())
        .map(|record| record.1)
}

/// Returns the whole part of a number in a PAX record.
fn number<T: std::str::FromStr>(records: &[Record], key: &str) -> Option<T> {
    str::from_utf8(record(records, key)?)
        .ok()?
        .split('.')
        .next()?
        .parse()
        .ok()
}

fn to_path(bytes: &[u8]) -> PathBuf {
    OsStr::from_bytes(bytes).into()
}

struct Unpacker<'a, 'w> {
    root: &'a Path,
    owner: Option<Owner>,
    writer: &'a mut LayerWriter<'w>,
    /// Directory of the last entry, as the archive names it and resolved.
    directory: Option<(PathBuf, PathBuf)>,
}

impl Unpacker<'_, '_> {
    /// Writes an entry. Returns the number of bytes of its content that were not read.
    fn unpack(
        &mut self,
        entry: &mut tar::Entry<impl Read>,
        recorded: &[u8],
    ) -> Result<u64, LayerError> {
        let records = &headers::records(recorded);
        let name = to_path(record(records, "path").unwrap_or(&entry.path_bytes()));
        let link = entry.link_name_bytes().unwrap_or_default();
        let link = to_path(record(records, "linkpath").unwrap_or(&link));
        let header = entry.header();
        if header.entry_type() == EntryType::XGlobalHeader
            || self.confine(&name)?.as_os_str().is_empty()
        {
            self.writer.meter.entry(self.root)?;
            return Ok(entry.size());
        }
        let path = self.place(&name)?;
        let device = |field: io::Result<Option<u32>>| field.ok().flatten().unwrap_or(0);
        let major = device(header.device_major());
        let minor = device(header.device_minor());
        let kind = match header.entry_type() {
            _ if records
                .iter()
                .any(|record| record.0.starts_with(b"GNU.sparse.")) =>
            {
                let detail = "sparse files in PAX archives are not supported; create the archive without --sparse";
                return Err(LayerError::invalid(&path, detail));
            }
            EntryType::Link => {
                let original = self.confine(&link)?;
                let directory = resolve_below(&self.writer.view, self.root, parent(&original))?;
                self.writer.hard_link(
                    &directory.join(original.file_name().unwrap_or_default()),
                    &path,
                )?;
                return Ok(entry.size());
            }
            EntryType::Directory => Kind::Directory,
            // The format of Unix V7 has no type for directories.
            EntryType::Regular if name.as_os_str().as_bytes().ends_with(b"/") => Kind::Directory,
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => Kind::File,
            EntryType::Symlink => Kind::Symlink(link),
            EntryType::Fifo => Kind::Fifo,
            EntryType::Char => Kind::CharDevice(major, minor),
            EntryType::Block => Kind::BlockDevice(major, minor),
            other => {
                return Err(LayerError::invalid(
                    &path,
                    format!("unsupported type of entry {other:?}"),
                ));
            }
        };
        let (size, unread) = if kind == Kind::File {
            (entry.size(), 0)
        } else {
            (0, entry.size())
        };
        let xattrs = headers::attributes(recorded)
            .into_iter()
            .filter(|(name, _)| !is_acl(OsStr::from_bytes(name)));
        let xattrs = xattrs
            .map(|(name, value)| (OsStr::from_bytes(name).to_owned(), value.to_vec()))
            .collect();
        let metadata = Metadata {
            kind,
            size,
            xattrs,
            ..self.metadata(header, records, &path)?
        };
        self.writer.write(&path, &metadata, entry)?;
        Ok(unread)
    }

    /// Blank fields count as 0, because some tools leave out those that are not relevant.
    fn metadata(
        &self,
        header: &Header,
        records: &[Record],
        path: &Path,
    ) -> Result<Metadata, LayerError> {
        let id = |key, field: io::Result<u64>| {
            let id = number(records, key).or(field.ok()).unwrap_or(0);
            let valid = u32::try_from(id).ok().filter(|id| *id != u32::MAX);
            valid.ok_or_else(|| LayerError::invalid(path, format!("the {key} {id} is too large")))
        };
        let Owner { uid, gid } = match self.owner {
            Some(owner) => owner,
            None => Owner {
                uid: id("uid", header.uid())?,
                gid: id("gid", header.gid())?,
            },
        };
        let seconds =
            number(records, "mtime").unwrap_or_else(|| header.mtime().unwrap_or(0) as i64);
        let file = Metadata::file(
            header.mode().unwrap_or(0) & 0o7777,
            0,
            Time { seconds, nanos: 0 },
        );
        Ok(Metadata { uid, gid, ..file })
    }

    /// Returns a name of the archive relative to the destination.
    fn confine(&self, name: &Path) -> Result<PathBuf, LayerError> {
        let depth = name
            .components()
            .try_fold(0usize, |depth, component| match component {
                Component::Normal(_) => Some(depth + 1),
                Component::ParentDir => depth.checked_sub(1),
                _ => Some(depth),
            });
        let detail = || format!("the archive's entry {name:?} is outside of this destination");
        depth
            .map(|_| clean(name))
            .ok_or_else(|| LayerError::invalid(self.root, detail()))
    }

    /// Returns the path at which an entry is written, and creates its missing parents.
    fn place(&mut self, name: &Path) -> Result<PathBuf, LayerError> {
        let name = clean(name);
        let directory = match self
            .directory
            .take()
            .filter(|(last, _)| last == parent(&name))
        {
            Some((_, directory)) => directory,
            None => {
                let directory = resolve_below(&self.writer.view, self.root, parent(&name))?;
                self.writer.create_directories(&directory, None)?;
                directory
            }
        };
        let path = directory.join(name.file_name().unwrap_or_default());
        self.directory = Some((parent(&name).to_owned(), directory));
        Ok(path)
    }
}
