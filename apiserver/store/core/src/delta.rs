//! Delta compression of values: an event stores the replaced value as a delta to the new value,
//! because most updates change little. A packed value is a delta to the value of another key.
//!
//! A delta is an [LZ4 block](https://github.com/lz4/lz4/blob/dev/doc/lz4_Block_format.md) with the
//! other value as its dictionary. It is fast to create, and works for any content.

use bytes::Bytes;
use lz4_flex::block::{compress_into_with_dict, decompress_with_dict, get_maximum_output_size};

/// Maximum size of both values: the window of LZ4. For larger values, a delta takes long and saves
/// little.
const MAX_VALUE_BYTES: usize = 64 << 10;

/// Delta from a base value to another value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Delta {
    block: Box<[u8]>,
    length: u32,
}

// === impl Delta ===

impl Delta {
    /// Returns the delta from `base` to `value`, or `None` if it is not much smaller than the
    /// value.
    pub(crate) fn diff(value: &[u8], base: &[u8]) -> Option<Self> {
        if value.len().max(base.len()) > MAX_VALUE_BYTES {
            return None;
        }
        let length = u32::try_from(value.len()).ok()?;

        // The block is copied. Shrinking the buffer would leave a gap after each delta, which
        // glibc's allocator keeps for as long as the delta lives.
        let mut buffer = vec![0; get_maximum_output_size(value.len())];
        let size = compress_into_with_dict(value, &mut buffer, base).ok()?;
        if size >= value.len() / 2 {
            return None;
        }
        Some(Self {
            block: buffer[..size].into(),
            length,
        })
    }

    /// Restores the value. `base` must be the value that the delta was made from. With another
    /// base, the result is wrong or `None`.
    pub(crate) fn apply(&self, base: &[u8]) -> Option<Bytes> {
        decompress_with_dict(&self.block, self.length as usize, base)
            .ok()
            .map(Bytes::from)
    }

    /// Returns the length of the value that this delta restores.
    pub(crate) fn value_len(&self) -> usize {
        self.length as usize
    }

    /// Returns the size in bytes.
    pub(crate) fn size(&self) -> usize {
        self.block.len()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn text(number: usize) -> String {
        (0..40)
            .map(|line| format!("{{\"line\":{line},\"of\":\"{}\"}}", number * line))
            .collect()
    }

    #[test]
    fn delta_of_similar_values_is_small() {
        let old = text(7);
        let new = format!("{}{{\"more\":true}}", text(7));
        let delta = Delta::diff(old.as_bytes(), new.as_bytes()).expect("much smaller");
        assert!(delta.size() < 64, "{}", delta.size());
        assert_eq!(
            delta.apply(new.as_bytes()).expect("the same base"),
            old.as_bytes()
        );
    }

    #[test]
    fn no_delta_if_it_saves_nothing() {
        assert_eq!(Delta::diff(b"abcdefgh", b"12345678"), None);
        assert_eq!(Delta::diff(b"", b""), None);
        let large = vec![0; MAX_VALUE_BYTES + 1];
        assert_eq!(Delta::diff(&large, &large), None);
    }

    proptest! {
        #[test]
        fn apply_restores_value(
            base in proptest::collection::vec(0..4_u8, 0..400),
            cut in any::<prop::sample::Index>(),
            inserted in proptest::collection::vec(any::<u8>(), 0..20),
        ) {
            let mut value = base.clone();
            let at = cut.index(base.len() + 1);
            value.splice(at..(at + inserted.len() / 2).min(base.len()), inserted);
            if let Some(delta) = Delta::diff(&value, &base) {
                prop_assert_eq!(delta.apply(&base).expect("the same base"), value);
            }
        }
    }
}
