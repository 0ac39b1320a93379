//! Messages between the source and the replica. Each request gets one response.
//!
//! A *cut* is the state of a volume at one point in time. A *group* is a set of volumes that are
//! cut at the same time. To transfer a cut of a group, the source sends `Begin`, then any number of
//! `Compare` and `Write` requests, and finally `Commit`.
//!
//! A step of a full check is `Begin` with one volume, and then `Check`, `Read` or `FinishCheck`.
//! Earlier releases lack these requests, and the fields that have defaults.
//!
//! ```text
//! frame = length: u32 | message as JSON | length: u32 | data, compressed with zstd
//! ```

use std::io::{self, ErrorKind, Read, Write};
use std::ops::Range;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::checksums::Checksum;
use super::{Refusal, VolumeId};

/// Number of bytes that one hash covers.
pub(super) const CHUNK: u64 = 128 << 10;
/// Maximum number of hashes in a request.
pub(super) const MAX_HASHES: usize = 256;
/// Maximum number of extents in a request.
pub(super) const MAX_EXTENTS: usize = 4096;
/// Maximum size of the data of a request.
pub(super) const MAX_DATA_BYTES: usize = 4 << 20;
/// Maximum number of blocks in a `Read` request.
pub(super) const MAX_READ_BLOCKS: usize = 256;
/// Maximum length of the other node's error message.
const MAX_MESSAGE_CHARS: usize = 500;
const MAX_JSON_BYTES: usize = 1 << 20;
const COMPRESSION_LEVEL: i32 = 1;

/// Position of a chunk in its volume, in bytes.
pub(super) type ChunkOffset = u64;
/// Result of [`hash`] for a chunk.
pub(super) type ChunkHash = u128;

/// Connection between two nodes.
pub trait Stream: Read + Write + Send {}

impl<T: Read + Write + Send> Stream for T {}

/// Identifies the state of a volume at one point in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Cut {
    /// Increases with each cut, even when a replica is promoted to be the new source.
    pub number: u64,
    /// Random value that tells cuts apart, because `number` can repeat after a disk is restored.
    pub id: u64,
}

/// Message from the source to the replica.
#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    /// Begins the transfer of a cut. Later requests name a volume by its index in `volumes`. If the
    /// group is unchanged and the replicas have the expected cuts, the response is `Acknowledged`,
    /// and no further request follows for this cut.
    Begin {
        volumes: Vec<Offer>,
        /// Time since the source found the group unchanged. `None` if the group has changes.
        idle_for: Option<Duration>,
    },
    /// Asks which chunks, given by their offsets, have a different hash in the replica.
    Compare {
        index: usize,
        hashes: Vec<(ChunkOffset, ChunkHash)>,
    },
    /// Stages blocks, in this order.
    Write(Vec<Extent>),
    /// Makes the staged blocks of all volumes a cut. `age` is the time since the volumes had
    /// that state.
    Commit {
        cuts: Vec<Cut>,
        age: Duration,
        #[serde(default)]
        undo: Vec<Undo>,
    },
    /// Asks which blocks of the last cut, from an offset on, do not have these checksums. `None`
    /// stands for a block that the source cannot read.
    Check {
        offset: u64,
        checksums: Vec<Option<Checksum>>,
    },
    /// Asks for the blocks of the last cut at these offsets.
    Read(Vec<u64>),
    /// Says that `Check` requests have covered all blocks with data.
    FinishCheck,
}

/// Whether a replica keeps its state from before a cut as an earlier state.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Undo {
    No,
    IfPossible,
    /// The cut fails if the state cannot be kept.
    Required,
}

/// Block of a replica that differs from the source's block.
#[derive(Serialize, Deserialize)]
pub(super) struct Difference {
    pub offset: u64,
    /// Checksum of the block on the replica's disk. `None` if the block is unreadable.
    pub replica: Option<Checksum>,
    /// Checksum that the block had when it arrived, if that is known.
    pub stored: Option<Checksum>,
}

/// Answer of the replica to a [`Request`].
#[derive(Serialize, Deserialize)]
pub(super) enum Response {
    Begun(Vec<ReplicaState>),
    Differing(Vec<ChunkOffset>),
    Written,
    Acknowledged,
    Checked {
        differences: Vec<Difference>,
        /// First offset after the checked blocks at which the replica has data.
        next_data: Option<u64>,
    },
    /// The blocks that `Read` asked for. They travel as the data of the frame.
    Blocks {
        #[serde(skip)]
        data: Vec<u8>,
    },
    Failed {
        is_full: bool,
        #[serde(default)]
        has_too_many_differences: bool,
        message: String,
    },
}

