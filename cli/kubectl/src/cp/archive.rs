//! Writes and reads the archives of `cp`.
//!
//! An archive from a container is not trusted, because its `tar` can be any program (CVE-2019-1002101, CVE-2019-11246).
//! Files are created only below the destination, and without their owners.

use std::cell::Cell;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Component, Path, PathBuf};

use tar::{Archive, Builder, EntryType};

/// Maximum number of bytes between the contents of two files. The names in them are read into memory.
const MAX_HEADER_BYTES: u64 = 1 << 20;

/// Reader that fails after a number of bytes, which can be changed while it is used.
struct LimitedReader<'a, R> {
    inner: R,
    remaining: &'a Cell<u64>,
}

/// Writes an archive in which the file or directory `source` is called `name`. Symbolic links are not followed.
///
/// Without `all_directories`, only empty directories get an entry, so that existing ones keep their owner and mode.
pub fn pack(
    source: &Path,
    name: &Path,
    all_directories: bool,
    output: impl Write,
) -> io::Result<()> {
    let mut builder = Builder::new(output);
    builder.follow_symlinks(false);
    // The tar of BusyBox cannot read sparse files.
    builder.sparse(false);
    append(&mut builder, source, name, all_directories)?;
    builder.finish()
}

fn append(
    builder: &mut Builder<impl Write>,
    path: &Path,
    name: &Path,
    all_directories: bool,
) -> io::Result<()> {
    let mut children = Vec::new();
    if fs::symlink_metadata(path).map_err(in_file(path))?.is_dir() {
        children = fs::read_dir(path)
            .and_then(Iterator::collect)
            .map_err(in_file(path))?;
    }
    // `.` is the directory that the archive is extracted into.
    if (children.is_empty() || all_directories) && name != Path::new(".") {
        builder
            .append_path_with_name(path, name)
            .map_err(in_file(path))?;
    }
    children.iter().try_for_each(|child| {
        append(
            builder,
            &child.path(),
            &name.join(child.file_name()),
            all_directories,
        )
    })
}

/// Extracts the output of `tar cf - SOURCE`, so that `source` becomes `destination`. Calls `warn` for skipped entries.
///
/// It creates only directories and regular files, and ignores their modes.
pub fn unpack(
    input: impl Read,
    source: &str,
    destination: &Path,
    mut warn: impl FnMut(String),
) -> io::Result<()> {
    let prefix = name_in_archive(source);
    let remaining = Cell::new(MAX_HEADER_BYTES);
    let mut archive = Archive::new(LimitedReader {
        inner: input,
        remaining: &remaining,
    });
    for entry in archive.entries()? {
        let mut entry = entry?;
        let name: PathBuf = entry
            .path()?
            .components()
            .filter(|part| !is_root_or_current(part))
            .collect();
        let Ok(relative) = name.strip_prefix(&prefix) else {
            return Err(io::Error::other(format!(
                "tar contents corrupted: {name:?} was not requested"
            )));
        };
        let path: PathBuf = destination
            .components()
            .chain(relative.components())
            .collect();
        match entry.header().entry_type() {
            _ if !stays_below(destination, relative) => {
                warn(format!(
                    "file {path:?} is outside target destination, skipping"
                ));
            }
            EntryType::Directory => fs::create_dir_all(&path).map_err(in_file(&path))?,
            EntryType::Regular | EntryType::Continuous => {
                remaining.set(u64::MAX);
                let size = entry.size();
                write_file(&path, &mut entry, size).map_err(in_file(&path))?;
            }
            EntryType::Symlink => {
                let target = entry.link_name()?.unwrap_or_default();
                warn(format!("skipping symlink: {path:?} -> {target:?}"));
            }
            EntryType::Link => warn(format!("skipping hard link: {path:?}")),
            _ => warn(format!("skipping special file: {path:?}")),
        }
        remaining.set(MAX_HEADER_BYTES);
    }
    Ok(())
}

