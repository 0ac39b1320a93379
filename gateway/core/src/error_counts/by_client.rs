//! Counts requests per client in bounded memory.
//!
//! Only the few busiest clients are *tracked* with a counter. When a further client appears, all
//! counters are decremented instead, and counters that reach zero are dropped. So each counter is a
//! lower bound, and is too low by at most the number of decrements.
//!
//! This is the summary of Misra and Gries (1982), merged as in Agarwal et al., "Mergeable
//! Summaries" (2012).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::client_share::ClientKey;

/// Maximum number of tracked clients.
const MAX_CLIENTS: usize = 8;

/// A [`ClientKey`] in 64 bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClientId(u64);

/// Total number of requests, with a lower and an upper bound for each client. The bounds are exact
/// for up to 8 clients, and otherwise differ by at most a ninth of the total.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ByClient {
    total: u64,
    /// Lower bound for each tracked client. For any other client, the lower bound is 0.
    clients: Vec<(ClientId, u64)>,
    /// Difference between the upper and the lower bound of each client.
    uncertainty: u64,
}

impl From<IpAddr> for ClientId {
    fn from(address: IpAddr) -> ClientId {
        ClientId(match ClientKey::from(address).0 {
            // The high bits form an IPv6 multicast prefix, so this cannot collide with an IPv6
            // client.
            IpAddr::V4(address) => u64::MAX << 32 | u64::from(address.to_bits()),
            IpAddr::V6(address) => (address.to_bits() >> 64) as u64,
        })
    }
}

impl ByClient {
    /// Counts a request.
    pub fn record(&mut self, client: ClientId) {
        self.total += 1;
        if let Some(count) = self.counter_mut(client) {
            *count += 1;
        } else if self.clients.len() < MAX_CLIENTS {
            self.clients.push((client, 1));
        } else {
            self.decrement_all(1);
        }
    }

    fn counter_mut(&mut self, client: ClientId) -> Option<&mut u64> {
        let (_, count) = self.clients.iter_mut().find(|(id, _)| *id == client)?;
        Some(count)
    }

    /// Merges the counts of `other`. They may come from a node, so they are not trusted to be in
    /// range.
    pub(super) fn add(&mut self, other: &ByClient) {
        self.total = self.total.saturating_add(other.total);
        self.uncertainty = self.uncertainty.saturating_add(other.uncertainty);
        for &(client, added) in other.clients.iter().take(MAX_CLIENTS) {
            match self.counter_mut(client) {
                Some(count) => *count = count.saturating_add(added),
                None => self.clients.push((client, added)),
            }
        }

        // If there are too many clients now, subtract just enough to drop the smallest counters.
        self.clients.sort_by_key(|(_, count)| Reverse(*count));
        if let Some(&(_, count)) = self.clients.get(MAX_CLIENTS) {
            self.decrement_all(count);
        }
        self.clients.shrink_to(MAX_CLIENTS);
    }

    fn decrement_all(&mut self, amount: u64) {
        self.uncertainty = self.uncertainty.saturating_add(amount);
        self.clients.retain_mut(|(_, count)| {
            *count = count.saturating_sub(amount);
            *count > 0
        });
    }

    /// Replaces each client with its number in `numbers`. A new client is assigned the next free
    /// number.
    pub(super) fn renumber(&mut self, numbers: &mut BTreeMap<ClientId, ClientId>) {
        for (client, _) in &mut self.clients {
            let next = ClientId(numbers.len() as u64);
            *client = *numbers.entry(*client).or_insert(next);
        }
    }

    /// Returns the number of all requests.
    pub fn total(&self) -> u64 {
        self.total
    }

    /// Returns the tracked clients.
    pub fn clients(&self) -> impl Iterator<Item = ClientId> {
        self.clients.iter().map(|(client, _)| *client)
    }

    /// Returns the client with most requests.
    pub fn largest(&self) -> Option<ClientId> {
        self.clients
            .iter()
            .max_by_key(|(_, count)| *count)
            .map(|(client, _)| *client)
    }

    /// Returns the lower bound for the requests of a client. `None` stands for any untracked
    /// client.
    pub fn at_least(&self, client: Option<ClientId>) -> u64 {
        self.clients
            .iter()
            .find(|(id, _)| Some(*id) == client)
            .map_or(0, |(_, count)| *count)
    }

    /// Returns the upper bound for the requests of a client. `None` stands for any untracked
    /// client.
    pub fn at_most(&self, client: Option<ClientId>) -> u64 {
        self.at_least(client).saturating_add(self.uncertainty)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_is_an_address_or_a_prefix() {
        let id = |text: &str| ClientId::from(text.parse::<IpAddr>().unwrap());
        assert_eq!(id("2001:db8:1:2::1"), id("2001:db8:1:2:ffff::2"));
        assert_ne!(id("2001:db8:1:2::1"), id("2001:db8:1:3::1"));
        assert_eq!(id("::ffff:192.0.2.1"), id("192.0.2.1"));
        assert_ne!(id("192.0.2.1"), id("192.0.2.2"));
    }

    #[test]
    fn bounds_hold_for_each_client_after_merges() {
        let mut sum = ByClient::default();
        let mut exact = BTreeMap::new();
        for part in 0..20_u64 {
            let mut counts = ByClient::default();
            for request in 0..500 {
                let client = ClientId(if request % 4 == 0 {
                    0
                } else {
                    (request * request + part) % 97
                });
                counts.record(client);
                *exact.entry(client).or_insert(0) += 1;
            }
            sum.add(&counts);
        }
        for (client, count) in exact {
            assert!(
                (sum.at_least(Some(client))..=sum.at_most(Some(client))).contains(&count),
                "{client:?}"
            );
        }
        assert!(sum.clients.len() <= MAX_CLIENTS && sum.uncertainty <= sum.total / 9);
        assert_eq!((sum.total, sum.largest()), (10_000, Some(ClientId(0))));
    }
}
