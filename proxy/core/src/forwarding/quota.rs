//! Limit for the sockets that clients make the DNS server hold.

use std::collections::BTreeMap;
use std::net::IpAddr;

/// Number of queries or connections in progress. One client can have half of the limit.
#[derive(Debug)]
pub struct Quota {
    limit: usize,
    total: usize,
    by_client: BTreeMap<IpAddr, usize>,
}

impl Quota {
    /// Creates a quota with a limit for all clients together.
    pub fn new(limit: usize) -> Quota {
        Quota {
            limit,
            total: 0,
            by_client: BTreeMap::new(),
        }
    }

    /// Counts an operation of a client. Returns `false` if it is refused.
    pub fn acquire(&mut self, client: IpAddr) -> bool {
        let used = self.by_client.get(&client).copied().unwrap_or(0);
        let is_allowed = self.total < self.limit && used < self.limit / 2;
        if is_allowed {
            self.by_client.insert(client, used + 1);
            self.total += 1;
        }
        is_allowed
    }

    /// Ends an operation that [`Quota::acquire`] has allowed.
    pub fn release(&mut self, client: IpAddr) {
        let Some(used) = self.by_client.remove(&client) else {
            return;
        };
        self.total -= 1;
        if used > 1 {
            self.by_client.insert(client, used - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_client_leaves_room_for_others() {
        let mut quota = Quota::new(4);
        let client = |host: u8| IpAddr::from([10, 0, 0, host]);
        let results = [1, 1, 1, 2, 3, 4].map(|host| quota.acquire(client(host)));
        assert_eq!(results, [true, true, false, true, true, false]);
        quota.release(client(1));
        assert!(quota.acquire(client(4)));
    }
}
