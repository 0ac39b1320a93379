//! Unencrypted checkpoint chunks of bounded size: first the metadata, then the objects.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use raft::eraftpb::ConfState;

use super::{CHUNK_BYTES, CheckpointData};
use crate::codec::{ByteReader, ByteWriter, DecodeError};
use crate::membership::Membership;
use crate::snapshot::{KeyValue, Snapshot};
use crate::state::{ClientSession, LogPosition};

// Tags at the start of a chunk, and the marker at the end of the last chunk.
const META: u8 = 1;
const OBJECTS: u8 = 2;
const END: u8 = 3;
/// Minimum size of an encoded session: the length of its list, and four varints.
const MIN_SESSION_BYTES: usize = 5;

/// Encodes a checkpoint, one chunk at a time.
pub struct ChunkEncoder {
    checkpoint: CheckpointData,
    stage: Stage,
}

enum Stage {
    Meta,
    /// The objects after `last_key` are next. `None` means that no object was encoded yet.
    Objects {
        last_key: Option<Bytes>,
    },
    Done,
}

/// Metadata chunk: everything except the objects, and the number of objects.
pub(super) struct CheckpointMeta {
    pub(super) checkpoint: CheckpointData,
    pub(super) count: u64,
}

// === impl ChunkEncoder ===

impl ChunkEncoder {
    /// Creates an encoder.
    pub fn new(checkpoint: CheckpointData) -> Self {
        Self {
            checkpoint,
            stage: Stage::Meta,
        }
    }

    /// Appends the next chunk to `start` and returns it, or `None` at the end.
    pub fn next_chunk(&mut self, start: Vec<u8>) -> Option<Vec<u8>> {
        let mut out = ByteWriter::append_to(start);
        match std::mem::replace(&mut self.stage, Stage::Done) {
            Stage::Meta => {
                write_meta(
                    &mut out,
                    &self.checkpoint,
                    self.checkpoint.snapshot.len() as u64,
                );
                self.stage = Stage::Objects { last_key: None };
            }
            Stage::Objects { last_key } => self.write_objects(&mut out, last_key),
            Stage::Done => return None,
        }
        Some(out.finish())
    }

    /// Writes one chunk of objects. If the chunk fills up, records where the next chunk continues.
    fn write_objects(&mut self, out: &mut ByteWriter, last_key: Option<Bytes>) {
        let from = last_key
            .as_deref()
            .map_or(Bound::Unbounded, Bound::Excluded);
        let start_len = out.len();
        out.u8(OBJECTS);

        let objects = &self.checkpoint.snapshot.objects;
        for (key, entry) in objects.range::<_, [u8]>((from, Bound::Unbounded)) {
            out.bytes(key);
            out.varint(entry.mod_revision);
            // The creation is stored as a distance from the last write.
            out.varint(entry.mod_revision - entry.create_revision);
            out.optional(entry.expires_at_ms().map(|ms| ms as u64));
            out.optional(entry.revision_offset().map(u64::from));
            out.bytes(&entry.value());
            if out.len() - start_len >= CHUNK_BYTES {
                self.stage = Stage::Objects {
                    last_key: Some(key.clone()),
                };
                return;
            }
        }
        out.u8(END);
    }
}

/// Sets `from_leader` in a received metadata chunk. Returns the applied index and the new chunk.
pub(super) fn mark_from_leader(chunk: &Bytes) -> Result<(u64, Vec<u8>), DecodeError> {
    let mut meta = read_meta(chunk)?;
    meta.checkpoint.from_leader = true;
    let mut out = ByteWriter::with_capacity(chunk.len() + 16);
    write_meta(&mut out, &meta.checkpoint, meta.count);
    Ok((meta.checkpoint.applied.index, out.finish()))
}

fn write_meta(out: &mut ByteWriter, checkpoint: &CheckpointData, count: u64) {
    let CheckpointData {
        applied,
        conf_state,
        sessions,
        members,
        from_leader,
        snapshot,
    } = checkpoint;
    out.u8(META);
    out.varint(applied.index);
    out.varint(applied.term);

    out.numbers(&conf_state.voters);
    out.numbers(&conf_state.learners);
    out.numbers(&conf_state.voters_outgoing);
    out.numbers(&conf_state.learners_next);
    out.u8(u8::from(conf_state.auto_leave));

    out.varint(sessions.len() as u64);
    for (member, session) in sessions {
        out.numbers(&[
            *member,
            session.incarnation,
            session.highest,
            session.window,
        ]);
    }

    out.varint(snapshot.revision);
    out.varint(snapshot.compacted_revision);
    out.varint(snapshot.hash);
    out.varint(count);
    out.u8(u8::from(*from_leader));
    members.encode(out);
}

pub(super) fn read_meta(chunk: &Bytes) -> Result<CheckpointMeta, DecodeError> {
    let mut input = ByteReader::new(chunk);
    expect_tag(input.u8()?, META)?;
    let applied = LogPosition {
        index: input.varint()?,
        term: input.varint()?,
    };
    let conf_state = ConfState {
        voters: input.numbers()?,
        learners: input.numbers()?,
        voters_outgoing: input.numbers()?,
        learners_next: input.numbers()?,
        auto_leave: input.u8()? != 0,
        ..ConfState::default()
    };

    let mut sessions = BTreeMap::new();
    for _ in 0..input.count(MIN_SESSION_BYTES)? {
        let [member, incarnation, highest, window] = input.numbers()?[..] else {
            return Err(DecodeError::Range);
        };
        sessions.insert(
            member,
            ClientSession {
                incarnation,
                highest,
                window,
            },
        );
    }

    let snapshot = Snapshot {
        revision: input.varint()?,
        compacted_revision: input.varint()?,
        hash: input.varint()?,
        ..Snapshot::default()
    };
    let count = input.varint()?;
    let from_leader = input.u8()? != 0;
    let members = Membership::decode(&mut input)?;
    input.end()?;

    Ok(CheckpointMeta {
        checkpoint: CheckpointData {
            applied,
            conf_state,
            sessions,
            members,
            from_leader,
            snapshot,
        },
        count,
    })
}

/// Decodes a chunk of objects, and calls `on_object` for each. Returns whether it is the last
/// chunk.
pub(super) fn read_objects(
    chunk: &Bytes,
    on_object: &mut impl FnMut(Bytes, KeyValue),
) -> Result<bool, DecodeError> {
    let mut input = ByteReader::new(chunk);
    expect_tag(input.u8()?, OBJECTS)?;

    // A single remaining byte can only be the end marker.
    while input.left() > 1 {
        // Copy keys and values, because a slice would keep the whole chunk in memory.
        let key = Bytes::copy_from_slice(&input.bytes()?);
        let revision = input.varint()?;
        let created = revision
            .checked_sub(input.varint()?)
            .ok_or(DecodeError::Range)?;
        let expires_at_ms = input.optional()?.map(|ms| ms as i64);
        let revision_offset = input.optional()?.map(|offset| offset as u32);
        let value = Bytes::copy_from_slice(&input.bytes()?);
        on_object(
            key,
            KeyValue::new(value, created, revision, expires_at_ms, revision_offset),
        );
    }

    if input.left() == 0 {
        return Ok(false);
    }
    expect_tag(input.u8()?, END)?;
    Ok(true)
}

fn expect_tag(found: u8, expected: u8) -> Result<(), DecodeError> {
    if found == expected {
        Ok(())
    } else {
        Err(DecodeError::Tag { found })
    }
}
