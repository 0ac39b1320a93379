//! Enforces the [`Limit`]s of routes for each client.
//!
//! A *zone* is a named set of counters, which several routes can share. A rate limit is a token
//! bucket that is stored as a single value: the time at which the bucket is full again. Each
//! request moves that time forward by the refill time of one token.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use crate::client_share::ClientKey;
use crate::model::{Limit, Quota};

/// Maximum number of token buckets in a zone. Beyond it, a new client replaces the client with the
/// highest address.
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
    /// Counts a request and returns `true`, unless the request exceeds the limit. With
    /// [`Quota::InFlight`], the caller must call [`Self::release`] when an admitted request ends.
    pub fn admit(&mut self, limit: &Limit, client: IpAddr, now: Duration) -> bool {
        let zone = self.zones.entry(limit.zone.clone()).or_default();
        let client = ClientKey::from(client);
        match limit.quota {
            Quota::Rate {
                requests,
                period,
                burst,
            } => {
                // A rate of zero requests admits nothing.
                let Some(time_per_token) = period.checked_div(requests) else {
                    return false;
                };
                let previous_full_at = zone.full_at.get(&client).copied();
                let full_at = previous_full_at
                    .unwrap_or(now)
                    .max(now)
                    .saturating_add(time_per_token);
                let time_to_fill_bucket = time_per_token.saturating_mul(burst.max(1));
                // If refilling would take longer than for an empty bucket, no token was left.
                if full_at - now > time_to_fill_bucket {
                    return false;
                }

                if previous_full_at.is_none() && zone.full_at.len() >= MAX_CLIENTS {
                    zone.full_at.pop_last();
                }
                zone.full_at.insert(client, full_at);
                true
            }
            Quota::InFlight(maximum) => {
                let count = zone.in_flight.get(&client).copied().unwrap_or(0);
                if count >= maximum {
                    return false;
                }
                zone.in_flight.insert(client, count + 1);
                true
            }
        }
    }

    /// Records the end of a request in flight.
    pub fn release(&mut self, zone: &str, client: IpAddr) {
        let Some(zone) = self.zones.get_mut(zone) else {
            return;
        };
        let client = ClientKey::from(client);
        if let Some(count) = zone.in_flight.remove(&client)
            && count > 1
        {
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
