//! Replicated membership: names and addresses of the members, and the ids of removed members.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::codec::{ByteReader, ByteWriter, DecodeError};

/// Minimum size of an encoded member: its id, and the lengths of its name and address.
const MIN_MEMBER_BYTES: usize = 3;

/// Raft role of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Votes, and counts towards the quorum.
    Voter,
    /// Receives the log, but does not vote. Becomes a voter when it has caught up.
    Learner,
}

/// Name and address of a member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// Name for display.
    pub name: String,
    /// Address for connections from other members.
    pub address: String,
}

/// Current and removed members. Ids are never reused.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    pub(crate) known: BTreeMap<u64, Member>,
    pub(crate) removed: BTreeSet<u64>,
}

/// Context of a Raft `ConfChange` entry: who proposed it, and the data of a new member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfChangeContext {
    /// Member that proposed the change, and its incarnation.
    pub proposer: (u64, u64),
    /// Number of the change, unique within that incarnation.
    pub number: u64,
    /// New member; empty for other changes.
    pub member: Member,
}

// === impl Membership ===

impl Membership {
    /// Creates a membership with ids only.
    #[cfg(test)]
    pub(crate) fn from_ids(ids: &[u64]) -> Self {
        Self {
            known: ids.iter().map(|id| (*id, Member::default())).collect(),
            removed: BTreeSet::new(),
        }
    }

    /// Returns the current members, ordered by id.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &Member)> {
        self.known.iter().map(|(id, member)| (*id, member))
    }

    /// Returns a current member.
    pub fn get(&self, id: u64) -> Option<&Member> {
        self.known.get(&id)
    }

    /// Returns whether the member was removed.
    pub fn was_removed(&self, id: u64) -> bool {
        self.removed.contains(&id)
    }

    /// Returns an id that no current or removed member has.
    pub fn next_member_id(&self) -> u64 {
        let highest_current = self.known.keys().next_back().copied().unwrap_or(0);
        let highest_removed = self.removed.last().copied().unwrap_or(0);
        highest_current.max(highest_removed) + 1
    }

    pub(crate) fn set(&mut self, id: u64, member: Member) {
        self.known.insert(id, member);
    }

    pub(crate) fn remove(&mut self, id: u64) {
        self.known.remove(&id);
        self.removed.insert(id);
    }

    pub(crate) fn encode(&self, out: &mut ByteWriter) {
        out.varint(self.known.len() as u64);
        for (id, member) in &self.known {
            out.varint(*id);
            member.encode(out);
        }
        out.numbers(&self.removed.iter().copied().collect::<Vec<_>>());
    }

    pub(crate) fn decode(input: &mut ByteReader<'_>) -> Result<Self, DecodeError> {
        let mut known = BTreeMap::new();
        for _ in 0..input.count(MIN_MEMBER_BYTES)? {
            let id = input.varint()?;
            known.insert(id, Member::decode(input)?);
        }
        Ok(Self {
            known,
            removed: input.numbers()?.into_iter().collect(),
        })
    }
}

// === impl Member ===

impl Member {
    pub(crate) fn encode(&self, out: &mut ByteWriter) {
        out.bytes(self.name.as_bytes());
        out.bytes(self.address.as_bytes());
    }

    pub(crate) fn decode(input: &mut ByteReader<'_>) -> Result<Self, DecodeError> {
        let mut text = || Ok(String::from_utf8_lossy(&input.bytes()?).into_owned());
        Ok(Self {
            name: text()?,
            address: text()?,
        })
    }
}

// === impl ConfChangeContext ===

impl ConfChangeContext {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = ByteWriter::default();
        let (member, incarnation) = self.proposer;
        out.numbers(&[member, incarnation, self.number]);
        self.member.encode(&mut out);
        out.finish()
    }

    pub(crate) fn decode(data: &Bytes) -> Result<Self, DecodeError> {
        let mut input = ByteReader::new(data);
        let [member, incarnation, number] = input.numbers()?[..] else {
            return Err(DecodeError::Range);
        };
        let context = Self {
            proposer: (member, incarnation),
            number,
            member: Member::decode(&mut input)?,
        };
        input.end()?;
        Ok(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_ids_are_not_reused() {
        let mut members = Membership::default();
        assert_eq!(members.next_member_id(), 1);
        for id in [1, 2, 3] {
            members.set(id, Member::default());
        }
        members.remove(3);
        assert_eq!(members.next_member_id(), 4);
        assert!(members.was_removed(3) && !members.was_removed(2) && members.get(3).is_none());
    }

    #[test]
    fn encode_decode_round_trip() {
        let member = Member {
            name: "a".into(),
            address: "b:1".into(),
        };
        let mut members = Membership::default();
        members.set(7, member.clone());
        members.remove(5);
        let mut out = ByteWriter::default();
        members.encode(&mut out);
        let data = Bytes::from(out.finish());
        assert_eq!(Membership::decode(&mut ByteReader::new(&data)), Ok(members));
        let context = ConfChangeContext {
            proposer: (1, 2),
            number: 3,
            member,
        };
        assert_eq!(
            ConfChangeContext::decode(&context.encode().into()),
            Ok(context)
        );
    }
}
