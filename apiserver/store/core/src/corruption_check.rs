//! Detects members whose state differs from the state of the majority.
//!
//! 1. The leader proposes a `ComputeHash` entry. Its log index identifies the check.
//! 2. Each member that applies the entry records the hash of its state, and proposes a `ReportHash`
//!    entry with that hash.
//! 3. After each report, a member compares its own hash with the reports of the voters.

use std::collections::BTreeMap;

/// Number of recent checks to remember. Later reports for older checks are ignored.
const MAX_HASH_REPORTS: usize = 8;

/// State hashes of the most recent checks, by log index.
#[derive(Clone, Debug, Default)]
pub struct CorruptionChecker {
    checks: BTreeMap<u64, HashReports>,
}

#[derive(Clone, Debug, Default)]
struct HashReports {
    /// Hash of this member's state.
    local: u64,
    /// Hash by member.
    reports: BTreeMap<u64, u64>,
}

/// Result of a corruption check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HashCheckResult {
    /// Not enough members have reported.
    Pending,
    /// This member has the same state as the majority.
    Consistent,
    /// This member's state differs from the majority: it must stop.
    Corrupt,
    /// All voters have reported, but no hash has a majority: all members must stop.
    NoMajority,
}

// === impl CorruptionChecker ===

impl CorruptionChecker {
    /// Records this member's hash at a log index.
    pub(crate) fn record_local_hash(&mut self, index: u64, hash: u64) {
        self.checks.insert(
            index,
            HashReports {
                local: hash,
                reports: BTreeMap::new(),
            },
        );
        while self.checks.len() > MAX_HASH_REPORTS {
            self.checks.pop_first();
        }
    }

    /// Returns this member's hash at a log index.
    pub fn local_hash(&self, index: u64) -> Option<u64> {
        self.checks.get(&index).map(|check| check.local)
    }

    /// Records a member's hash. Ignored if this member does not know the check.
    pub(crate) fn record_hash(&mut self, index: u64, member: u64, hash: u64) {
        if let Some(check) = self.checks.get_mut(&index) {
            check.reports.insert(member, hash);
        }
    }

    /// Compares this member's hash with the reports of the voters.
    pub fn result(&self, index: u64, voters: &[u64]) -> HashCheckResult {
        let Some(check) = self.checks.get(&index) else {
            return HashCheckResult::Pending;
        };

        let reported: Vec<u64> = voters
            .iter()
            .filter_map(|voter| check.reports.get(voter).copied())
            .collect();
        let majority_hash = reported.iter().find(|hash| {
            let votes = reported.iter().filter(|other| other == hash).count();
            votes * 2 > voters.len()
        });

        match majority_hash {
            Some(hash) if *hash == check.local => HashCheckResult::Consistent,
            Some(_) => HashCheckResult::Corrupt,
            None if reported.len() == voters.len() && !reported.is_empty() => {
                HashCheckResult::NoMajority
            }
            None => HashCheckResult::Pending,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(own: u64, voters: &[u64], reports: &[(u64, u64)], expected: HashCheckResult) {
        let mut checker = CorruptionChecker::default();
        checker.record_local_hash(5, own);
        for (member, hash) in reports {
            checker.record_hash(5, *member, *hash);
        }
        assert_eq!(
            checker.result(5, voters),
            expected,
            "{own} {voters:?} {reports:?}"
        );
    }

    #[test]
    fn compares_with_majority_of_voters() {
        let voters = [1, 2, 3];
        check(7, &voters, &[], HashCheckResult::Pending);
        check(7, &voters, &[(1, 7)], HashCheckResult::Pending);
        check(7, &voters, &[(1, 7), (4, 7)], HashCheckResult::Pending);
        check(7, &voters, &[(1, 7), (2, 7)], HashCheckResult::Consistent);
        check(8, &voters, &[(1, 7), (2, 7)], HashCheckResult::Corrupt);
        check(8, &voters, &[(1, 7), (2, 8)], HashCheckResult::Pending);
        check(
            8,
            &voters,
            &[(1, 7), (2, 8), (3, 7)],
            HashCheckResult::Corrupt,
        );
        check(
            7,
            &voters,
            &[(1, 7), (2, 8), (3, 9)],
            HashCheckResult::NoMajority,
        );
        check(7, &[1, 2], &[(1, 7), (2, 8)], HashCheckResult::NoMajority);
        check(7, &[1], &[(1, 8)], HashCheckResult::Corrupt);
    }

    #[test]
    fn keeps_only_newest_checks() {
        let mut checker = CorruptionChecker::default();
        for index in 0..100 {
            checker.record_local_hash(index, index);
        }
        assert_eq!(
            (
                checker.checks.len(),
                checker.local_hash(99),
                checker.local_hash(1)
            ),
            (MAX_HASH_REPORTS, Some(99), None)
        );
        assert_eq!(checker.result(1, &[1]), HashCheckResult::Pending);
    }
}
