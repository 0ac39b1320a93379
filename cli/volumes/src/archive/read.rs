//! Reads and validates the entries of a tar archive.

use std::cell::Cell;
use std::io::{self, ErrorKind, Read};
use std::path::{Component, Path, PathBuf};

use kubectl::report;
use tar::EntryType;

use super::{Entry, Visitor, XATTR_RECORD, is_portable, is_reserved};

/// Maximum number of bytes between the contents of two files. They are read into memory.
const MAX_HEADER_BYTES: u64 = 4 << 20;

/// Reader that fails after a number of bytes, and at the end of its input. The crate `tar` would
/// accept an archive that is cut off between two entries.
struct StrictReader<'a> {
    input: &'a mut dyn Read,
    remaining: &'a Cell<u64>,
}

/// Visits the entries of an archive, except for reserved names, and reads the input to its end.
///
/// # Errors
/// If the archive is invalid or incomplete, if a path has `..`, or if `visit` fails.
pub fn read(input: &mut dyn Read, visit: &mut Visitor<'_>) -> io::Result<()> {
    let remaining = Cell::new(MAX_HEADER_BYTES);
    let mut archive = tar::Archive::new(StrictReader {
        input,
        remaining: &remaining,
    });
    for member in archive.entries()? {
        let mut member = member?;
        if member.header().entry_type().is_pax_global_extensions() {
            continue;
        }

        let entry = describe(&mut member)?;
        remaining.set(u64::MAX);
        if !is_reserved(&entry.path) {
            visit(&entry, &mut member)?;
        }
        io::copy(&mut member, &mut io::sink())?;
        remaining.set(MAX_HEADER_BYTES);
    }

    // A checksum of the stream follows the padding of the archive.
    io::copy(archive.into_inner().input, &mut io::sink())?;
    Ok(())
}

fn describe(member: &mut tar::Entry<'_, StrictReader<'_>>) -> io::Result<Entry> {
    let mut entry = Entry::from_header(member.header())?;
    entry.path = relative(&member.path()?)?;
    let unsupported = |path: &Path| invalid(format!("{path:?} has an unsupported type"));
    match (entry.kind, member.link_name()?) {
        (EntryType::Directory, _) => {}
        _ if entry.is_root() => return Err(invalid("its root is not a directory".to_owned())),
        (EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse, _) => {
            entry.kind = EntryType::Regular;
            entry.size = member.size();
        }
        (EntryType::Symlink, Some(target)) => entry.link = Some(target.into_owned()),
        (EntryType::Link, Some(target)) => entry.link = Some(relative(&target)?),
        (EntryType::Fifo | EntryType::Char | EntryType::Block, _) => {}
        _ => return Err(unsupported(&entry.path)),
    }

    for record in member.pax_extensions()?.into_iter().flatten() {
        let Ok(record) = record else {
            report!(
                "warning: an extended attribute of {:?} is unreadable",
                entry.path
            );
            continue;
        };
        let key = String::from_utf8_lossy(record.key_bytes());
        // The content of such a file is a map of its holes, followed by the data.
        if key.starts_with("GNU.sparse.") {
            return Err(unsupported(&entry.path));
        }
        if let Some(name) = key.strip_prefix(XATTR_RECORD)
            && is_portable(name)
        {
            entry
                .attributes
                .push((name.to_owned(), record.value_bytes().to_vec()));
        }
    }
    Ok(entry)
}

/// Returns a path without a leading `/` or `./`.
fn relative(path: &Path) -> io::Result<PathBuf> {
    let mut names = PathBuf::new();
    for component in path.components() {
        match component {
            Component::RootDir | Component::CurDir => {}
            // On Windows, a name such as `C:` would replace the path that it is joined to.
            Component::Normal(name) if Path::new(name).components().eq([component]) => {
                names.push(name);
            }
            _ => return Err(invalid(format!("{path:?} is outside of its root"))),
        }
    }
    Ok(names)
}

fn invalid(reason: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("invalid archive: {reason}"))
}

// === impl StrictReader ===

impl Read for StrictReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        if count == 0 && !buffer.is_empty() {
            return Err(invalid("it is incomplete".to_owned()));
        }

        let Some(remaining) = self.remaining.get().checked_sub(count as u64) else {
            return Err(invalid("a header is too long".to_owned()));
        };
        self.remaining.set(remaining);
        Ok(count)
    }
}
