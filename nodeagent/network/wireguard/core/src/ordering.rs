//! Order of what a host exchanges with the servers. It has a connection to each, and any of them can be delayed.

use std::collections::BTreeMap;

use overlay::peers::Registration;

/// Decides whether a peer list replaces the current one. An earlier list would bring revoked keys back.
///
/// A restore can lower the revision. A linearizable read proves that only if it returns less than what the host had
/// before the read began: it can be overtaken by a list of another server.
#[derive(Debug, Default)]
pub struct ListOrder {
    /// Revision that the host had when each connection was opened. The server reads after that.
    at_connect: BTreeMap<u64, u64>,
}

impl ListOrder {
    /// Records a connection on which the host has sent nothing yet. `current` is the revision of its list.
    pub fn handle_connected(&mut self, connection: u64, current: u64) {
        self.at_connect.insert(connection, current);
    }

    /// Returns whether a list with the revision `received` replaces the one with `current`.
    pub fn accepts(
        &mut self,
        connection: u64,
        current: u64,
        received: u64,
        is_linearizable: bool,
    ) -> bool {
        let is_restored = is_linearizable
            && self
                .at_connect
                .get(&connection)
                .is_some_and(|had| received < *had);
        if is_restored {
            // These revisions are from before the restore.
            self.at_connect.clear();
        }
        is_restored || received >= current
    }
}

/// Returns `wanted` with its sequence number. `sent` is the last registration of this process, and `stored` the one in
/// the peer list, which can be from an earlier process. So the number needs neither a clock nor a file.
pub fn next_registration(
    wanted: Registration,
    sent: &Registration,
    stored: Option<&Registration>,
) -> Registration {
    let latest = stored
        .filter(|stored| stored.sequence >= sent.sequence)
        .unwrap_or(sent);
    let same = Registration {
        sequence: latest.sequence,
        ..wanted
    };
    if same == *latest {
        same
    } else {
        Registration {
            sequence: latest.sequence.saturating_add(1),
            ..same
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delayed_list_is_no_restore() {
        let mut order = ListOrder::default();
        order.handle_connected(1, 10);
        assert!(order.accepts(2, 10, 12, false));
        assert!(!order.accepts(1, 12, 10, true));
        assert!(!order.accepts(1, 12, 11, true));
    }

    #[test]
    fn restore_lowers_the_revision_once() {
        let mut order = ListOrder::default();
        order.handle_connected(1, 100);
        order.handle_connected(2, 100);
        assert!(!order.accepts(1, 100, 10, false));
        assert!(order.accepts(1, 100, 10, true));
        assert!(order.accepts(1, 10, 12, false));
        assert!(!order.accepts(2, 12, 10, true));
    }

    #[test]
    fn registration_has_a_higher_number_than_each_different_one() {
        let of = |(port, sequence)| Registration {
            api_port: Some(port),
            sequence,
            ..Registration::default()
        };
        for (wanted, sent, stored, expected) in [
            (1, (0, 0), None, 1),
            (1, (1, 5), Some((2, 4)), 5),
            (2, (1, 5), Some((2, 4)), 6),
            // After a restart.
            (1, (0, 0), Some((1, 7)), 7),
            (1, (1, 5), Some((2, 7)), 8),
            (1, (1, 5), Some((2, 5)), 6),
        ] {
            let next = next_registration(of((wanted, 0)), &of(sent), stored.map(of).as_ref());
            assert_eq!(next, of((wanted, expected)), "{sent:?} {stored:?}");
        }
    }
}
