//! Values in memory: plain, or packed as a delta to a similar value.

use std::sync::Arc;

use bytes::Bytes;

use crate::delta::Delta;

/// Value of a key as the store holds it in memory. Clones share the memory, and comparisons look at
/// the content.
///
/// Hold on to a `StoredValue` rather than to the result of [`Self::bytes`], which can be a copy
/// that needs many times the memory.
#[derive(Clone)]
pub struct StoredValue(Arc<Form>);

enum Form {
    Plain(Bytes),
    /// A delta to `base`, which is always plain. The base stays in memory while any value refers to
    /// it, even after its own key was deleted.
    Packed {
        base: StoredValue,
        delta: Delta,
    },
}

// === impl StoredValue ===

impl StoredValue {
    /// Returns the content. A packed value is unpacked into a new buffer at each call.
    pub fn bytes(&self) -> Bytes {
        match &*self.0 {
            Form::Plain(bytes) => bytes.clone(),
            // Cannot fail: the delta was made from this base.
            Form::Packed { base, delta } => delta.apply(&base.bytes()).unwrap_or_default(),
        }
    }

    /// Returns the length of the content in bytes.
    pub fn len(&self) -> usize {
        match &*self.0 {
            Form::Plain(bytes) => bytes.len(),
            Form::Packed { delta, .. } => delta.value_len(),
        }
    }

    /// Returns whether the content is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns whether [`Self::bytes`] makes a copy.
    pub fn is_packed(&self) -> bool {
        matches!(*self.0, Form::Packed { .. })
    }

    /// Returns a number that identifies this value and its clones, for as long as any of them
    /// exists.
    pub fn address(&self) -> usize {
        Arc::as_ptr(&self.0).addr()
    }

    /// Returns the plain value that this value depends on. A plain value is its own base.
    pub(crate) fn base(&self) -> &StoredValue {
        match &*self.0 {
            Form::Plain(_) => self,
            Form::Packed { base, .. } => base,
        }
    }

    /// Returns the size of the content or of the delta in bytes, without the base.
    pub(crate) fn own_bytes(&self) -> usize {
        match &*self.0 {
            Form::Plain(bytes) => bytes.len(),
            Form::Packed { delta, .. } => delta.size(),
        }
    }

    /// Returns this value as a delta to the base of `similar`, or `None` if that is not much
    /// smaller.
    pub(crate) fn packed_like(&self, similar: &StoredValue) -> Option<StoredValue> {
        let base = similar.base();
        let delta = Delta::diff(&self.bytes(), &base.bytes())?;
        Some(Self(Arc::new(Form::Packed {
            base: base.clone(),
            delta,
        })))
    }
}

impl From<Bytes> for StoredValue {
    fn from(bytes: Bytes) -> Self {
        Self(Arc::new(Form::Plain(bytes)))
    }
}

impl PartialEq for StoredValue {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
            || (self.len() == other.len() && self.bytes() == other.bytes())
    }
}

impl Eq for StoredValue {}

impl std::fmt::Debug for StoredValue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.bytes().fmt(f)
    }
}
