//! Rotation of a host's key without a gap: the host publishes a second key, accepts both, and removes the first when its
//! peers no longer use it.

use std::time::Duration;

/// Age in seconds at which a key is replaced.
const KEY_LIFETIME_SECONDS: u64 = 30 * 24 * 3600;
/// Time for packets that are in flight with the previous key.
const DRAIN_TIME: Duration = Duration::from_secs(3);
/// Maximum time for which a peer can delay the removal of the previous key.
const MAX_OVERLAP: Duration = Duration::from_secs(24 * 3600);

/// State on which the next step depends.
#[derive(Clone, Copy, Debug)]
pub struct KeyState {
    /// Number of keys of this host.
    pub keys: usize,
    /// Generation for which its newest key was made.
    pub generation: u64,
    /// Generation that the peer list requests.
    pub requested_generation: u64,
    /// Age of the newest key by the wall clock, in seconds. It is negative after that was set back.
    pub age_seconds: i64,
    /// Whether the peer list has exactly the keys of this host.
    pub is_published: bool,
    /// Whether a peer has no session with the newest key, although it is reachable or a server. A server that is off
    /// counts, because it may need this host for a quorum before it can get a newer peer list.
    pub is_previous_key_needed: bool,
}

/// Change of a host's keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Makes a further key, for the requested generation.
    AddKey,
    /// Removes all keys but the newest.
    RemovePreviousKey,
}

/// Progress of a rotation.
#[derive(Debug, Default)]
pub struct Rotation {
    /// Time since which both keys are published.
    published_at: Option<Duration>,
    /// Last time at which the previous key was needed.
    needed_at: Duration,
}

// === impl Rotation ===

impl Rotation {
    /// Returns the step that is due.
    pub fn poll(&mut self, state: KeyState, now: Duration) -> Option<Step> {
        if state.keys < 2 || !state.is_published {
            self.published_at = None;
            let is_due = state.generation < state.requested_generation
                || state.age_seconds.unsigned_abs() >= KEY_LIFETIME_SECONDS;
            return (state.is_published && is_due).then_some(Step::AddKey);
        }
        let published_at = *self.published_at.get_or_insert(now);
        if state.is_previous_key_needed {
            self.needed_at = now;
        }
        let is_unused = now - self.needed_at.max(published_at) >= DRAIN_TIME;
        (is_unused || now - published_at >= MAX_OVERLAP).then_some(Step::RemovePreviousKey)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CURRENT: KeyState = KeyState {
        keys: 1,
        generation: 1,
        requested_generation: 1,
        age_seconds: 0,
        is_published: true,
        is_previous_key_needed: false,
    };

    #[test]
    fn key_is_added_on_request_and_with_age() {
        let step = |state| Rotation::default().poll(state, Duration::ZERO);
        assert_eq!(step(CURRENT), None);
        assert_eq!(
            step(KeyState {
                requested_generation: 2,
                ..CURRENT
            }),
            Some(Step::AddKey)
        );
        assert_eq!(
            step(KeyState {
                requested_generation: 2,
                is_published: false,
                ..CURRENT
            }),
            None
        );
        assert_eq!(
            step(KeyState {
                age_seconds: 31 * 24 * 3600,
                ..CURRENT
            }),
            Some(Step::AddKey)
        );
        assert_eq!(
            step(KeyState {
                age_seconds: -31 * 24 * 3600,
                ..CURRENT
            }),
            Some(Step::AddKey)
        );
    }

    #[test]
    fn previous_key_stays_until_it_is_published_and_unused() {
        let removal = |published_at: u64, needed_until: u64| {
            let mut rotation = Rotation::default();
            (0..200_000).find(|&second| {
                let is_published = second >= published_at;
                let is_previous_key_needed = second <= needed_until;
                let state = KeyState {
                    keys: 2,
                    is_published,
                    is_previous_key_needed,
                    ..CURRENT
                };
                rotation.poll(state, Duration::from_secs(second)) == Some(Step::RemovePreviousKey)
            })
        };
        assert_eq!(removal(10, 0), Some(13));
        assert_eq!(removal(10, 50), Some(53));
        assert_eq!(removal(10, u64::MAX), Some(10 + 24 * 3600));
        assert_eq!(removal(u64::MAX, 0), None);
    }
}
