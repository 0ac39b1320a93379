//! Client of the protocol. It does not trust the node.

use std::collections::HashMap;
use std::io::{self, BufReader, BufWriter, ErrorKind, Read, Write};
use std::path::Component;
use std::time::Duration;

use crate::message::{MAX_LISTING_BYTES, MAX_PART_BYTES, Request, Response, receive, send};
use crate::{Entry, FileType, Listing, Size, VolumeId};

/// Amount of data after which an upload asks whether the node has failed.
const CHECK_INTERVAL_BYTES: usize = 64 << 20;

/// Length of the longest path of a directory that can be opened, and of a name in it.
const MAX_PATH_BYTES: usize = 4096 + 256;

/// Connection to a node. Every method fails if the connection is lost or the response is invalid.
pub struct Client {
    input: BufReader<Box<dyn Read + Send>>,
    output: BufWriter<Box<dyn Write + Send>>,
}

/// Volume that is being created. Writes append to the regular file that was added last.
pub struct Upload<'a> {
    client: &'a mut Client,
    /// First path of each file with several hard links, by inode number.
    first_path_by_inode: HashMap<u64, Vec<u8>>,
    unchecked_bytes: usize,
}

fn invalid_response() -> io::Error {
    io::Error::other("the node has sent an invalid response")
}

/// Returns whether `entry` may follow `entries` in a listing. A listing starts with the root, is
/// sorted by path, and has each entry inside a listed directory, so no path leads out of the
/// volume.
fn may_follow(entries: &[Entry], entry: &Entry) -> bool {
    let Some(previous) = entries.last() else {
        return entry.path.is_empty() && entry.file_type() == FileType::Directory;
    };

    let path = entry.path();
    // In sorted order, the parent is the previous entry or a directory above that entry.
    let mut open_directories = previous.path().ancestors();
    if previous.file_type() != FileType::Directory {
        open_directories.next();
    }

    entry.path.len() <= MAX_PATH_BYTES
        && path > previous.path()
        && path
            .components()
            .all(|component| matches!(component, Component::Normal(_)))
        && open_directories.any(|directory| Some(directory) == path.parent())
}

// === impl Client ===

impl Client {
    /// Returns a client for the two directions of a stream.
    pub fn new(input: impl Read + Send + 'static, output: impl Write + Send + 'static) -> Self {
        Self {
            input: BufReader::new(Box::new(input)),
            output: BufWriter::new(Box::new(output)),
        }
    }

    /// Returns whether the node has a volume.
    ///
    /// # Errors
    /// If the node cannot look up the volume.
    pub fn exists(&mut self, volume: &VolumeId) -> io::Result<bool> {
        match self.call(&Request::Exists(volume.clone()))?.0 {
            Response::Exists(exists) => Ok(exists),
            _ => Err(invalid_response()),
        }
    }

    /// Checks that the node has room for new volumes of this size.
    ///
    /// # Errors
    /// If the node lacks the space.
    pub fn check_space(&mut self, bytes: u64) -> io::Result<()> {
        self.execute(&Request::CheckSpace { bytes })
    }

    /// Renames a volume that is not in use.
    ///
    /// # Errors
    /// `ResourceBusy` if the volume is in use. Also fails if it is missing, or the name is taken.
    pub fn rename(&mut self, volume: &VolumeId, name: &str) -> io::Result<()> {
        self.execute(&Request::Rename {
            volume: volume.clone(),
            name: name.to_owned(),
        })
    }

    /// Deletes a volume that is not in use. Succeeds if it does not exist.
    ///
    /// # Errors
    /// `ResourceBusy` if the volume is in use.
    pub fn delete(&mut self, volume: &VolumeId) -> io::Result<()> {
        self.execute(&Request::Delete(volume.clone()))
    }

    /// Makes a volume that is not in use a replaced file of the volume `name`. Succeeds if it does
    /// not exist.
    ///
    /// # Errors
    /// `ResourceBusy` if the volume is in use.
    pub fn set_aside(&mut self, volume: &VolumeId, name: &str) -> io::Result<()> {
        self.execute(&Request::SetAside {
            volume: volume.clone(),
            name: name.to_owned(),
        })
    }

