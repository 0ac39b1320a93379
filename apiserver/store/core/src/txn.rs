//! Transactions: comparisons and operations, as in etcd.

use bytes::Bytes;

// Estimates of the encoded size in bytes, in addition to the keys and values themselves.
const KEY_OVERHEAD: usize = 16;
const PUT_OVERHEAD: usize = 32;

// Margins in bytes that turn the estimate into an upper bound for the log.
const LOG_MARGIN_PER_OP: usize = 16;
const LOG_MARGIN_PER_TXN: usize = 64;

/// Atomic write: if all comparisons are true, all operations are applied in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Txn {
    /// Conditions on the state before the first operation.
    pub compares: Vec<Compare>,
    /// Operations. Each operation sees the results of the operations before it.
    pub ops: Vec<Op>,
}

/// Precondition of a [`Txn`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compare {
    /// Key to check.
    pub key: Bytes,
    /// Expected state of the key.
    pub expect: Condition,
}

/// Expected state of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The key does not exist.
    Absent,
    /// The key exists.
    Present,
    /// The key exists, and its last write has this revision.
    Revision(u64),
}

/// Operation of a [`Txn`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Creates or updates a key. Uses one revision.
    Put {
        /// Key to write.
        key: Bytes,
        /// New value.
        value: Value,
        /// Expiry time in milliseconds since the Unix epoch. After it, the leader deletes the key.
        expires_at_ms: Option<i64>,
    },
    /// Deletes a key. Uses one revision if the key exists; otherwise it does nothing.
    Delete {
        /// Key to delete.
        key: Bytes,
    },
}

/// Value to store. The store can insert the revision of the write into it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    /// Value without the revision.
    pub bytes: Bytes,
    /// Offset at which the store inserts the revision as a decimal number; `None` to store the
    /// value unchanged. An offset after the end means the end.
    pub revision_offset: Option<u32>,
}

/// Result of a [`Txn`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxnOutcome {
    /// All comparisons were true, and the operations were applied.
    Committed {
        /// One revision per operation, in order. A delete of a missing key uses no revision and
        /// returns the current revision.
        revisions: Vec<u64>,
    },
    /// A comparison failed. Nothing was changed.
    Conflict {
        /// Index of the first failed comparison.
        compare: usize,
    },
}

// === impl Txn ===

impl Txn {
    /// Returns the approximate size in bytes.
    pub fn size(&self) -> usize {
        let compares: usize = self
            .compares
            .iter()
            .map(|compare| compare.key.len() + KEY_OVERHEAD)
            .sum();
        let ops: usize = self
            .ops
            .iter()
            .map(|op| match op {
                Op::Put { key, value, .. } => key.len() + value.bytes.len() + PUT_OVERHEAD,
                Op::Delete { key } => key.len() + KEY_OVERHEAD,
            })
            .sum();
        compares + ops
    }

    /// Returns the maximum size in the log in bytes.
    pub(crate) fn log_bytes(&self) -> usize {
        self.size() + self.ops.len() * LOG_MARGIN_PER_OP + LOG_MARGIN_PER_TXN
    }

    /// Creates a transaction that stores one value.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        let op = Op::Put {
            key: key.into(),
            value: Value::plain(value),
            expires_at_ms: None,
        };
        Self {
            compares: Vec::new(),
            ops: vec![op],
        }
    }

    /// Creates a transaction that deletes one key.
    pub fn delete(key: impl Into<Bytes>) -> Self {
        Self {
            compares: Vec::new(),
            ops: vec![Op::Delete { key: key.into() }],
        }
    }

    /// Adds a comparison.
    pub fn with_condition(mut self, key: impl Into<Bytes>, expect: Condition) -> Self {
        self.compares.push(Compare {
            key: key.into(),
            expect,
        });
        self
    }
}

// === impl Value ===

impl Value {
    /// Creates a value that is stored unchanged.
    pub fn plain(bytes: impl Into<Bytes>) -> Self {
        Self {
            bytes: bytes.into(),
            revision_offset: None,
        }
    }

    /// Creates a value into which the store inserts the revision at `offset`.
    pub fn with_revision_offset(bytes: impl Into<Bytes>, offset: u32) -> Self {
        Self {
            bytes: bytes.into(),
            revision_offset: Some(offset),
        }
    }
}