/// Extracts an archive into a new directory, with links, permissions and times.
pub fn extract(input: impl Read, directory: &Path) -> io::Result<()> {
    fs::create_dir(directory)?;
    let remaining = Cell::new(MAX_HEADER_BYTES);
    let mut archive = Archive::new(LimitedReader {
        inner: input,
        remaining: &remaining,
    });
    for entry in archive.entries()? {
        let mut entry = entry?;
        let name: PathBuf = entry
            .path()?
            .components()
            .filter(|part| !is_root_or_current(part))
            .collect();
        remaining.set(u64::MAX);
        match entry.header().entry_type() {
            EntryType::Char | EntryType::Block | EntryType::Fifo => {
                report!("warning: skipping special file: {name:?}")
            }
            // With its own mode, it could not be filled.
            EntryType::Directory
                if entry.header().mode()? & 0o700 != 0o700 && stays_below(directory, &name) =>
            {
                fs::create_dir_all(directory.join(name))?;
            }
            _ => _ = entry.unpack_in(directory)?,
        }
        remaining.set(MAX_HEADER_BYTES);
    }
    Ok(())
}

/// Renames `source` to `destination`, or merges them if both are directories. Symbolic links are not followed.
pub fn merge(source: &Path, destination: &Path) -> io::Result<()> {
    let is_directory =
        |path: &Path| fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_dir());
    if !is_directory(source) || !is_directory(destination) {
        return fs::rename(source, destination).map_err(in_file(destination));
    }
    let children: Vec<fs::DirEntry> = fs::read_dir(source).and_then(Iterator::collect)?;
    children
        .iter()
        .try_for_each(|child| merge(&child.path(), &destination.join(child.file_name())))
}

fn write_file(path: &Path, contents: &mut impl Read, size: u64) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    if io::copy(contents, &mut File::create(path)?)? == size {
        Ok(())
    } else {
        Err(io::Error::other("the archive ends inside the file"))
    }
}

/// Returns the name that tar gives a path: it removes the root, and everything up to the last `..`.
fn name_in_archive(path: &str) -> PathBuf {
    let mut name = PathBuf::new();
    for part in Path::new(path).components() {
        match part {
            Component::Normal(part) => name.push(part),
            _ => name.clear(),
        }
    }
    name
}

fn is_root_or_current(part: &Component<'_>) -> bool {
    matches!(part, Component::RootDir | Component::CurDir)
}

/// Whether a relative path contains neither `..` nor a symbolic link that exists in `directory`.
fn stays_below(directory: &Path, relative: &Path) -> bool {
    let mut path = directory.to_owned();
    relative.components().all(|part| {
        path.push(part);
        matches!(part, Component::Normal(_)) && !path.is_symlink()
    })
}

/// Returns a function that adds a path to the message of an error. Control characters in it are escaped.
fn in_file(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{path:?}: {error}"))
}

// === impl LimitedReader ===