    /// Returns the numbers of the replaced and [kept](VolumeId::kept) files of a volume, the oldest
    /// first. A number is about the time of the replacement, in seconds since 1970. A node that
    /// does not keep replaced files closes the connection.
    ///
    /// # Errors
    /// If the node cannot list its files.
    pub fn replaced(&mut self, volume: &VolumeId) -> io::Result<Vec<u64>> {
        match self.call(&Request::ListReplaced(volume.clone()))?.0 {
            Response::Replaced(numbers) => Ok(numbers),
            _ => Err(invalid_response()),
        }
    }

    /// Makes a replaced file the file of its volume, which must not be in use. The present file
    /// becomes a replaced one.
    ///
    /// # Errors
    /// `ResourceBusy` if the volume is in use. Also fails if no file has this number.
    pub fn recover(&mut self, volume: &VolumeId, number: u64) -> io::Result<()> {
        self.execute(&Request::Recover {
            volume: volume.clone(),
            number,
        })
    }

    /// Copies an earlier state of the node's replica to the [kept](VolumeId::kept) file with the
    /// same number, unless that file exists.
    ///
    /// # Errors
    /// If the replica has no such state, or the node has no room for the copy.
    pub fn export_state(&mut self, volume: &VolumeId, number: u64) -> io::Result<()> {
        self.execute(&Request::ExportState {
            volume: volume.clone(),
            number,
        })
    }

    /// Lists volumes at one point in time. If the previous listing was of the same volumes, the
    /// node also keeps a copy of the files that have changed since the first one.
    ///
    /// # Errors
    /// `ResourceBusy` if a block volume is in use. Also fails if a volume cannot be read, or would
    /// stay frozen for longer than `freeze_timeout`.
    pub fn list(
        &mut self,
        volumes: &[VolumeId],
        freeze_timeout: Duration,
    ) -> io::Result<Vec<Listing>> {
        let mut listings = Vec::<Listing>::new();
        let mut budget = 2 * MAX_LISTING_BYTES;
        let request = Request::List {
            volumes: volumes.to_vec(),
            freeze_timeout,
        };
        let (mut response, _) = self.call(&request)?;

        loop {
            let has_all_volumes = listings.len() == volumes.len();
            match (response, listings.last_mut()) {
                (Response::Entry(entry), Some(listing)) if may_follow(&listing.entries, &entry) => {
                    budget = budget
                        .checked_sub(entry.memory())
                        .ok_or_else(invalid_response)?;
                    listing.entries.push(entry);
                }
                // Every listing must at least contain its root directory.
                (_, Some(listing)) if listing.entries.is_empty() => return Err(invalid_response()),
                (Response::Volume(size), _) if !has_all_volumes => listings.push(Listing {
                    size,
                    entries: Vec::new(),
                }),
                (Response::Done, _) if has_all_volumes => return Ok(listings),
                _ => return Err(invalid_response()),
            }
            (response, _) = self.receive()?;
        }
    }

    /// Returns at least one byte of a file from `offset` on, which must be before its end. `None`
    /// if the file has changed since it was listed. `volume` and `entry` are indexes into the last
    /// listing.
    ///
    /// # Errors
    /// If an index or the offset is out of range, or the node cannot read the file.
    pub fn read(
        &mut self,
        volume: usize,
        entry: usize,
        offset: u64,
    ) -> io::Result<Option<Vec<u8>>> {
        match self.call(&Request::Read {
            volume,
            entry,
            offset,
        })? {
            (Response::Done, data) if !data.is_empty() => Ok(Some(data)),
            (Response::Changed, _) => Ok(None),
            _ => Err(invalid_response()),
        }
    }

    /// Copies a volume that nothing writes to, to a new volume of another node.
    ///
    /// # Errors
    /// If either node fails, the target exists, or a file changes during the copy.
    pub fn copy(
        &mut self,
        source: &VolumeId,
        destination: &mut Client,
        target: &VolumeId,
    ) -> io::Result<()> {
        let listing = self
            .list(std::slice::from_ref(source), Duration::MAX)?
            .pop()
            .ok_or_else(invalid_response)?;
        let mut upload = destination.create(target, listing.size, false)?;

        for (index, entry) in listing.entries.iter().enumerate() {
            let needs_data = upload.add(entry)?;
            if !needs_data {
                continue;
            }

            let mut offset = 0;
            while offset < entry.size {
                let changed =
                    || io::Error::other(format!("{:?} has changed during the copy", entry.path()));
                let data = self.read(0, index, offset)?.ok_or_else(changed)?;
                upload.write_all(&data)?;
                offset += data.len() as u64;
            }
        }
        upload.commit()
    }

