//! Packs layers and trees into tar archives.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use cri::IdMapping;
use flate2::write::GzEncoder;
use image_store::unpack::{OPAQUE, WHITEOUT};
use oci::Digest;
use sha2::{Digest as _, Sha256};

use crate::budget::{Budget, Meter};
use crate::error::{Context, LayerError};
use crate::layer::Layer;
use crate::mount_points;
use crate::stack::LayerStack;
use crate::tar_writer::TarWriter;
use crate::tree::{Kind, Metadata, Time, Tree, lookup};
use crate::walk::walk;

/// Level of gzip. Level 1 of zlib-rs is little faster, and its output a third larger.
const COMPRESSION_LEVEL: u32 = 2;

const BUFFER_BYTES: usize = 128 << 10;

/// Description of the archive that [`pack`] has written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PackedLayer {
    /// Digest of the compressed archive.
    pub digest: Digest,
    /// Digest of the uncompressed archive.
    pub diff_id: Digest,
    /// Size of the compressed archive in bytes.
    pub size: u64,
    /// Whether the layer changes nothing.
    pub is_empty: bool,
}

/// Writer that hashes and counts what passes through it.
struct Hashing<'a, W> {
    inner: W,
    hash: &'a mut Sha256,
    size: u64,
}

impl<W: Write> Write for Hashing<'_, W> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let length = self.inner.write(data)?;
        self.hash.update(&data[..length]);
        self.size += length as u64;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// Writes a layer as an OCI archive with gzip. The same files give the same bytes.
///
/// Modification times after `epoch` (`SOURCE_DATE_EPOCH`) are replaced by it. The budget's free
/// space refers to the layer's file system.
pub fn pack(
    layer: &Path,
    output: impl Write,
    epoch: Option<i64>,
    budget: &Budget,
) -> Result<PackedLayer, LayerError> {
    let meter = Meter::writing(budget, layer)?;
    let mut digest = Sha256::new();
    let mut diff_id = Sha256::new();
    let mut compressed = Hashing {
        inner: output,
        hash: &mut digest,
        size: 0,
    };
    let encoder = GzEncoder::new(&mut compressed, flate2::Compression::new(COMPRESSION_LEVEL));
    let plain = BufWriter::with_capacity(
        BUFFER_BYTES,
        Hashing {
            inner: encoder,
            hash: &mut diff_id,
            size: 0,
        },
    );
    let mut archive = TarWriter::new(plain, epoch, &meter);
    append_layer(
        &Layer::open(layer, None)?,
        &BTreeSet::new(),
        &mut archive,
        &meter,
    )?;
    let is_empty = archive.is_empty;
    let finish = || {
        archive
            .finish()?
            .into_inner()
            .map_err(io::IntoInnerError::into_error)?
            .inner
            .finish()?
            .flush()
    };
    finish().context("pack", Path::new(""))?;
    let size = compressed.size;
    let [digest, diff_id] = [digest, diff_id].map(|hash| Digest::from_hash(hash.finalize().into()));
    Ok(PackedLayer {
        digest,
        diff_id,
        size,
        is_empty,
    })
}

/// Writes the upper directory of a container as an uncompressed OCI layer, without changing it. The
/// arguments are the same as for [`crate::normalize`].
///
/// The container may be running. A file that it deletes meanwhile is left out, one that grows is
/// cut at the size that it had, and one that shrinks is an error.
pub fn pack_changes(
    upper: &Path,
    lower: &[PathBuf],
    mapping: Option<IdMapping>,
    mount_targets: &[PathBuf],
    output: impl Write,
    budget: &Budget,
) -> Result<(), LayerError> {
    let upper = Layer::open(upper, mapping)?;
    let meter = Meter::new(budget);
    let skipped = mount_points::find(&upper, &LayerStack::open(lower)?, mount_targets)?;
    write_plain(output, &meter, |archive| {
        append_layer(&upper, &skipped, archive, &meter)
    })
}

/// Writes all files of a tree as an uncompressed archive. Files may change meanwhile, as for
/// [`pack_changes`].
pub fn export(tree: &dyn Tree, output: impl Write, budget: &Budget) -> Result<(), LayerError> {
    let meter = Meter::new(budget);
    write_plain(output, &meter, |archive| {
        let visit = |path: &Path| {
            let Some(metadata) = lookup(tree, path)? else {
                return Ok(false);
            };
            let mut content: Box<dyn Read> = Box::new(io::empty());
            if metadata.kind == Kind::File {
                content = match tree.open(path) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
                    result => result.context("open", path)?,
                };
            }
            archive.append(path, &metadata, &mut content)?;
            Ok(metadata.is_dir())
        };
        walk(Path::new(""), &meter, |path| tree.read_dir(path), visit)
    })
}

/// Writes an uncompressed archive.
fn write_plain<W: Write>(
    output: W,
    meter: &Meter,
    append: impl FnOnce(&mut TarWriter<&mut BufWriter<W>>) -> Result<(), LayerError>,
) -> Result<(), LayerError> {
    let mut output = BufWriter::with_capacity(BUFFER_BYTES, output);
    let mut archive = TarWriter::new(&mut output, None, meter);
    let result = append(&mut archive).and_then(|()| {
        archive
            .finish()
            .and_then(Write::flush)
            .context("pack", Path::new(""))
    });
    // Dropping would write the buffer. Without that, the caller can report an early error instead
    // of an archive.
    drop(output.into_parts());
    result
}

fn append_layer(
    layer: &Layer,
    skipped: &BTreeSet<PathBuf>,
    archive: &mut TarWriter<impl Write>,
    meter: &Meter,
) -> Result<(), LayerError> {
    let marker = Metadata::file(0, 0, Time::default());
    let visit = |path: &Path| {
        let node = layer.find(path).context("read", path)?;
        if skipped.contains(path) {
            return Ok(false);
        }
        let (Some(node), Some(name)) = (node, path.file_name()) else {
            return Ok(false);
        };
        if name.as_bytes().starts_with(WHITEOUT.as_bytes()) {
            let detail = "an image cannot contain a file whose name begins with .wh., \
                          which marks a deletion; rename it";
            return Err(LayerError::invalid(path, detail));
        }
        if node.is_whiteout() {
            let name: OsString = [WHITEOUT.as_ref(), name].into_iter().collect();
            archive.append(&path.with_file_name(name), &marker, &mut io::empty())?;
            return Ok(false);
        }
        let metadata = node.metadata().context("read", path)?;
        if metadata.kind == Kind::File {
            archive.append(path, &metadata, &mut node.open().context("open", path)?)?;
        } else {
            archive.append(path, &metadata, &mut io::empty())?;
        }
        if node.is_opaque().context("read", path)? {
            archive.append(&path.join(OPAQUE), &marker, &mut io::empty())?;
        }
        Ok(metadata.is_dir())
    };
    walk(Path::new(""), meter, |path| layer.names(path), visit)
}
