//! Turns tar files into compressed layers.

use std::io::{self, BufWriter, Read, Write};

use anyhow::{Context as _, Result};
use flate2::Compression;
use flate2::write::GzEncoder;
use indicatif::ProgressBar;
use oci::{Descriptor, Digest, media_type};
use sha2::{Digest as _, Sha256};

use super::spool::Slice;

/// Two to three times as fast as the default level, for layers that are a few percent larger.
const GZIP_LEVEL: Compression = Compression::new(2);

/// Compressed layer in a local file.
#[derive(Clone)]
pub struct Layer {
    /// Descriptor of `content`.
    pub descriptor: Descriptor,
    /// Digest of the uncompressed tar file.
    pub diff_id: Digest,
    /// The compressed tar file.
    pub content: Slice,
}

/// Reader that hashes what it reads, and copies it to a writer.
struct Tee<R, W> {
    reader: R,
    hash: Sha256,
    writer: W,
}

impl<R: Read, W: Write> Read for Tee<R, W> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.reader.read(buffer)?;
        self.hash.update(&buffer[..count]);
        self.writer.write_all(&buffer[..count])?;
        Ok(count)
    }
}

/// Checks a tar file. If it is not compressed, appends it to `spool` with gzip. Blocks.
pub fn prepare(tar: &Slice, spool: &mut Slice, bar: &ProgressBar) -> Result<Layer> {
    let reader = bar.wrap_read(tar.decompressed()?);
    let (media_type, diff_id, content) = match tar.layer_type()? {
        media_type::OCI_LAYER => {
            let mut diff_id = Digest::of(b"");
            let content = spool.append(|spool| {
                let mut encoder =
                    BufWriter::with_capacity(1 << 16, GzEncoder::new(spool, GZIP_LEVEL));
                diff_id = check_tar(reader, &mut encoder)?;
                encoder
                    .into_inner()
                    .map_err(io::IntoInnerError::into_error)?
                    .finish()?;
                Ok(())
            })?;
            (media_type::OCI_LAYER_GZIP, diff_id, content)
        }
        compressed => (compressed, check_tar(reader, io::sink())?, tar.clone()),
    };
    let descriptor = Descriptor::new(media_type, content.digest()?, content.size());
    Ok(Layer {
        descriptor,
        diff_id,
        content,
    })
}

/// Reads all entries of a tar file, copies it to `writer`, and returns its digest.
fn check_tar(reader: impl Read, writer: impl Write) -> Result<Digest> {
    let mut archive = tar::Archive::new(Tee {
        reader,
        hash: Sha256::new(),
        writer,
    });
    archive
        .entries()?
        .try_for_each(|entry| entry.map(drop))
        .context("cannot read it as a tar file")?;
    let mut tee = archive.into_inner();
    io::copy(&mut tee, &mut io::sink())?;
    Ok(Digest::from_hash(tee.hash.finalize().into()))
}