impl<R: Read> Read for LimitedReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        let remaining = self.remaining.get().checked_sub(count as u64);
        self.remaining.set(
            remaining.ok_or_else(|| io::Error::other("tar contents corrupted: header too long"))?,
        );
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    /// Returns an archive with these names, types and contents (targets for links), none of which is checked.
    fn archive(entries: &[(&str, EntryType, &str)]) -> Vec<u8> {
        let mut builder = Builder::new(Vec::new());
        for (name, kind, text) in entries {
            let mut header = tar::Header::new_gnu();
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            let is_link = kind.is_symlink() || kind.is_hard_link();
            if is_link {
                header.set_link_name(text).unwrap();
            }
            let contents = if is_link { "" } else { text };
            header.set_entry_type(*kind);
            header.set_mode(0o4777);
            header.set_size(contents.len() as u64);
            header.set_cksum();
            builder.append(&header, contents.as_bytes()).unwrap();
        }
        builder.into_inner().unwrap()
    }

    #[test]
    fn directory_is_copied_with_empty_directories_and_large_files() {
        let root = tempfile::tempdir().unwrap();
        let source = root.path().join("source");
        let copy = root.path().join("copy");
        let long_name = "n".repeat(200);
        let contents = vec![7; 2 * MAX_HEADER_BYTES as usize];
        fs::create_dir_all(source.join("empty")).unwrap();
        fs::write(source.join(&long_name), &contents).unwrap();
        symlink("/etc/passwd", source.join("link")).unwrap();
        let mut bytes = Vec::new();
        let mut warnings = Vec::new();
        pack(&source, Path::new("data/x"), false, &mut bytes).unwrap();
        unpack(&*bytes, "/tmp/../data/./x/", &copy, |warning| {
            warnings.push(warning)
        })
        .unwrap();
        assert!(copy.join("empty").is_dir() && fs::read(copy.join(long_name)).unwrap() == contents);
        assert_eq!(
            warnings,
            [format!(
                "skipping symlink: {:?} -> \"/etc/passwd\"",
                copy.join("link")
            )]
        );
    }

    #[test]
    fn hostile_archive_writes_only_plain_files_below_the_destination() {
        let root = tempfile::tempdir().unwrap();
        let outside = root.path().join("outside");
        let copy = root.path().join("copy");
        fs::create_dir(&outside).unwrap();
        fs::create_dir(&copy).unwrap();
        fs::write(outside.join("key"), "secret").unwrap();
        symlink(&outside, copy.join("existing")).unwrap();
        let bytes = archive(&[
            ("data/../outside/a", EntryType::Regular, "x"),
            ("data/existing/b", EntryType::Regular, "x"),
            ("data/link", EntryType::Symlink, "../outside"),
            ("data/link/c", EntryType::Regular, "x"),
            ("data/hard", EntryType::Link, "../outside/key"),
            ("data/hard", EntryType::Regular, "x"),
            ("data/\x1b[2J", EntryType::Char, ""),
        ]);
        let mut warnings = Vec::new();
        unpack(&*bytes, "/data", &copy, |warning| warnings.push(warning)).unwrap();
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 1);
        assert_eq!(fs::read_to_string(outside.join("key")).unwrap(), "secret");
        assert_eq!(
            fs::metadata(copy.join("link/c"))
                .unwrap()
                .permissions()
                .mode()
                & 0o7111,
            0
        );
        assert!(
            warnings.len() == 5 && !warnings.concat().contains('\x1b'),
            "{warnings:?}"
        );
    }

    #[test]
    fn corrupted_archives_are_errors() {
        let root = tempfile::tempdir().unwrap();
        let check = |bytes: &[u8], expected: &str| {
            let error = unpack(bytes, "data", &root.path().join("copy"), drop)
                .unwrap_err()
                .to_string();
            assert!(error.contains(expected), "{error}");
        };
        check(
            &archive(&[("data2", EntryType::Regular, "x")]),
            "was not requested",
        );
        check(
            &archive(&[("data", EntryType::Regular, "abcdef")])[..515],
            "ends inside the file",
        );
        let name = "n".repeat(2 * MAX_HEADER_BYTES as usize);
        check(
            &archive(&[("././@LongLink", EntryType::GNULongName, &name)]),
            "header too long",
        );
    }

    #[test]
    fn extracted_files_keep_links_and_permissions_and_join_existing_ones() {
        let root = tempfile::tempdir().unwrap();
        let copy = root.path().join("copy");
        fs::create_dir(&copy).unwrap();
        fs::write(copy.join("kept"), "local").unwrap();
        let bytes = archive(&[
            ("data/./tool", EntryType::Regular, "x"),
            ("data/hard", EntryType::Link, "data/./tool"),
            ("data/link", EntryType::Symlink, "tool"),
            ("other", EntryType::Regular, "x"),
        ]);
        for name in ["first", "second"] {
            extract(&*bytes, &root.path().join(name)).unwrap();
            merge(&root.path().join(name).join("data"), &copy).unwrap();
        }
        assert_eq!(fs::read_dir(&copy).unwrap().count(), 4);
        assert_eq!(
            fs::metadata(copy.join("hard"))
                .unwrap()
                .permissions()
                .mode()
                & 0o7100,
            0o100
        );
        assert_eq!(fs::read_link(copy.join("link")).unwrap(), Path::new("tool"));

        let hostile = archive(&[
            ("link", EntryType::Symlink, "../copy"),
            ("link/kept", EntryType::Regular, "x"),
        ]);
        assert!(extract(&*hostile, &root.path().join("third")).is_err());
        assert_eq!(fs::read_to_string(copy.join("kept")).unwrap(), "local");
    }
}
