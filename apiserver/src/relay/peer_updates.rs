//! Caches that let all relay connections share the work on the peer list.
//!
//! Without them, each connection would read all hosts from the store, and compare them with the
//! list that it sent last.

use std::sync::Arc;

use overlay::peers::{PeerList, PeerListUpdate};

/// Revisions of the store that tell whether the peer list must be read again.
#[derive(Debug, Default)]
pub(super) struct ListRevisions {
    /// Revision up to which the events of the store have been observed.
    observed: u64,
    /// Revision of the last event that may have changed the list.
    changed: u64,
    /// Latest revision at which the list is known to match the store. `None` before the first read.
    pub(super) current: Option<u64>,
}

/// The last computed difference between two lists. Nearly all connections need the same difference.
#[derive(Default)]
pub(super) struct LastUpdate {
    old_list: Arc<PeerList>,
    new_list: Arc<PeerList>,
    update: Arc<PeerListUpdate>,
}

// === impl ListRevisions ===

impl ListRevisions {
    /// Records the events up to `revision`.
    pub(super) fn observe(&mut self, revision: u64, may_change_list: bool) {
        self.observed = revision;
        if may_change_list {
            self.changed = revision;
        }
    }

    /// Whether the store is known to have the same hosts at `revision` as the list.
    pub(super) fn is_unchanged_at(&self, revision: u64) -> bool {
        let Some(current) = self.current else {
            return false;
        };
        if self.changed > current {
            return false;
        }

        // Later events, which have not been observed yet, could change the list.
        let last_known = current.max(self.observed);
        (current..=last_known).contains(&revision)
    }
}

// === impl LastUpdate ===

impl LastUpdate {
    /// Returns the update from `old_list` to `new_list`.
    pub(super) fn between(
        &mut self,
        old_list: &Arc<PeerList>,
        new_list: &Arc<PeerList>,
    ) -> Arc<PeerListUpdate> {
        // An empty update is cheap to build, and must not evict the cached update.
        if Arc::ptr_eq(old_list, new_list) {
            let changed = PeerList {
                revision: new_list.revision,
                key_generation: new_list.key_generation,
                servers: new_list.servers.clone(),
                hosts: [].into(),
            };
            return Arc::new(PeerListUpdate {
                changed,
                ..PeerListUpdate::default()
            });
        }

        let is_cached =
            Arc::ptr_eq(old_list, &self.old_list) && Arc::ptr_eq(new_list, &self.new_list);
        if !is_cached {
            let update = Arc::new(new_list.changes_since(old_list));
            *self = LastUpdate {
                old_list: old_list.clone(),
                new_list: new_list.clone(),
                update,
            };
        }
        self.update.clone()
    }
}

#[cfg(test)]
mod tests {
    use overlay::peers::{Host, Server};

    use super::*;

    #[test]
    fn list_is_read_again_unless_all_events_are_known_to_leave_it_alone() {
        let mut revisions = ListRevisions::default();
        assert!(!revisions.is_unchanged_at(0));
        revisions.current = Some(5);
        assert!(revisions.is_unchanged_at(5));
        revisions.observe(7, false);
        assert_eq!(
            [4, 7, 8].map(|revision| revisions.is_unchanged_at(revision)),
            [false, true, false]
        );
        revisions.observe(8, true);
        revisions.observe(9, false);
        assert!(!revisions.is_unchanged_at(9));
        revisions.current = Some(8);
        assert!(revisions.is_unchanged_at(9));
    }

    #[test]
    fn difference_is_computed_once_for_all_connections() {
        let list = |names: &[&str]| {
            let hosts = names
                .iter()
                .map(|name| ((*name).to_owned(), Host::default()))
                .collect();
            Arc::new(PeerList {
                revision: 3,
                key_generation: 2,
                servers: vec![Server::default()],
                hosts,
            })
        };
        let lists = [list(&["a"]), list(&["a", "b"]), list(&["c"])];
        let mut last = LastUpdate::default();
        let first = last.between(&lists[0], &lists[1]);
        assert!(Arc::ptr_eq(&first, &last.between(&lists[0], &lists[1])));
        for old_list in &lists {
            for new_list in &lists {
                assert_eq!(
                    *last.between(old_list, new_list),
                    new_list.changes_since(old_list)
                );
            }
        }
    }
}
