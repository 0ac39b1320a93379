//! Addresses of the other members, and what the connections to them have shown.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use store_core::membership::Membership;

/// Peer addresses: from the replicated membership, or, newer, as reported by the members themselves.
#[derive(Debug, Default)]
pub(crate) struct PeerAddresses {
    from_log: Mutex<HashMap<u64, String>>,
    reported: Mutex<HashMap<u64, String>>,
    /// Address of the last connection to each member, with the lowest round-trip time to that address.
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

    pub(crate) fn set_reached(&self, member: u64, address: &str, rtt: Duration) {
        let mut reached = self.reached.lock();
        let earlier = reached
            .get(&member)
            .filter(|(earlier, _)| earlier == address);
        let rtt = earlier.map_or(rtt, |(_, earlier)| rtt.min(*earlier));
        reached.insert(member, (address.to_owned(), rtt));
    }

    /// Returns the address that a member announces.
    pub(crate) fn get(&self, member: u64) -> Option<String> {
        let reported = self.reported.lock().get(&member).cloned();
        reported.or_else(|| self.from_log.lock().get(&member).cloned())
    }

    /// Returns the announced address and `others`. The one at which the member was last reached comes first.
    pub(crate) fn candidates(&self, member: u64, others: Vec<String>) -> Vec<String> {
        let mut all = Vec::from_iter(self.get(member));
        for address in others {
            if !all.contains(&address) {
                all.push(address);
            }
        }
        if let Some((last, _)) = self.reached.lock().get(&member) {
            all.sort_by_key(|address| address != last);
        }
        all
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
