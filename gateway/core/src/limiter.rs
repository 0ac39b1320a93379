//! Counters of the [`Limit`]s of routes, for each zone and client.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use crate::client_share::ClientKey;
use crate::model::{Limit, Quota};

/// Maximum number of clients whose rate is counted in a zone. A further one replaces another.
const MAX_CLIENTS: usize = 10_000;

/// Counters of one node. Times are durations since any fixed point of a monotonic clock.
#[derive(Debug, Default)]
pub struct Limiter {
    zones: BTreeMap<String, Zone>,
}

#[derive(Debug, Default)]
struct Zone {
    /// Time at which the token bucket of a client is full again.
    full_at: BTreeMap<ClientKey, Duration>,
    in_flight: BTreeMap<ClientKey, u32>,
}

impl Limiter {
    /// Counts a request, unless it exceeds the limit. With [`Quota::InFlight`], [`Self::release`] must follow.
    pub fn admit(&mut self, limit: &Limit, client: IpAddr, now: Duration) -> bool {
        let zone = self.zones.entry(limit.zone.clone()).or_default();
        let client = ClientKey::from(client);
        match limit.quota {
            Quota::Rate {
                requests,
                period,
                burst,
            } => {
                let Some(interval) = period.checked_div(requests) else {
                    return false;
                };
                let known = zone.full_at.get(&client).copied();
                let full_at = known.unwrap_or(now).max(now).saturating_add(interval);
                if full_at - now > interval.saturating_mul(burst.max(1)) {
                    return false;
                }
                if known.is_none() && zone.full_at.len() >= MAX_CLIENTS {
                    zone.full_at.pop_last();
                }
                zone.full_at.insert(client, full_at);
                true
            }
            Quota::InFlight(maximum) => {
                let count = zone.in_flight.get(&client).copied().unwrap_or(0);
                if count < maximum {
                    zone.in_flight.insert(client, count + 1);
                }
                count < maximum
            }
        }
    }

    /// Records the end of a request in flight.
    pub fn release(&mut self, zone: &str, client: IpAddr) {
        let Some(zone) = self.zones.get_mut(zone) else {
            return;
        };
        let client = ClientKey::from(client);
        if let Some(count @ 2..) = zone.in_flight.remove(&client) {
            zone.in_flight.insert(client, count - 1);
        }
    }

    /// Removes the counters that have no effect any more.
    pub fn sweep(&mut self, now: Duration) {
        self.zones.retain(|_, zone| {
            zone.full_at.retain(|_, full_at| *full_at > now);
            !zone.full_at.is_empty() || !zone.in_flight.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(quota: Quota) -> Limit {
        Limit {
            zone: "a".into(),
            quota,
            exempt: Vec::new(),
            status: 429,
        }
    }

    const RATE: Quota = Quota::Rate {
        requests: 2,
        period: Duration::from_secs(1),
        burst: 3,
    };

    #[test]
    fn rate_is_a_token_bucket_for_each_client() {
        let mut limiter = Limiter::default();
        let mut admitted = |client: &str, milliseconds| {
            let client = client.parse().unwrap();
            let now = Duration::from_millis(milliseconds);
            (0..10)
                .filter(|_| limiter.admit(&limit(RATE), client, now))
                .count()
        };
        assert_eq!(
            [0, 499, 500, 60_000].map(|time| admitted("10.0.0.1", time)),
            [3, 0, 1, 3]
        );
        assert_eq!(
            ["fd00::1", "fd00::2", "fd00:0:0:1::1"].map(|client| admitted(client, 60_000)),
            [3, 0, 3]
        );
    }

    #[test]
    fn finished_request_makes_room() {
        let mut limiter = Limiter::default();
        let client = [10, 0, 0, 1].into();
        let limit = limit(Quota::InFlight(2));
        assert_eq!(
            [0; 3].map(|_| limiter.admit(&limit, client, Duration::ZERO)),
            [true, true, false]
        );
        limiter.sweep(Duration::MAX);
        limiter.release("a", client);
        assert_eq!(
            [0; 2].map(|_| limiter.admit(&limit, client, Duration::ZERO)),
            [true, false]
        );
    }

    #[test]
    fn counters_are_bounded_and_expire() {
        let mut limiter = Limiter::default();
        for client in 0..=MAX_CLIENTS as u32 {
            assert!(limiter.admit(&limit(RATE), client.to_be_bytes().into(), Duration::ZERO));
        }
        assert_eq!(limiter.zones["a"].full_at.len(), MAX_CLIENTS);
        limiter.sweep(Duration::from_secs(1));
        assert!(limiter.zones.is_empty());
    }
}
