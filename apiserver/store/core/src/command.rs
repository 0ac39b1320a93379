//! Commands: the data of Raft entries, in a compact versioned encoding.

use bytes::Bytes;

use crate::codec::{ByteReader, ByteWriter, DecodeError};
use crate::membership::Member;
use crate::txn::{Compare, Condition, Op, Txn, Value};

/// Format version that this code writes.
pub const FORMAT: u8 = 2;

/// Data of one Raft entry. A command is applied at most once, even if it is in the log several times.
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
    /// Deletes expired keys, each only if its revision is still the given one.
    ExpireKeys(Vec<(Bytes, u64)>),
    /// Sets the name and address of the proposing member.
    SetMemberInfo(Member),
    /// Asks all members to report the hash of their state at this log entry, for the corruption check.
    ComputeHash,
    /// Reports the state hash of the proposing member.
    ReportHash {
        /// Log index of the [`RaftRequest::ComputeHash`] entry.
        check_index: u64,
        /// State hash of the member at that index.
        hash: u64,
    },
}

const TXN: u8 = 1;
const EXPIRE: u8 = 2;
const DESCRIBE: u8 = 3;
const MARK: u8 = 4;
const REPORT: u8 = 5;
const ABSENT: u8 = 0;
const PRESENT: u8 = 1;
const REVISION: u8 = 2;
const PUT: u8 = 0;
const DELETE: u8 = 1;

/// Encodes a command as the data of one Raft entry.
pub fn encode(command: &Command) -> Vec<u8> {
    let size: usize = command.requests.iter().map(|body| body.size() + 16).sum();
    let mut out = ByteWriter::with_capacity(size + 48);
    out.u8(FORMAT);
    encode_id(&mut out, command.origin);
    out.varint(command.requests.len() as u64);
    for body in &command.requests {
        encode_request(&mut out, body);
    }
    out.finish()
}

/// Decodes the data of a Raft entry; keys and values are slices of `data`.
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

fn encode_request(out: &mut ByteWriter, body: &RaftRequest) {
    match body {
        RaftRequest::Txn(txn) => {
            out.u8(TXN);
            encode_txn(out, txn);
        }
        RaftRequest::ExpireKeys(keys) => {
            out.u8(EXPIRE);
            out.varint(keys.len() as u64);
            for (key, revision) in keys {
                out.bytes(key);
                out.varint(*revision);
            }
        }
        RaftRequest::SetMemberInfo(member) => {
            out.u8(DESCRIBE);
            member.encode(out);
        }
        RaftRequest::ComputeHash => out.u8(MARK),
        RaftRequest::ReportHash { check_index, hash } => {
            out.u8(REPORT);
            out.varint(*check_index);
            out.varint(*hash);
        }
    }
}

fn decode_request(input: &mut ByteReader<'_>) -> Result<RaftRequest, DecodeError> {
    Ok(match input.u8()? {
        TXN => RaftRequest::Txn(decode_txn(input)?),
        EXPIRE => {
            let count = input.count(2)?;
            let keys = (0..count).map(|_| Ok((input.bytes()?, input.varint()?)));
            RaftRequest::ExpireKeys(keys.collect::<Result<_, DecodeError>>()?)
        }
        DESCRIBE => RaftRequest::SetMemberInfo(Member::decode(input)?),
        MARK => RaftRequest::ComputeHash,
        REPORT => RaftRequest::ReportHash {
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
        ops.push(match input.u8()? {
            PUT => {
                let key = input.bytes()?;
                let bytes = input.bytes()?;
                let revision_offset = input.optional()?.map(|at| at as u32);
                let expires_at_ms = input.optional()?.map(|ms| ms as i64);
                Op::Put {
                    key,
                    value: Value {
                        bytes,
                        revision_offset,
                    },
                    expires_at_ms,
                }
            }
            DELETE => Op::Delete {
                key: input.bytes()?,
            },
            other => return Err(DecodeError::Tag { found: other }),
        });
    }
    Ok(Txn { compares, ops })
}

// === impl RaftRequest ===

impl RaftRequest {
    /// Approximate encoded size in bytes.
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
