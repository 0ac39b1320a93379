//! Addresses of the other members, and the round-trip times to them.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use store_core::membership::Membership;

/// Addresses of the other members, by member id.
#[derive(Debug, Default)]
pub(crate) struct PeerAddresses {
    /// Addresses in the replicated membership.
    from_log: Mutex<HashMap<u64, String>>,
    /// Addresses learned from the members themselves. They can be newer, so they take precedence.
    reported: Mutex<HashMap<u64, String>>,
    /// Address of the last connection to each member, with the lowest round-trip time to that
    /// address.
    reached: Mutex<HashMap<u64, (String, Duration)>>,
}

// === impl PeerAddresses ===

impl PeerAddresses {
    pub(crate) fn set_from_log(&self, members: &Membership) {
        let addresses = members
            .iter()
            .map(|(id, member)| (id, member.address.clone()));
        *self.from_log.lock() = addresses
            .filter(|(_, address)| !address.is_empty())
            .collect();
        self.reached
            .lock()
            .retain(|member, _| !members.was_removed(*member));
    }

    pub(crate) fn set_reported(&self, member: u64, address: String) {
        if !address.is_empty() {
            self.reported.lock().insert(member, address);
        }
    }

    /// Records a successful connection. The lowest round-trip time is kept while the address stays
    /// the same.
    pub(crate) fn set_reached(&self, member: u64, address: &str, mut rtt: Duration) {
        let mut reached = self.reached.lock();
        if let Some((last_address, lowest_rtt)) = reached.get(&member)
            && last_address == address
        {
            rtt = rtt.min(*lowest_rtt);
        }
        reached.insert(member, (address.to_owned(), rtt));
    }

    /// Returns the address that a member announces.
    pub(crate) fn get(&self, member: u64) -> Option<String> {
        let reported = self.reported.lock().get(&member).cloned();
        reported.or_else(|| self.from_log.lock().get(&member).cloned())
    }

    /// Returns the announced address and `others`. The address at which the member was last reached
    /// comes first.
    pub(crate) fn candidates(&self, member: u64, others: Vec<String>) -> Vec<String> {
        let mut candidates = Vec::new();
        if let Some(announced) = self.get(member) {
            candidates.push(announced);
        }
        for address in others {
            if !candidates.contains(&address) {
                candidates.push(address);
            }
        }

        if let Some((last, _)) = self.reached.lock().get(&member) {
            // `false` sorts first, and the other addresses keep their order.
            candidates.sort_by_key(|address| address != last);
        }
        candidates
    }

    /// Returns the round-trip time to the most distant member.
    pub(crate) fn longest_rtt(&self) -> Duration {
        self.reached
            .lock()
            .values()
            .map(|(_, rtt)| *rtt)
            .max()
            .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_that_has_worked_is_tried_first_while_it_is_a_candidate() {
        let addresses = PeerAddresses::default();
        let others = || {
            ["public", "announced", "overlay"]
                .map(str::to_owned)
                .to_vec()
        };
        addresses.set_reported(2, "announced".to_owned());
        assert_eq!(
            addresses.candidates(2, others()),
            ["announced", "public", "overlay"]
        );
        for millis in [900, 200, 300] {
            addresses.set_reached(2, "overlay", Duration::from_millis(millis));
        }
        assert_eq!(
            addresses.candidates(2, others()),
            ["overlay", "announced", "public"]
        );
        assert_eq!(addresses.candidates(2, Vec::new()), ["announced"]);
        assert_eq!(addresses.longest_rtt(), Duration::from_millis(200));
    }
}
