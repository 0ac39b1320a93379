//! Bounded table of recent events, such as the failed DNS lookups of each pod.

use std::collections::BTreeMap;

/// Seconds after which an event is forgotten.
pub const MAX_AGE_SECONDS: u64 = 600;
/// Maximum number of owners. The one whose last event is the oldest gives way.
const MAX_OWNERS: usize = 256;

/// The last `N` different events of each owner, which thus cannot displace another owner's events.
/// Times are seconds of a monotonic clock. Needs no timer, and no memory before the first event.
#[derive(Debug)]
pub struct Recent<O, K, V, const N: usize> {
    /// Oldest first.
    owners: BTreeMap<O, Vec<Event<K, V>>>,
}

/// Events with the same key.
#[derive(Debug)]
pub struct Event<K, V> {
    /// What the events are about.
    pub key: K,
    /// Outcome of the last one.
    pub value: V,
    /// Number of consecutive events with this outcome.
    pub count: u64,
    at: u64,
}

// === impl Recent ===

impl<O, K, V, const N: usize> Default for Recent<O, K, V, N> {
    fn default() -> Self {
        Self {
            owners: BTreeMap::new(),
        }
    }
}

impl<O: Ord + Clone, K: PartialEq, V: PartialEq, const N: usize> Recent<O, K, V, N> {
    /// Records an event.
    pub fn record(&mut self, now: u64, owner: O, key: K, value: V) {
        if !self.owners.contains_key(&owner) {
            self.make_room(now);
        }
        let events = self.owners.entry(owner).or_default();
        let previous = events
            .iter()
            .rposition(|event| event.key == key)
            .map(|index| events.remove(index));
        let repeated = previous.filter(|event| event.value == value && event.is_recent(now));
        if !events.is_empty() && events.len() >= N {
            events.remove(0);
        }
        let count = repeated.map_or(1, |event| event.count.saturating_add(1));
        events.push(Event {
            key,
            value,
            count,
            at: now,
        });
    }

    /// Returns the events of an owner that have not expired, newest first.
    pub fn of(&self, now: u64, owner: &O) -> impl Iterator<Item = &Event<K, V>> {
        let events = self
            .owners
            .get(owner)
            .map(Vec::as_slice)
            .unwrap_or_default();
        events
            .iter()
            .rev()
            .take_while(move |event| event.is_recent(now))
    }

    /// Iterates over the owners that may have recent events.
    pub fn owners(&self) -> impl Iterator<Item = &O> {
        self.owners.keys()
    }

    /// Forgets the events of an owner.
    pub fn forget(&mut self, owner: &O) {
        self.owners.remove(owner);
    }

    fn make_room(&mut self, now: u64) {
        self.owners
            .retain(|_, events| events.last().is_some_and(|event| event.is_recent(now)));
        if self.owners.len() >= MAX_OWNERS {
            let oldest = self
                .owners
                .iter()
                .min_by_key(|(_, events)| events.last().map(|event| event.at));
            if let Some(owner) = oldest.map(|(owner, _)| owner.clone()) {
                self.owners.remove(&owner);
            }
        }
    }
}

// === impl Event ===

impl<K, V> Event<K, V> {
    /// Returns the seconds since the last event.
    pub fn age(&self, now: u64) -> u64 {
        now.saturating_sub(self.at)
    }

    fn is_recent(&self, now: u64) -> bool {
        self.age(now) < MAX_AGE_SECONDS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Table = Recent<usize, char, bool, 2>;

    fn counts(table: &Table, now: u64, owner: usize) -> Vec<(char, u64)> {
        table
            .of(now, &owner)
            .map(|event| (event.key, event.count))
            .collect()
    }

    #[test]
    fn owner_displaces_only_its_own_oldest_events() {
        let mut table = Table::default();
        table.record(0, 1, 'x', true);
        "abac".chars().for_each(|key| table.record(1, 2, key, true));
        assert_eq!(counts(&table, 1, 2), [('c', 1), ('a', 2)]);
        assert_eq!(counts(&table, 1, 1), [('x', 1)]);
        table.record(2, 2, 'a', false);
        assert_eq!(counts(&table, 2, 2), [('a', 1), ('c', 1)]);
    }

    #[test]
    fn owners_are_limited_and_expire() {
        let mut table = Table::default();
        (0..=MAX_OWNERS).for_each(|owner| table.record(owner as u64, owner, 'a', true));
        assert_eq!(table.owners.len(), MAX_OWNERS);
        assert!(counts(&table, 300, 0).is_empty());
        assert_eq!(counts(&table, MAX_AGE_SECONDS, 1), [('a', 1)]);
        assert!(counts(&table, MAX_AGE_SECONDS + 1, 1).is_empty());
        table.record(2 * MAX_AGE_SECONDS, 0, 'a', true);
        assert_eq!(table.owners.len(), 1);
    }
}
