//! Counts the responses with a status of 400 to 599 in the last hour, by status and path.
//!
//! The hour is divided into *steps* of ten minutes. Times are seconds of a monotonic clock.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::tracker::pattern;

/// Seconds for which requests are counted.
pub const KEPT_SECONDS: u64 = 3600;
/// Seconds per step.
const STEP_SECONDS: u64 = 600;
/// Maximum number of paths per step. Client errors and server errors are limited separately, so
/// that the 404s of a scanner cannot crowd out server errors.
const MAX_PATHS: usize = 12;
/// Maximum number of entries that [`merge`] returns.
const MAX_LISTED: usize = 100;

/// Requests with one status and path.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FailedRequests {
    /// Status of the responses.
    pub status: u16,
    /// Pattern with `*` for each segment that looks like an ID. Empty for the paths that are not
    /// kept, or not shown.
    pub path: String,
    /// Number of requests.
    pub count: u64,
}

/// Failed requests of a route, each with the start of its step. The oldest are first.
#[derive(Debug, Default)]
pub struct FailureLog(Vec<(u64, FailedRequests)>);

/// Adds up the entries with equal status and path, and returns the most frequent ones. Server
/// errors are first.
pub fn merge(entries: Vec<FailedRequests>) -> Vec<FailedRequests> {
    let mut counts: BTreeMap<(u16, String), u64> = BTreeMap::new();
    for entry in entries {
        let total = counts.entry((entry.status, entry.path)).or_default();
        *total = total.saturating_add(entry.count);
    }

    let merged = counts
        .into_iter()
        .map(|((status, path), count)| FailedRequests {
            status,
            path,
            count,
        });
    let mut merged: Vec<_> = merged.collect();
    merged.sort_by_key(|entry| (entry.status < 500, Reverse(entry.count)));
    merged.truncate(MAX_LISTED);
    merged
}

impl FailureLog {
    /// Counts a request that has failed.
    pub fn record(&mut self, now: u64, status: u16, path: &str) {
        let step_start = now - now % STEP_SECONDS;
        let first_index = self.0.partition_point(|(start, _)| *start < step_start);
        let step_entries = &mut self.0[first_index..];

        // If the step has no room for a new path, count the request without its path.
        let mut path = pattern(path);
        let is_known = step_entries
            .iter()
            .any(|(_, entry)| entry.status == status && entry.path == path);
        let same_status_class = step_entries
            .iter()
            .filter(|(_, entry)| entry.status / 100 == status / 100);
        if !is_known && same_status_class.count() >= MAX_PATHS {
            path = String::new();
        }

        for (_, entry) in step_entries {
            if entry.status == status && entry.path == path {
                entry.count += 1;
                return;
            }
        }
        let entry = FailedRequests {
            status,
            path,
            count: 1,
        };
        self.0.push((step_start, entry));
    }

    /// Drops the steps that started more than an hour ago, and frees their memory.
    pub fn compact(&mut self, now: u64) {
        self.0.retain(|(start, _)| now < start + KEPT_SECONDS);
        self.0.shrink_to_fit();
    }

    /// Returns the entries of the steps that overlap with the last `seconds`.
    pub fn query(&self, now: u64, seconds: u64) -> Vec<FailedRequests> {
        let since = now.saturating_sub(seconds);
        self.0
            .iter()
            .filter(|(start, _)| start + STEP_SECONDS > since)
            .map(|(_, entry)| entry.clone())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scanner_neither_fills_the_memory_nor_hides_server_errors() {
        let mut log = FailureLog::default();
        for letter in 'a'..='z' {
            log.record(1, 404, &format!("/{letter}"));
        }
        log.record(2, 500, "/orders/17");
        log.record(700, 500, "/orders/18");

        let listed = merge(log.query(700, KEPT_SECONDS));
        assert_eq!(listed.len(), MAX_PATHS + 2);
        assert_eq!(
            listed[0],
            FailedRequests {
                status: 500,
                path: "/orders/*".into(),
                count: 2
            }
        );
        assert_eq!(
            listed[1],
            FailedRequests {
                status: 404,
                path: String::new(),
                count: 14
            }
        );
        assert_eq!(log.query(700, 60).len(), 1);

        log.compact(700 + KEPT_SECONDS);
        assert_eq!(log.0.capacity(), 0);
    }
}
