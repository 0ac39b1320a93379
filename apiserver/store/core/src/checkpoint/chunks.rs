//! Unencrypted checkpoint chunks of bounded size: first the metadata, then the objects.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use raft::eraftpb::ConfState;

use super::{BLOCK, CheckpointData};
use crate::codec::{ByteReader, ByteWriter, DecodeError};
use crate::membership::Membership;
use crate::snapshot::{KeyValue, Snapshot};
use crate::state::{ClientSession, LogPosition};

const META: u8 = 1;
const OBJECTS: u8 = 2;
const END: u8 = 3;

/// Encodes a checkpoint, one chunk at a time.
pub struct ChunkEncoder {
    checkpoint: CheckpointData,
    stage: Stage,
}

enum Stage {
    Meta,
    /// Objects after this key.
    Objects {
        after: Option<Bytes>,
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
                self.stage = Stage::Objects { after: None };
            }
            Stage::Objects { after } => self.objects(&mut out, after),
            Stage::Done => return None,
        }
        Some(out.finish())
    }

    fn objects(&mut self, out: &mut ByteWriter, after: Option<Bytes>) {
        let from = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let start_len = out.len();
        out.u8(OBJECTS);
        for (key, entry) in self
            .checkpoint
            .snapshot
            .objects
            .range::<_, [u8]>((from, Bound::Unbounded))
        {
            out.bytes(key);
            out.varint(entry.mod_revision);
            out.varint(entry.mod_revision - entry.create_revision);
            out.optional(entry.expires_at_ms().map(|ms| ms as u64));
            out.optional(entry.revision_offset().map(u64::from));
            out.bytes(&entry.value());
            if out.len() - start_len >= BLOCK {
                self.stage = Stage::Objects {
                    after: Some(key.clone()),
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
    expect(input.u8()?, META)?;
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
    for _ in 0..input.count(5)? {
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

/// Decodes a chunk of objects. Returns whether it is the last one.
pub(super) fn read_objects(
    chunk: &Bytes,
    object: &mut impl FnMut(Bytes, KeyValue),
) -> Result<bool, DecodeError> {
    let mut input = ByteReader::new(chunk);
    expect(input.u8()?, OBJECTS)?;
    while input.left() > 1 {
        let key = Bytes::copy_from_slice(&input.bytes()?);
        let revision = input.varint()?;
        let created = revision
            .checked_sub(input.varint()?)
            .ok_or(DecodeError::Range)?;
        let expires_at_ms = input.optional()?.map(|ms| ms as i64);
        let revision_offset = input.optional()?.map(|at| at as u32);
        let value = Bytes::copy_from_slice(&input.bytes()?);
        object(
            key,
            KeyValue::new(value, created, revision, expires_at_ms, revision_offset),
        );
    }
    if input.left() == 0 {
        return Ok(false);
    }
    expect(input.u8()?, END)?;
    Ok(true)
}

fn expect(found: u8, expected: u8) -> Result<(), DecodeError> {
    if found == expected {
        Ok(())
    } else {
        Err(DecodeError::Tag { found })
    }
}
