//! Disk interface of the store: a flat directory of files. Production and the simulator each
//! implement it.

/// A flat directory of files.
///
/// The content of a file survives a power failure only after `sync`. A creation, renaming or
/// deletion survives only after `sync_dir`.
pub trait Disk: Send + Sync + 'static {
    /// Returns the names of all files, sorted.
    ///
    /// # Errors
    /// Returns an error if the directory cannot be read.
    fn list(&self) -> Result<Vec<String>, DiskError>;

    /// Creates a file and reserves `reserve` bytes, so that appends up to this size cannot fail
    /// with a full disk. Reserved bytes read as zeros until they are written.
    ///
    /// # Errors
    /// Returns an error if the name exists, or the disk is full or fails.
    fn create(&self, name: &str, reserve: u64) -> Result<Box<dyn DiskFile>, DiskError>;

    /// Opens a file for reading.
    ///
    /// # Errors
    /// Returns an error if the file does not exist, or the disk fails.
    fn open(&self, name: &str) -> Result<Box<dyn DiskReader>, DiskError>;

    /// Renames a file and replaces an existing file of that name.
    ///
    /// # Errors
    /// Returns an error if `from` does not exist, or the disk fails.
    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError>;

    /// Deletes a file.
    ///
    /// # Errors
    /// Returns an error if the file does not exist, or the disk fails.
    fn remove(&self, name: &str) -> Result<(), DiskError>;

    /// Truncates a file to `len` bytes, durably.
    ///
    /// # Errors
    /// Returns an error if the file does not exist, or the disk fails.
    fn truncate(&self, name: &str, len: u64) -> Result<(), DiskError>;

    /// Makes the content of a file durable.
    ///
    /// # Errors
    /// Returns an error if the file does not exist, or the disk fails.
    fn sync(&self, name: &str) -> Result<(), DiskError>;

    /// Makes the directory entries durable.
    ///
    /// # Errors
    /// Returns an error if the disk fails.
    fn sync_dir(&self) -> Result<(), DiskError>;
}

/// Append-only file.
pub trait DiskFile: Send {
    /// Appends data.
    ///
    /// # Errors
    /// Returns an error if the disk is full or fails.
    fn append(&mut self, data: &[u8]) -> Result<(), DiskError>;

    /// Makes all appended data durable, like fsync.
    ///
    /// # Errors
    /// Returns an error if the disk fails. Data written since the last successful sync may then be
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
    ///
    /// # Errors
    /// Returns an error if the disk fails.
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
///
/// # Errors
/// Returns an error if a read fails.
pub fn read_to_end(reader: &mut dyn DiskReader) -> Result<Vec<u8>, DiskError> {
    let mut data = vec![0; usize::try_from(reader.len()).unwrap_or(usize::MAX)];
    let len = read_up_to(reader, &mut data)?;
    data.truncate(len);
    Ok(data)
}

/// Reads until `into` is full or the file ends. Returns the number of bytes read.
///
/// # Errors
/// Returns an error if a read fails.
pub fn read_up_to(reader: &mut dyn DiskReader, into: &mut [u8]) -> Result<usize, DiskError> {
    let mut len = 0;
    while len < into.len() {
        match reader.read(&mut into[len..])? {
            0 => break,
            count => len += count,
        }
    }
    Ok(len)
}
