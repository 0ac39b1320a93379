//! Scale to zero: the idle time of a Service, and the record of an idle Deployment (docs/adr/058-scale-to-zero.md).

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Annotation of a Service: time without requests after which its Deployment is scaled to zero.
pub const IDLE_AFTER: &str = "orlop.dev/idle-after";
/// Annotation of a Deployment that was scaled to zero because it was idle: a [`ScaledToZero`] as JSON.
pub const SCALED_TO_ZERO: &str = "orlop.dev/scaled-to-zero";

/// Record from which an idle Deployment is scaled up again.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct ScaledToZero {
    /// Earlier number of replicas.
    pub replicas: i32,
    /// Name of the Service whose requests scale it up.
    pub service: String,
}

/// Invalid value of [`IDLE_AFTER`].
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{0:?} is not a duration of at least 1s; write for example 90s, 15m or 2h")]
pub struct InvalidIdleAfter(String);

/// Parses the value of [`IDLE_AFTER`].
///
/// # Errors
/// If it is not a duration in Go's format, or less than a second.
pub fn parse_idle_after(text: &str) -> Result<Duration, InvalidIdleAfter> {
    let duration = formats::units::parse_duration(text);
    duration
        .filter(|duration| duration.as_secs() >= 1)
        .ok_or_else(|| InvalidIdleAfter(text.chars().take(40).collect()))
}

impl ScaledToZero {
    /// Returns the record of a Deployment with this `spec.replicas` and this value of [`SCALED_TO_ZERO`]. `None` if it
    /// has replicas, or if a user has scaled it to zero.
    pub fn of(replicas: Option<i64>, annotation: Option<&str>) -> Option<ScaledToZero> {
        let annotation = annotation?;
        if replicas != Some(0) {
            return None;
        }

        // Error ignored: without a valid record, the Deployment counts as scaled to zero by a user.
        serde_json::from_str(annotation)
            .ok()
            .filter(|record: &ScaledToZero| record.replicas > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_time_has_a_unit_and_is_at_least_a_second() {
        assert_eq!(parse_idle_after("1m30s"), Ok(Duration::from_secs(90)));
        for invalid in ["", "15", "0", "999ms", "-1m", "1d", "true"] {
            assert!(parse_idle_after(invalid).is_err(), "{invalid}");
        }
    }
}
