//! Commands: the data of Raft entries, in a compact versioned encoding.

use bytes::Bytes;

use crate::codec::{ByteReader, ByteWriter, DecodeError};
use crate::membership::Member;
use crate::txn::{Compare, Condition, Op, Txn, Value};

/// Format version that this code writes.
pub const FORMAT: u8 = 2;

/// Data of one Raft entry. A command is applied at most once, even if it is in the log several
/// times.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    /// Unique id of the command.
    pub origin: ProposalId,
    /// Requests, applied in order.
    pub requests: Vec<RaftRequest>,
}

/// Unique id of a command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProposalId {
    /// Member that proposed the command.
    pub member: u64,
    /// Incarnation of that member: a number that grows with every process start.
    pub incarnation: u64,
    /// Sequence number within the incarnation, from 1.
    pub sequence: u64,
}

/// One request of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RaftRequest {
    /// Client transaction.
    Txn(Txn),
    /// Deletes expired keys. Each key comes with a revision, and is deleted only if it was not
    /// written since.
    ExpireKeys(Vec<(Bytes, u64)>),
    /// Sets the name and address of the proposing member.
    SetMemberInfo(Member),
    /// Asks all members to report the hash of their state at this log entry, for the corruption
    /// check.
    ComputeHash,
    /// Reports the state hash of the proposing member.
    ReportHash {
        /// Log index of the [`RaftRequest::ComputeHash`] entry.
        check_index: u64,
        /// State hash of the member at that index.
        hash: u64,
    },
}

// Tags of the variants of `RaftRequest`.
const TXN: u8 = 1;
const EXPIRE_KEYS: u8 = 2;
const SET_MEMBER_INFO: u8 = 3;
const COMPUTE_HASH: u8 = 4;
const REPORT_HASH: u8 = 5;

// Tags of the variants of `Condition`.
const ABSENT: u8 = 0;
const PRESENT: u8 = 1;
const REVISION: u8 = 2;

// Tags of the variants of `Op`.
const PUT: u8 = 0;
const DELETE: u8 = 1;

/// Encodes a command as the data of one Raft entry.
pub fn encode(command: &Command) -> Vec<u8> {
    let size: usize = command
        .requests
        .iter()
        .map(|request| request.size() + 16)
        .sum();
    let mut out = ByteWriter::with_capacity(size + 48);

    out.u8(FORMAT);
    encode_id(&mut out, command.origin);
    out.varint(command.requests.len() as u64);
    for request in &command.requests {
        encode_request(&mut out, request);
    }
    out.finish()
}

/// Decodes the data of a Raft entry; keys and values are slices of `data`.
///
/// # Errors
/// Returns an error if the data is malformed, or has another format version.
pub fn decode(data: &Bytes) -> Result<Command, DecodeError> {
    let mut input = ByteReader::new(data);
    let format = input.u8()?;
    if format != FORMAT {
        return Err(DecodeError::Version {
            found: format.into(),
        });
    }

    let origin = decode_id(&mut input)?;
    let count = input.count(1)?;
    let requests = (0..count)
        .map(|_| decode_request(&mut input))
        .collect::<Result<_, _>>()?;
    input.end()?;
    Ok(Command { origin, requests })
}

fn encode_id(out: &mut ByteWriter, origin: ProposalId) {
    out.varint(origin.member);
    out.varint(origin.incarnation);
    out.varint(origin.sequence);
}

fn decode_id(input: &mut ByteReader<'_>) -> Result<ProposalId, DecodeError> {
    Ok(ProposalId {
        member: input.varint()?,
        incarnation: input.varint()?,
        sequence: input.varint()?,
    })
}

fn encode_request(out: &mut ByteWriter, request: &RaftRequest) {
    match request {
        RaftRequest::Txn(txn) => {
            out.u8(TXN);
            encode_txn(out, txn);
        }
        RaftRequest::ExpireKeys(keys) => {
            out.u8(EXPIRE_KEYS);
            out.varint(keys.len() as u64);
            for (key, revision) in keys {
                out.bytes(key);
                out.varint(*revision);
            }
        }
        RaftRequest::SetMemberInfo(member) => {
            out.u8(SET_MEMBER_INFO);
            member.encode(out);
        }
        RaftRequest::ComputeHash => out.u8(COMPUTE_HASH),
        RaftRequest::ReportHash { check_index, hash } => {
            out.u8(REPORT_HASH);
            out.varint(*check_index);
            out.varint(*hash);
        }
    }
}

fn decode_request(input: &mut ByteReader<'_>) -> Result<RaftRequest, DecodeError> {
    Ok(match input.u8()? {
        TXN => RaftRequest::Txn(decode_txn(input)?),
        EXPIRE_KEYS => {
            let count = input.count(2)?;
            let mut keys = Vec::with_capacity(count);
            for _ in 0..count {
                let key = input.bytes()?;
                let revision = input.varint()?;
                keys.push((key, revision));
            }
            RaftRequest::ExpireKeys(keys)
        }
        SET_MEMBER_INFO => RaftRequest::SetMemberInfo(Member::decode(input)?),
        COMPUTE_HASH => RaftRequest::ComputeHash,
        REPORT_HASH => RaftRequest::ReportHash {
            check_index: input.varint()?,
            hash: input.varint()?,
        },
        found => return Err(DecodeError::Tag { found }),
    })
}

