//! Messages between the source and the replica. Each request gets one response.
//!
//! A *cut* is the state of a volume at one point in time. A *group* is a set of volumes that are
//! cut at the same time. To transfer a cut of a group, the source sends `Begin`, then any number of
//! `Compare` and `Write` requests, and finally `Commit`.
//!
//! ```text
//! frame = length: u32 | message as JSON | length: u32 | data, compressed with zstd
//! ```

use std::io::{self, ErrorKind, Read, Write};
use std::ops::Range;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::VolumeId;

/// Number of bytes that one hash covers.
pub(super) const CHUNK: u64 = 128 << 10;
/// Maximum number of hashes in a request.
pub(super) const MAX_HASHES: usize = 256;
/// Maximum number of extents in a request.
pub(super) const MAX_EXTENTS: usize = 4096;
/// Maximum size of the data of a request.
pub(super) const MAX_DATA_BYTES: usize = 4 << 20;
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
    Commit { cuts: Vec<Cut>, age: Duration },
}

/// Answer of the replica to a [`Request`].
#[derive(Serialize, Deserialize)]
pub(super) enum Response {
    Begun(Vec<ReplicaState>),
    Differing(Vec<ChunkOffset>),
    Written,
    Acknowledged,
    Failed { is_full: bool, message: String },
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
