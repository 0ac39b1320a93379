//! Ring buffer of values in numbered slots, which is allocated as it fills.

use std::collections::VecDeque;

/// Maximum number of slots by which a ring grows beyond what it needs.
const GROWTH: usize = 16;

/// The latest `SLOTS` slots. Each has `WIDTH` numbers, which are NaN in a gap.
#[derive(Debug, Default)]
pub(super) struct Ring<const WIDTH: usize, const SLOTS: u64> {
    first: u64,
    values: VecDeque<[f32; WIDTH]>,
}

impl<const WIDTH: usize, const SLOTS: u64> Ring<WIDTH, SLOTS> {
    pub(super) fn get(&self, slot: u64) -> Option<[f32; WIDTH]> {
        let index = usize::try_from(slot.checked_sub(self.first)?).ok()?;
        self.values
            .get(index)
            .copied()
            .filter(|value| !value[0].is_nan())
    }

    /// Sets a slot, unless it precedes the first one.
    pub(super) fn set(&mut self, slot: u64, value: [f32; WIDTH]) {
        self.expire(slot);
        if self.values.is_empty() {
            self.first = slot;
        }
        let Some(index) = slot.checked_sub(self.first).map(|index| index as usize) else {
            return;
        };
        if index >= self.values.capacity() {
            let capacity = (index + 1 + index.min(GROWTH)).min(SLOTS as usize);
            self.values
                .reserve_exact(capacity.saturating_sub(self.values.len()));
        }
        self.values
            .resize(self.values.len().max(index + 1), [f32::NAN; WIDTH]);
        self.values[index] = value;
    }

    /// Removes the slots that are too old when `current` is the latest.
    pub(super) fn expire(&mut self, current: u64) {
        while let Some(value) = self.values.front()
            && (current.saturating_sub(self.first) >= SLOTS || value[0].is_nan())
        {
            self.values.pop_front();
            self.first += 1;
        }
        if self.values.len() < self.values.capacity() / 4 || self.values.is_empty() {
            self.values.shrink_to_fit();
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Returns the allocated memory.
    pub(super) fn bytes(&self) -> usize {
        self.values.capacity() * size_of::<[f32; WIDTH]>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ring_keeps_gaps_and_only_the_latest_slots() {
        let mut ring = Ring::<1, 4>::default();
        for slot in [0, 1, 3, 4] {
            ring.set(slot, [slot as f32]);
        }
        assert_eq!(
            [0, 1, 2, 4, 5].map(|slot| ring.get(slot)),
            [None, Some([1.0]), None, Some([4.0]), None]
        );
        ring.set(1 << 60, [7.0]);
        assert_eq!((ring.get(4), ring.get(1 << 60)), (None, Some([7.0])));
        ring.expire(1 << 61);
        assert_eq!(ring.bytes(), 0);
    }
}
