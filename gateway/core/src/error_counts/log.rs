//! Successes and errors of one route in the last hour.
//!
//! Recent requests are counted in *fine* buckets of two seconds, so that a period can start close
//! to a release. To save memory, older buckets are merged into *coarse* buckets of two minutes.
//! Times are seconds of a monotonic clock.

use std::collections::VecDeque;

use super::{ClientId, Counts, Query, RouteCounts};

/// Length of a fine bucket.
const FINE_SECONDS: u64 = 2;
/// Maximum length of a coarse bucket, and the age from which fine buckets are merged.
const COARSE_SECONDS: u64 = 120;
/// Age at which a bucket is dropped.
const KEPT_SECONDS: u64 = 3600;

/// Counts of a route. A time without requests has no bucket.
#[derive(Debug, Default)]
pub struct ErrorLog {
    /// Buckets, the oldest first.
    fine: VecDeque<Bucket>,
    coarse: VecDeque<Bucket>,
}

#[derive(Debug)]
struct Bucket {
    start: u64,
    end: u64,
    counts: Counts,
}

impl ErrorLog {
    /// Counts the request of a client. `is_probed_path`: whether it is a GET request for the path
    /// that probes use.
    pub fn record(&mut self, now: u64, client: ClientId, is_error: bool, is_probed_path: bool) {
        self.update_current_bucket(now, |counts| {
            if is_error {
                counts.errors.record(client);
            } else {
                counts.successes.record(client);
            }
            if is_probed_path {
                counts.probed_path.record(is_error);
            }
        });
    }

    /// Counts a probe.
    pub fn record_probe(&mut self, now: u64, is_error: bool) {
        self.update_current_bucket(now, |counts| {
            counts.probes.record(is_error);
            counts.probed_path.record(is_error);
        });
    }

    /// Applies `change` to the bucket for `now`, and creates that bucket if necessary.
    fn update_current_bucket(&mut self, now: u64, change: impl FnOnce(&mut Counts)) {
        if self.fine.back().is_none_or(|last| last.end <= now) {
            self.compact(now);
            let start = now - now % FINE_SECONDS;
            self.fine.push_back(Bucket {
                start,
                end: start + FINE_SECONDS,
                counts: Counts::default(),
            });
        }
        if let Some(last) = self.fine.back_mut() {
            change(&mut last.counts);
        }
    }

    /// Merges old fine buckets, drops expired buckets, and frees the memory of empty lists.
    pub fn compact(&mut self, now: u64) {
        while self
            .fine
            .front()
            .is_some_and(|first| first.end + COARSE_SECONDS <= now)
            && let Some(bucket) = self.fine.pop_front()
        {
            match self.coarse.back_mut() {
                Some(last) if bucket.end <= last.start + COARSE_SECONDS => {
                    last.end = bucket.end;
                    last.counts.add(&bucket.counts);
                }
                _ => self.coarse.push_back(bucket),
            }
        }

        self.coarse.retain(|bucket| bucket.end + KEPT_SECONDS > now);
        for buckets in [&mut self.fine, &mut self.coarse] {
            if buckets.is_empty() {
                buckets.shrink_to_fit();
            }
        }
    }

    /// Returns the counts of the buckets that lie wholly within the periods of the query.
    pub fn query(&self, now: u64, query: &Query) -> RouteCounts {
        let mut counts = RouteCounts::default();
        for bucket in self.coarse.iter().chain(&self.fine) {
            let start_age = now.saturating_sub(bucket.start);
            // `None` for the current bucket, which has not ended yet.
            let end_age = now.checked_sub(bucket.end);
            if start_age <= query.observed {
                counts.during.add(&bucket.counts);
            } else if start_age <= query.baseline_start
                && end_age.is_some_and(|age| age >= query.baseline_end)
            {
                counts.before.add(&bucket.counts);
            }
        }
        counts
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;
    use crate::error_counts::Tally;

    #[test]
    fn periods_exclude_the_rollout_and_memory_is_bounded() {
        let mut log = ErrorLog::default();
        // The release begins at 9000, all requests fail until it is ready at 9041, and then every
        // tenth.
        for now in 0..9100_u64 {
            let is_error = (9000..9041).contains(&now) || now > 9041 && now % 10 == 0;
            log.record(
                now,
                IpAddr::from([10, 0, 0, now as u8]).into(),
                is_error,
                now % 2 == 0,
            );
            assert!(log.fine.len() + log.coarse.len() <= 93);
        }
        let query = Query {
            baseline_start: 700,
            baseline_end: 100,
            observed: 59,
            ..Query::default()
        };
        let counts = log.query(9100, &query);
        assert_eq!(
            counts.before.total(),
            Tally {
                successes: 600,
                errors: 0
            }
        );
        assert_eq!(
            counts.during.total(),
            Tally {
                successes: 53,
                errors: 5
            }
        );
        assert_eq!(
            counts.during.probed_path,
            Tally {
                successes: 24,
                errors: 5
            }
        );
        log.compact(9100 + KEPT_SECONDS);
        assert_eq!(log.fine.capacity() + log.coarse.capacity(), 0);
    }
}
