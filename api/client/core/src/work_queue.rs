//! Work queue as in client-go: one worker at a time handles a key, changes are combined, and failed keys are retried.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crate::backoff::exponential;
use crate::clock::MonotonicTime;

/// Queue of keys to process.
///
/// A key is in one of these states: *absent*; *ready* (in order of arrival); *delayed* (ready at a given time);
/// *processing*; *processing and dirty* (added again in the meantime, and ready as soon as it is done). Delays and
/// failures are independent of these states.
#[derive(Clone, Debug)]
pub struct WorkQueue<K> {
    ready: VecDeque<K>,
    /// All keys in `ready`, and those that were added again while they were processed.
    dirty: BTreeSet<K>,
    processing: BTreeSet<K>,
    delayed: BTreeSet<(MonotonicTime, K)>,
    delays: BTreeMap<K, MonotonicTime>,
    failures: BTreeMap<K, u32>,
    initial: Duration,
    limit: Duration,
    adds: u64,
    retries: u64,
}

/// Counters of a [`WorkQueue`], for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WorkQueueStats {
    /// Number of ready keys.
    pub depth: usize,
    /// Number of times that a key became ready. Keys are popped in this order.
    pub adds: u64,
    /// Number of failures.
    pub retries: u64,
}

// === impl WorkQueue ===

impl<K: Ord + Clone> Default for WorkQueue<K> {
    /// Returns a queue with client-go's limits: 5 ms doubling up to 1,000 s.
    fn default() -> Self {
        Self::new(Duration::from_millis(5), Duration::from_secs(1000))
    }
}

impl<K: Ord + Clone> WorkQueue<K> {
    /// Returns a queue that retries failed keys after `initial`, doubling up to `limit`.
    pub fn new(initial: Duration, limit: Duration) -> Self {
        Self {
            ready: VecDeque::new(),
            dirty: BTreeSet::new(),
            processing: BTreeSet::new(),
            delayed: BTreeSet::new(),
            delays: BTreeMap::new(),
            failures: BTreeMap::new(),
            initial,
            limit,
            adds: 0,
            retries: 0,
        }
    }

    /// Makes a key ready, unless it is already.
    pub fn add(&mut self, key: K) {
        if !self.dirty.insert(key.clone()) {
            return;
        }
        if !self.processing.contains(&key) {
            self.ready.push_back(key);
            self.adds += 1;
        }
    }

    /// Makes a key ready at a given time. If there are several times, the earliest counts.
    pub fn add_at(&mut self, key: K, at: MonotonicTime) {
        match self.delays.get(&key) {
            Some(&earlier) if earlier <= at => return,
            Some(&later) => {
                self.delayed.remove(&(later, key.clone()));
            }
            None => {}
        }
        self.delays.insert(key.clone(), at);
        self.delayed.insert((at, key));
    }

    /// Makes a key ready after a delay.
    pub fn add_after(&mut self, key: K, delay: Duration, now: MonotonicTime) {
        if delay.is_zero() {
            self.add(key)
        } else {
            self.add_at(key, now.saturating_add(delay))
        }
    }

    /// Counts a failure of the key, makes it ready after its backoff, and returns the delay.
    pub fn add_rate_limited(&mut self, key: K, now: MonotonicTime) -> Duration {
        let failures = self.failures.entry(key.clone()).or_insert(0);
        let delay = exponential(self.initial, self.limit, *failures);
        *failures = failures.saturating_add(1);
        self.retries += 1;
        self.add_after(key, delay, now);
        delay
    }

    /// Resets the failures of a key after a success.
    pub fn forget(&mut self, key: &K) {
        self.failures.remove(key);
    }

    /// Returns the number of consecutive failures of a key.
    pub fn requeue_count(&self, key: &K) -> u32 {
        self.failures.get(key).copied().unwrap_or(0)
    }

    /// Returns the next ready key. The caller must call [`WorkQueue::done`] after processing it.
    pub fn pop(&mut self, now: MonotonicTime) -> Option<K> {
        self.wake(now);
        let key = self.ready.pop_front()?;
        self.dirty.remove(&key);
        self.processing.insert(key.clone());
        Some(key)
    }

