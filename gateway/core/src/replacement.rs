//! Decides for how long the requests of a service are held while its last pod is replaced
//! (docs/adr/058-scale-to-zero.md).
//!
//! A replacement has two stages. While the service is *stopped*, it has no endpoint, and requests
//! wait for one. While it is *starting*, the new pod is an endpoint but may still refuse
//! connections, and requests retry.

use std::time::Duration;

use crate::model::Service;

/// Time without endpoints after which new requests fail at once. It covers a failed release and its
/// rollback. A time is right here, because nobody can confirm that a pod will never come. It
/// confirms nothing: clients only get their error sooner, and an endpoint is used when it appears.
const STOPPED_PERIOD: Duration = Duration::from_secs(60);
/// Time for which a new endpoint may refuse connections. A pod without a readiness probe becomes an
/// endpoint before it listens, and nothing but time tells it from a pod that never will. Requests
/// that are already held keep retrying afterwards. With a probe, readiness is the acknowledgement.
const STARTING_PERIOD: Duration = Duration::from_secs(10);

/// Replacement of the last pod of a service, as one gateway process sees it. Times are durations
/// since a fixed point of a monotonic clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replacement {
    /// Whether the new pod is not an endpoint yet.
    is_stopped: bool,
    /// Time until which new requests wait for the pod.
    pub until: Duration,
}

impl Replacement {
    /// Returns the state after a new configuration of the service. `None` if no request waits.
    pub fn next_state(
        previous: Option<Replacement>,
        service: &Service,
        now: Duration,
    ) -> Option<Replacement> {
        let was_stopped = previous.is_some_and(|replacement| replacement.is_stopped);

        if service.awaits_pod {
            // Further configurations do not extend the period.
            if was_stopped {
                return previous;
            }
            return Some(Replacement {
                is_stopped: true,
                until: now + STOPPED_PERIOD,
            });
        }
        if service.endpoints.is_empty() {
            return None;
        }

        if was_stopped {
            return Some(Replacement {
                is_stopped: false,
                until: now + STARTING_PERIOD,
            });
        }
        previous.filter(|replacement| now < replacement.until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_replacement_holds_requests_for_a_limited_time() {
        let empty = Service::default();
        let stopped = Service {
            awaits_pod: true,
            ..Service::default()
        };
        let running = Service {
            endpoints: vec![([10, 1, 0, 1], 80).into()],
            ..Service::default()
        };
        let mut state = None;
        for (second, service, expected) in [
            (0, &empty, None),
            (1, &running, None),
            (100, &stopped, Some(160)),
            (200, &stopped, Some(160)),
            (300, &running, Some(310)),
            (305, &running, Some(310)),
            (306, &stopped, Some(366)),
            (307, &running, Some(317)),
            (320, &running, None),
            (400, &stopped, Some(460)),
            (401, &empty, None),
        ] {
            state = Replacement::next_state(state, service, Duration::from_secs(second));
            assert_eq!(
                state.map(|state| state.until.as_secs()),
                expected,
                "{second}"
            );
        }
    }
}
