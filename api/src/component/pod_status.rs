//! State of pods: finished, ready, available.

use jiff::{SignedDuration, Timestamp};

/// Condition `Ready` of a pod.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadyCondition {
    /// Whether the pod is ready.
    pub is_ready: bool,
    /// Time of the last change.
    pub last_transition: Option<Timestamp>,
}

/// Returns whether a pod with this phase has finished. Its containers do not start again.
pub fn is_terminal(phase: &str) -> bool {
    matches!(phase, "Succeeded" | "Failed")
}

// === impl ReadyCondition ===

impl ReadyCondition {
    /// Returns when the pod becomes available: after it has been ready for `min_ready_seconds`. `None` if it is not
    /// ready.
    pub fn available_at(self, min_ready_seconds: i32) -> Option<Timestamp> {
        if !self.is_ready {
            return None;
        }
        if min_ready_seconds <= 0 {
            return Some(Timestamp::MIN);
        }
        let delay = SignedDuration::from_secs(i64::from(min_ready_seconds));
        self.last_transition
            .map(|since| since.saturating_add(delay).unwrap_or(Timestamp::MAX))
    }

    /// Returns whether the pod has been ready for `min_ready_seconds`.
    pub fn is_available(self, min_ready_seconds: i32, now: Timestamp) -> bool {
        self.available_at(min_ready_seconds)
            .is_some_and(|at| at <= now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_is_available_after_min_ready_seconds() {
        let now = Timestamp::from_second(100).expect("a time");
        let ready = |since: i64| ReadyCondition {
            is_ready: true,
            last_transition: Timestamp::from_second(since).ok(),
        };
        for (condition, min_ready_seconds, expected) in [
            (ReadyCondition::default(), 0, false),
            (
                ReadyCondition {
                    is_ready: false,
                    ..ready(0)
                },
                0,
                false,
            ),
            (ready(100), 0, true),
            (ready(91), 10, false),
            (ready(90), 10, true),
            (
                ReadyCondition {
                    is_ready: true,
                    last_transition: None,
                },
                0,
                true,
            ),
            (
                ReadyCondition {
                    is_ready: true,
                    last_transition: None,
                },
                10,
                false,
            ),
        ] {
            assert_eq!(
                condition.is_available(min_ready_seconds, now),
                expected,
                "{condition:?} {min_ready_seconds}"
            );
        }
    }
}