    /// Marks a key as processed. It is ready again if it was added in the meantime.
    pub fn done(&mut self, key: &K) {
        if self.processing.remove(key) && self.dirty.contains(key) {
            self.ready.push_back(key.clone());
            self.adds += 1;
        }
    }

    /// Makes all delayed keys ready.
    pub fn end_delays(&mut self) {
        self.wake(MonotonicTime::MAX);
    }

    /// Makes the delayed keys that have failed ready, and forgets the other delays.
    pub fn keep_only_retries(&mut self) {
        self.delayed.clear();
        for key in std::mem::take(&mut self.delays).into_keys() {
            if self.failures.remove(&key).is_some() {
                self.add(key);
            }
        }
    }

    /// Returns when the next delayed key becomes ready.
    pub fn poll_timeout(&self) -> Option<MonotonicTime> {
        self.delayed.first().map(|(at, _)| *at)
    }

    /// Returns the number of ready keys.
    pub fn len(&self) -> usize {
        self.ready.len()
    }

    /// Returns the counters.
    pub fn stats(&self) -> WorkQueueStats {
        WorkQueueStats {
            depth: self.ready.len(),
            adds: self.adds,
            retries: self.retries,
        }
    }

    /// Whether no key is ready (some may be delayed or processing).
    pub fn is_empty(&self) -> bool {
        self.ready.is_empty()
    }

    /// Whether nothing is ready, delayed or processing.
    pub fn is_idle(&self) -> bool {
        self.ready.is_empty() && self.delayed.is_empty() && self.processing.is_empty()
    }

    fn wake(&mut self, now: MonotonicTime) {
        while self.delayed.first().is_some_and(|(at, _)| *at <= now) {
            if let Some((_, key)) = self.delayed.pop_first() {
                self.delays.remove(&key);
                self.add(key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn key_is_queued_again_if_it_was_added_while_processing() {
        let mut queue = WorkQueue::default();
        queue.add("a");
        queue.add("b");
        queue.add("a");
        assert_eq!(queue.pop(MonotonicTime::ZERO), Some("a"));
        queue.add("a");
        queue.add("a");
        assert_eq!(queue.pop(MonotonicTime::ZERO), Some("b"));
        assert_eq!(queue.pop(MonotonicTime::ZERO), None, "a is being processed");
        queue.done(&"a");
        assert_eq!(queue.pop(MonotonicTime::ZERO), Some("a"));
        queue.done(&"a");
        queue.done(&"b");
        assert!(queue.is_idle());
        assert_eq!(
            queue.stats(),
            WorkQueueStats {
                depth: 0,
                adds: 3,
                retries: 0
            }
        );
    }

    #[test]
    fn earliest_delay_counts() {
        let mut queue = WorkQueue::default();
        queue.add_after("a", 50 * MS, MonotonicTime::ZERO);
        queue.add_after("a", 20 * MS, MonotonicTime::ZERO);
        queue.add_after("a", 80 * MS, MonotonicTime::ZERO);
        assert_eq!(queue.poll_timeout(), Some(20 * MS));
        assert_eq!(queue.pop(19 * MS), None);
        assert_eq!(queue.pop(20 * MS), Some("a"));
        queue.done(&"a");
        assert_eq!(queue.pop(Duration::from_secs(9)), None);
    }

    #[test]
    fn failures_back_off_per_key_until_forgotten() {
        let mut queue = WorkQueue::new(10 * MS, 35 * MS);
        let delays: Vec<Duration> = (0..4)
            .map(|_| queue.add_rate_limited("a", MonotonicTime::ZERO))
            .collect();
        assert_eq!(delays, [10 * MS, 20 * MS, 35 * MS, 35 * MS]);
        assert_eq!(queue.add_rate_limited("b", MonotonicTime::ZERO), 10 * MS);
        queue.forget(&"a");
        assert_eq!(queue.add_rate_limited("a", MonotonicTime::ZERO), 10 * MS);
        assert_eq!(queue.stats().retries, 6);
    }
}
