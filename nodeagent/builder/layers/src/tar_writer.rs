//! Writes tar archives that depend only on the files: GNU headers, and PAX records for extended attributes.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use tar::{EntryType, Header};

use crate::budget::Meter;
use crate::error::{Context, LayerError};
use crate::layer::is_acl;
use crate::tree::{Kind, Metadata, Xattrs};

const BLOCK_BYTES: usize = 512;

/// Size of the fields for the name and the link in a header.
const NAME_BYTES: usize = 100;

pub(crate) struct TarWriter<'a, W> {
    output: W,
    meter: &'a Meter<'a>,
    /// Latest modification time.
    epoch: Option<i64>,
    /// First name of each file with several.
    links: BTreeMap<(u64, u64), PathBuf>,
    pub is_empty: bool,
}

impl<'a, W: Write> TarWriter<'a, W> {
    pub fn new(output: W, epoch: Option<i64>, meter: &'a Meter<'a>) -> Self {
        TarWriter {
            output,
            meter,
            epoch,
            links: BTreeMap::new(),
            is_empty: true,
        }
    }

    /// Appends a file. `content` is only read for the first name of a regular file.
    pub fn append(
        &mut self,
        path: &Path,
        metadata: &Metadata,
        content: &mut dyn Read,
    ) -> Result<(), LayerError> {
        let original = metadata
            .inode
            .and_then(|inode| self.links.get(&inode))
            .cloned();
        let (entry_type, link, device) = match (&original, &metadata.kind) {
            (_, Kind::Socket) => return Ok(()),
            (Some(original), _) => (EntryType::Link, Some(original), (0, 0)),
            (_, Kind::File) => (EntryType::Regular, None, (0, 0)),
            (_, Kind::Directory) => (EntryType::Directory, None, (0, 0)),
            (_, Kind::Symlink(target)) => (EntryType::Symlink, Some(target), (0, 0)),
            (_, Kind::Fifo) => (EntryType::Fifo, None, (0, 0)),
            (_, Kind::CharDevice(major, minor)) => (EntryType::Char, None, (*major, *minor)),
            (_, Kind::BlockDevice(major, minor)) => (EntryType::Block, None, (*major, *minor)),
        };
        if let (Some(inode), None) = (metadata.inode, &original) {
            self.meter.hold(path.as_os_str().len())?;
            self.links.insert(inode, path.to_owned());
        }
        let size = if entry_type == EntryType::Regular {
            metadata.size
        } else {
            0
        };
        let mut header = new_header(entry_type, size);
        header.set_mode(metadata.mode);
        header.set_uid(metadata.uid.into());
        header.set_gid(metadata.gid.into());
        header.set_mtime(
            metadata
                .mtime
                .seconds
                .min(self.epoch.unwrap_or(i64::MAX))
                .max(0) as u64,
        );
        header
            .set_device_major(device.0)
            .and_then(|()| header.set_device_minor(device.1))
            .context("pack", path)?;
        let name = [
            path.as_os_str().as_bytes(),
            if metadata.is_dir() { b"/" } else { b"" },
        ]
        .concat();
        let link = link
            .map(|link| link.as_os_str().as_bytes())
            .unwrap_or_default();
        if metadata
            .xattrs
            .keys()
            .any(|name| name.as_bytes().contains(&b'='))
        {
            return Err(LayerError::invalid(
                path,
                "an archive cannot have an extended attribute with = in its name",
            ));
        }
        self.is_empty = false;
        let mut xattrs = metadata.xattrs.clone();
        xattrs.retain(|name, _| !is_acl(name));
        self.write_headers(header, &name, link, &xattrs)
            .context("pack", path)?;
        self.meter.copy(path, size, content, &mut self.output)?;
        self.pad(size).context("pack", path)
    }

    fn write_headers(
        &mut self,
        mut header: Header,
        name: &[u8],
        link: &[u8],
        xattrs: &Xattrs,
    ) -> io::Result<()> {
        if !xattrs.is_empty() {
            self.write_extension(EntryType::XHeader, b"././@PaxHeader", &pax_records(xattrs))?;
        }
        for (entry_type, text) in [
            (EntryType::GNULongName, name),
            (EntryType::GNULongLink, link),
        ] {
            if text.len() > NAME_BYTES {
                self.write_extension(entry_type, b"././@LongLink", &[text, b"\0"].concat())?;
            }
        }
        fill(&mut header.as_old_mut().linkname, link);
        self.write_header(header, name)
    }

    fn write_extension(
        &mut self,
        entry_type: EntryType,
        name: &[u8],
        data: &[u8],
    ) -> io::Result<()> {
        let mut header = new_header(entry_type, data.len() as u64);
        if entry_type == EntryType::XHeader {
            // The magic number and version of POSIX.
            header.as_mut_bytes()[257..265].copy_from_slice(b"ustar\x0000");
        }
        self.write_header(header, name)?;
        self.output.write_all(data)?;
        self.pad(data.len() as u64)
    }

    fn write_header(&mut self, mut header: Header, name: &[u8]) -> io::Result<()> {
        fill(&mut header.as_old_mut().name, name);
        header.set_cksum();
        self.output.write_all(header.as_bytes())
    }

    fn pad(&mut self, size: u64) -> io::Result<()> {
        let length = size.next_multiple_of(BLOCK_BYTES as u64) - size;
        self.output.write_all(&[0; BLOCK_BYTES][..length as usize])
    }

    /// Ends the archive.
    pub fn finish(mut self) -> io::Result<W> {
        self.output.write_all(&[0; 2 * BLOCK_BYTES])?;
        Ok(self.output)
    }
}

fn new_header(entry_type: EntryType, size: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(entry_type);
    header.set_size(size);
    header.set_mode(0);
    header.set_uid(0);
    header.set_gid(0);
    header
}

/// Writes as much of `text` as fits. The setters of the crate `tar` would normalize the targets of symlinks.
fn fill(field: &mut [u8; NAME_BYTES], text: &[u8]) {
    let length = text.len().min(NAME_BYTES);
    field[..length].copy_from_slice(&text[..length]);
}

fn pax_records(xattrs: &Xattrs) -> Vec<u8> {
    let mut records = Vec::new();
    for (name, value) in xattrs {
        let rest = [b" SCHILY.xattr.", name.as_bytes(), b"=", value, b"\n"].concat();
        // The length includes its own digits.
        let digits = |length: usize| length.to_string().len();
        records.extend(
            (rest.len() + digits(rest.len() + digits(rest.len())))
                .to_string()
                .into_bytes(),
        );
        records.extend(rest);
    }
    records
}