    /// Begins to create a volume. Unless `replace` is set, it must not exist. Otherwise it must not
    /// be in use, and the commit makes its file a replaced one.
    ///
    /// # Errors
    /// If the node lacks the space, or the volume exists and cannot be replaced.
    pub fn create(
        &mut self,
        volume: &VolumeId,
        size: Size,
        replace: bool,
    ) -> io::Result<Upload<'_>> {
        self.execute(&Request::Create {
            volume: volume.clone(),
            size,
            replace,
        })?;
        Ok(Upload {
            client: self,
            first_path_by_inode: HashMap::new(),
            unchecked_bytes: 0,
        })
    }

    fn execute(&mut self, request: &Request) -> io::Result<()> {
        match self.call(request)? {
            (Response::Done, _) => Ok(()),
            _ => Err(invalid_response()),
        }
    }

    fn call(&mut self, request: &Request) -> io::Result<(Response, Vec<u8>)> {
        send(&mut self.output, request, &[])?;
        self.output.flush()?;
        self.receive()
    }

    fn receive(&mut self) -> io::Result<(Response, Vec<u8>)> {
        match receive(&mut self.input) {
            Ok((Response::Busy(message), _)) => {
                Err(io::Error::new(ErrorKind::ResourceBusy, message))
            }
            Ok((Response::Failed(message), _)) => Err(io::Error::other(message)),
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                Err(io::Error::other("the connection to the node was lost"))
            }
            result => result,
        }
    }
}

// === impl Upload ===

impl Upload<'_> {
    /// Adds a file after its directory. Returns whether its data must be written next: only the
    /// first hard link of a regular file has data.
    ///
    /// # Errors
    /// If the connection fails. Errors of the node are only reported by a later flush or commit.
    pub fn add(&mut self, entry: &Entry) -> io::Result<bool> {
        if entry.links > 1 && entry.file_type() != FileType::Directory {
            let existing = self
                .first_path_by_inode
                .entry(entry.inode)
                .or_insert_with(|| entry.path.clone());
            if *existing != entry.path {
                let link = Request::Link {
                    path: entry.path.clone(),
                    existing: existing.clone(),
                };
                send(&mut self.client.output, &link, &[])?;
                return Ok(false);
            }
        }

        send(&mut self.client.output, &Request::Add(entry.clone()), &[])?;
        Ok(entry.size > 0)
    }

    /// Completes the volume. It is on the disk of the node when this returns.
    ///
    /// # Errors
    /// If the node could not write any of the files, or cannot complete the volume.
    pub fn commit(self) -> io::Result<()> {
        self.client.execute(&Request::Commit)
    }
}

impl Write for Upload<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let part = &data[..data.len().min(MAX_PART_BYTES)];
        send(&mut self.client.output, &Request::Append, part)?;
        self.unchecked_bytes += part.len();
        if self.unchecked_bytes >= CHECK_INTERVAL_BYTES {
            self.flush()?;
        }
        Ok(part.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.unchecked_bytes = 0;
        self.client.execute(&Request::Check)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listing_must_be_a_sorted_tree() {
        let entry = |path: &str| Entry {
            path: path.trim_end_matches('/').into(),
            mode: if path.ends_with('/') {
                0o040700
            } else {
                0o100600
            },
            ..Entry::default()
        };
        let listed = ["/", "a/", "a/b"].map(entry);
        for (path, is_valid) in [
            ("a/c", true),
            ("a.c", true),
            ("a/a", false),
            ("a/b/c", false),
            ("b/c", false),
            ("b/..", false),
        ] {
            assert_eq!(may_follow(&listed, &entry(path)), is_valid, "{path}");
        }
    }
}