fn encode_txn(out: &mut ByteWriter, txn: &Txn) {
    out.varint(txn.compares.len() as u64);
    for compare in &txn.compares {
        out.bytes(&compare.key);
        match compare.expect {
            Condition::Absent => out.u8(ABSENT),
            Condition::Present => out.u8(PRESENT),
            Condition::Revision(revision) => {
                out.u8(REVISION);
                out.varint(revision);
            }
        }
    }

    out.varint(txn.ops.len() as u64);
    for op in &txn.ops {
        match op {
            Op::Put {
                key,
                value,
                expires_at_ms,
            } => {
                out.u8(PUT);
                out.bytes(key);
                out.bytes(&value.bytes);
                out.optional(value.revision_offset.map(u64::from));
                out.optional(expires_at_ms.map(|ms| ms as u64));
            }
            Op::Delete { key } => {
                out.u8(DELETE);
                out.bytes(key);
            }
        }
    }
}

fn decode_txn(input: &mut ByteReader<'_>) -> Result<Txn, DecodeError> {
    let count = input.count(2)?;
    let mut compares = Vec::with_capacity(count);
    for _ in 0..count {
        let key = input.bytes()?;
        let expect = match input.u8()? {
            ABSENT => Condition::Absent,
            PRESENT => Condition::Present,
            REVISION => Condition::Revision(input.varint()?),
            other => return Err(DecodeError::Tag { found: other }),
        };
        compares.push(Compare { key, expect });
    }

    let count = input.count(2)?;
    let mut ops = Vec::with_capacity(count);
    for _ in 0..count {
        ops.push(decode_op(input)?);
    }
    Ok(Txn { compares, ops })
}

fn decode_op(input: &mut ByteReader<'_>) -> Result<Op, DecodeError> {
    match input.u8()? {
        PUT => {
            let key = input.bytes()?;
            let bytes = input.bytes()?;
            let revision_offset = input.optional()?.map(|offset| offset as u32);
            let expires_at_ms = input.optional()?.map(|ms| ms as i64);
            let value = Value {
                bytes,
                revision_offset,
            };
            Ok(Op::Put {
                key,
                value,
                expires_at_ms,
            })
        }
        DELETE => Ok(Op::Delete {
            key: input.bytes()?,
        }),
        found => Err(DecodeError::Tag { found }),
    }
}

// === impl RaftRequest ===

impl RaftRequest {
    /// Returns the approximate encoded size in bytes.
    pub fn size(&self) -> usize {
        match self {
            Self::Txn(txn) => txn.size(),
            Self::ExpireKeys(keys) => keys.iter().map(|(key, _)| key.len() + 16).sum(),
            Self::SetMemberInfo(member) => member.name.len() + member.address.len() + 8,
            Self::ComputeHash | Self::ReportHash { .. } => 24,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORIGIN: ProposalId = ProposalId {
        member: 1,
        incarnation: 2,
        sequence: 3,
    };

    fn sample() -> Command {
        let txn = Txn {
            compares: vec![
                Compare {
                    key: "a".into(),
                    expect: Condition::Absent,
                },
                Compare {
                    key: "b".into(),
                    expect: Condition::Present,
                },
                Compare {
                    key: "c".into(),
                    expect: Condition::Revision(u64::MAX),
                },
            ],
            ops: vec![
                Op::Put {
                    key: "a".into(),
                    value: Value::with_revision_offset("{}", 1),
                    expires_at_ms: Some(-5),
                },
                Op::Put {
                    key: "b".into(),
                    value: Value::plain(""),
                    expires_at_ms: None,
                },
                Op::Delete { key: "c".into() },
            ],
        };
        let requests = vec![
            RaftRequest::Txn(txn),
            RaftRequest::ExpireKeys(vec![("e".into(), 9), ("f".into(), 10)]),
            RaftRequest::SetMemberInfo(Member {
                name: "n".into(),
                address: "a:1".into(),
            }),
            RaftRequest::ComputeHash,
            RaftRequest::ReportHash {
                check_index: 7,
                hash: u64::MAX,
            },
        ];
        Command {
            origin: ORIGIN,
            requests,
        }
    }

    #[test]
    fn encode_decode_round_trip() {
        let data = Bytes::from(encode(&sample()));
        assert_eq!(decode(&data).unwrap(), sample());
    }

    #[test]
    fn rejects_truncated_data_and_newer_versions() {
        let data = Bytes::from(encode(&sample()));
        for end in 0..data.len() {
            assert!(decode(&data.slice(..end)).is_err(), "cut at {end}");
        }
        let mut other = data.to_vec();
        other[0] = FORMAT + 1;
        assert!(matches!(
            decode(&other.into()),
            Err(DecodeError::Version { .. })
        ));
    }
}
