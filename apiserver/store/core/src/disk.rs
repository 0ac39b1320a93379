//! Disk interface of the store: a flat directory of files. Production and the simulator each implement it.

/// A flat directory of files.
///
/// The content of a file survives a power failure after its `sync`, its name after `sync_dir`.
pub trait Disk: Send + Sync + 'static {
    /// Returns the names of all files, sorted.
    fn list(&self) -> Result<Vec<String>, DiskError>;
    /// Creates a file and reserves `reserve` bytes, so that appends up to this size cannot fail with a full disk.
    /// Reserved bytes read as zeros until they are written. Fails if the name exists.
    fn create(&self, name: &str, reserve: u64) -> Result<Box<dyn DiskFile>, DiskError>;
    /// Opens a file for reading.
    fn open(&self, name: &str) -> Result<Box<dyn DiskReader>, DiskError>;
    /// Renames a file and replaces an existing file of that name.
    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError>;
    /// Deletes a file.
    fn remove(&self, name: &str) -> Result<(), DiskError>;
    /// Truncates a file to `len` bytes, durably.
    fn truncate(&self, name: &str, len: u64) -> Result<(), DiskError>;
    /// Makes the content of a file durable.
    fn sync(&self, name: &str) -> Result<(), DiskError>;
    /// Makes the directory entries durable.
    fn sync_dir(&self) -> Result<(), DiskError>;
}

/// Append-only file.
pub trait DiskFile: Send {
    /// Appends data.
    fn append(&mut self, data: &[u8]) -> Result<(), DiskError>;
    /// Makes all appended data durable, like fsync. After an error, data written since the last successful sync may be
    /// lost, and a successful retry proves nothing.
    fn sync(&mut self) -> Result<(), DiskError>;
}

/// Sequential reader of a file.
pub trait DiskReader: Send {
    /// Returns the size of the file in bytes.
    fn len(&self) -> u64;
    /// Returns whether the file is empty.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }
    /// Reads up to `into.len()` bytes. Returns 0 at the end of the file.
    fn read(&mut self, into: &mut [u8]) -> Result<usize, DiskError>;
}

/// Disk errors.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DiskError {
    /// The disk is full.
    #[error("no space left on the disk")]
    Full,
    /// The file does not exist.
    #[error("{name}: no such file")]
    NotFound {
        /// File name.
        name: String,
    },
    /// The file already exists.
    #[error("{name}: file exists")]
    Exists {
        /// File name.
        name: String,
    },
    /// Any other error.
    #[error("{operation} {name}: {reason}")]
    Io {
        /// Failed operation.
        operation: &'static str,
        /// File name.
        name: String,
        /// Error message of the operating system.
        reason: String,
    },
}

/// Reads the rest of a file.
pub fn read_to_end(reader: &mut dyn DiskReader) -> Result<Vec<u8>, DiskError> {
    let mut data = vec![0; usize::try_from(reader.len()).unwrap_or(usize::MAX)];
    let len = read_up_to(reader, &mut data)?;
    data.truncate(len);
    Ok(data)
}

/// Reads until `into` is full or the file ends. Returns the number of bytes read.
pub fn read_up_to(reader: &mut dyn DiskReader, into: &mut [u8]) -> Result<usize, DiskError> {
    let mut len = 0;
    while len < into.len() {
        match reader.read(&mut into[len..])? {
            0 => break,
            more => len += more,
        }
    }
    Ok(len)
}
