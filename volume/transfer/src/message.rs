//! Messages of the protocol, and their encoding.
//!
//! ```text
//! frame = length of the JSON: u32 | length of the data: u32 | JSON | data
//! ```

use std::io::{self, Read, Write};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::{Entry, Size, VolumeId};

/// Maximum size of each of the two parts of a frame.
pub const MAX_PART_BYTES: usize = 2 << 20;
/// Maximum memory for the entries of the volumes that are listed together: about three million
/// files.
pub const MAX_LISTING_BYTES: usize = 512 << 20;

/// Message of a client. Each has one response, unless it says otherwise.
#[derive(Debug, Serialize, Deserialize)]
#[expect(
    missing_docs,
    reason = "the methods of the client explain the messages"
)]
pub enum Request {
    Exists(VolumeId),
    CheckSpace {
        bytes: u64,
    },
    Rename {
        volume: VolumeId,
        name: String,
    },
    Delete(VolumeId),
    SetAside {
        volume: VolumeId,
        name: String,
    },
    ListReplaced(VolumeId),
    Recover {
        volume: VolumeId,
        number: u64,
    },
    ExportState {
        volume: VolumeId,
        number: u64,
    },
    /// For each volume, the responses are `Volume` and its entries. The last one is `Done`.
    List {
        volumes: Vec<VolumeId>,
        freeze_timeout: Duration,
    },
    /// The numbers are indexes into the last listing. The response has data.
    Read {
        volume: usize,
        entry: usize,
        offset: u64,
    },
    Create {
        volume: VolumeId,
        size: Size,
        replace: bool,
    },
    /// Adds a file to the new volume. No response.
    Add(Entry),
    /// Adds a hard link to the new volume. No response.
    Link {
        path: Vec<u8>,
        existing: Vec<u8>,
    },
    /// Appends the data of the frame to the file that was added last. No response.
    Append,
    /// Asks whether a request without a response has failed.
    Check,
    Commit,
}

/// Message of a node.
#[derive(Debug, Serialize, Deserialize)]
#[expect(
    missing_docs,
    reason = "the methods of the client explain the messages"
)]
pub enum Response {
    Done,
    Exists(bool),
    Replaced(Vec<u64>),
    Volume(Size),
    Entry(Entry),
    /// The file is not as it was listed.
    Changed,
    /// The volume is in use.
    Busy(String),
    Failed(String),
}

/// Writes a frame, without flushing it.
///
/// # Errors
/// If the message cannot be encoded, or the stream fails.
pub fn send(stream: &mut impl Write, message: &impl Serialize, data: &[u8]) -> io::Result<()> {
    let json = serde_json::to_vec(message)?;
    for part in [&json, data] {
        stream.write_all(&(part.len() as u32).to_be_bytes())?;
    }
    stream.write_all(&json)?;
    stream.write_all(data)
}

/// Reads the length of one part of a frame, and returns a buffer of that length.
fn allocate_part(stream: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;

    let length = u32::from_be_bytes(length) as usize;
    if length > MAX_PART_BYTES {
        return Err(io::Error::other(
            "the peer has sent a message that is too large",
        ));
    }
    Ok(vec![0; length])
}

/// Reads a frame, and returns its message and its data.
///
/// # Errors
/// `UnexpectedEof` if the stream has ended. Also fails if the frame is too large or invalid.
pub fn receive<T: DeserializeOwned>(stream: &mut impl Read) -> io::Result<(T, Vec<u8>)> {
    let mut json = allocate_part(stream)?;
    let mut data = allocate_part(stream)?;
    stream.read_exact(&mut json)?;
    stream.read_exact(&mut data)?;
    Ok((serde_json::from_slice(&json)?, data))
}
