//! Limits of the work at a restart: how long the log gets, and which of its events are published
//! again.

use raft::eraftpb::Entry;

/// Size of the data up to which the log may get as large as the data.
const SMALL_STORE_BYTES: u64 = 256 << 20;

/// Returns the size of the log at which the data justifies a checkpoint. Replaying a byte of log
/// takes more than twice as long as loading a byte of a checkpoint, so large stores accept more
/// writes for a shorter restart.
pub(super) fn max_log_bytes(data_bytes: u64) -> u64 {
    data_bytes.min(SMALL_STORE_BYTES).max(data_bytes / 2)
}

/// Returns the index of the last entry that is replayed without publishing its events, or 0. The
/// committed entries after it have at most `max_bytes`. Entries after `commit` are applied while
/// there are watchers, and never skipped.
pub(super) fn last_unpublished_index(entries: &[Entry], commit: u64, max_bytes: usize) -> u64 {
    let mut bytes = 0;
    for entry in entries.iter().rev().filter(|entry| entry.index <= commit) {
        bytes += entry.data.len();
        if bytes > max_bytes {
            return entry.index;
        }
    }
    0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_of_a_large_store_is_half_of_its_data() {
        let limits = [10, 256, 400, 512, 1500].map(|mib| max_log_bytes(mib << 20) >> 20);
        assert_eq!(limits, [10, 256, 256, 256, 750]);
    }

    #[test]
    fn only_committed_entries_are_unpublished() {
        let entry = |index| Entry {
            index,
            data: vec![0; 10].into(),
            ..Entry::default()
        };
        let entries: Vec<Entry> = (5..=9).map(entry).collect();
        for (commit, max_bytes, expected) in [
            (9, 50, 0),
            (9, 49, 5),
            (9, 20, 7),
            (7, 20, 5),
            (7, 0, 7),
            (4, 0, 0),
        ] {
            assert_eq!(
                last_unpublished_index(&entries, commit, max_bytes),
                expected,
                "{commit}, {max_bytes}"
            );
        }
    }
}