/// What a source says about its volume.
#[derive(Serialize, Deserialize)]
pub(super) struct Offer {
    pub volume: VolumeId,
    pub size: u64,
    pub is_thin: bool,
    /// Highest number that the source has given to a cut.
    pub number: u64,
    /// Cut that the source expects the replica to have. `None` during a full copy.
    pub base: Option<Cut>,
    /// Last [`ReplicaState::staging_token`] that the source received.
    #[serde(rename = "staging")]
    pub staging_token: Option<u64>,
}

/// State of a replica at the beginning of a cut.
#[derive(Serialize, Deserialize)]
pub(super) struct ReplicaState {
    /// Last committed cut. `None` until the first copy is complete.
    pub cut: Option<Cut>,
    /// Random number that changes whenever staged blocks are dropped.
    #[serde(rename = "staging")]
    pub staging_token: u64,
    /// Whether the node knows the requests of a full check.
    #[serde(default)]
    pub can_check: bool,
    /// Size of the replica in bytes.
    #[serde(default)]
    pub size: Option<u64>,
    /// Number of errors that the file system in the replica recorded.
    #[serde(default)]
    pub error_count: Option<u32>,
}

/// Range of whole blocks of a volume. The data of the frame holds the contents of the extents, one
/// after the other. An extent that is a hole has no bytes there.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Extent {
    /// Position of the volume in [`Request::Begin`].
    #[serde(rename = "index")]
    pub volume_index: usize,
    pub range: Range<u64>,
    pub is_hole: bool,
}

/// Returns the first 128 bits of the SHA-256 hash of a chunk.
pub(super) fn hash(chunk: &[u8]) -> ChunkHash {
    let digest = ring::digest::digest(&ring::digest::SHA256, chunk);
    digest
        .as_ref()
        .first_chunk()
        .map_or(0, |bytes| u128::from_le_bytes(*bytes))
}

pub(super) fn invalid() -> io::Error {
    io::Error::new(
        ErrorKind::InvalidData,
        "the other node has sent an invalid message",
    )
}

/// Sends a request, and returns the response with its data. `Failed` becomes an error.
pub(super) fn call(
    stream: &mut dyn Stream,
    request: &Request,
    data: &[u8],
) -> io::Result<(Response, Vec<u8>)> {
    send(stream, request, data)?;
    let (response, data) = receive(stream)?;
    let Response::Failed {
        is_full,
        has_too_many_differences,
        message,
    } = response
    else {
        return Ok((response, data));
    };
    if has_too_many_differences {
        return Err(Refusal::TooManyDifferences.into());
    }

    let kind = if is_full {
        ErrorKind::StorageFull
    } else {
        ErrorKind::Other
    };
    let message: String = message
        .chars()
        .filter(|character| !character.is_control())
        .take(MAX_MESSAGE_CHARS)
        .collect();
    Err(io::Error::new(
        kind,
        format!("the node of the replica has failed: {message}"),
    ))
}

/// Writes one frame, and flushes the stream.
pub(super) fn send(
    stream: &mut dyn Stream,
    message: &impl Serialize,
    data: &[u8],
) -> io::Result<()> {
    let compressed = if data.is_empty() {
        Vec::new()
    } else {
        zstd::bulk::compress(data, COMPRESSION_LEVEL)?
    };

    let mut frame = Vec::new();
    for part in [serde_json::to_vec(message)?, compressed] {
        frame.extend((part.len() as u32).to_be_bytes());
        frame.extend(part);
    }

    stream.write_all(&frame)?;
    stream.flush()
}

/// Reads one frame, and returns its message and its decompressed data.
pub(super) fn receive<T: DeserializeOwned>(stream: &mut dyn Stream) -> io::Result<(T, Vec<u8>)> {
    let message = serde_json::from_slice(&receive_part(stream, MAX_JSON_BYTES)?)?;
    let compressed = receive_part(stream, zstd::zstd_safe::compress_bound(MAX_DATA_BYTES))?;
    let data = if compressed.is_empty() {
        compressed
    } else {
        zstd::bulk::decompress(&compressed, MAX_DATA_BYTES)?
    };
    Ok((message, data))
}

fn receive_part(stream: &mut dyn Stream, max_bytes: usize) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let length = u32::from_be_bytes(length) as usize;
    if length > max_bytes {
        return Err(invalid());
    }

    let mut part = vec![0; length];
    stream.read_exact(&mut part)?;
    Ok(part)
}
