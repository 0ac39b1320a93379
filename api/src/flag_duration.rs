//! Parses durations of command line flags, for commands and for components.

use std::time::Duration;

/// Text that is not a duration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid duration {0:?}")]
pub struct InvalidDuration(String);

/// Parses a duration in Go's format, such as `90s`, `1h30m` or `250ms`, also with days and weeks: `1w3d`. A plain number
/// is in seconds. A minus sign is ignored.
pub fn parse_duration(text: &str) -> Result<Duration, InvalidDuration> {
    let invalid = || InvalidDuration(text.to_owned());
    if let Ok(seconds) = text.parse::<f64>() {
        return Duration::try_from_secs_f64(seconds.abs()).map_err(|_| invalid());
    }

    formats::units::parse_compose_duration(text.strip_prefix('-').unwrap_or(text))
        .ok_or_else(invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_in_go_format_are_parsed() {
        let check = |text: &str, millis: u64| {
            assert_eq!(
                parse_duration(text),
                Ok(Duration::from_millis(millis)),
                "{text}"
            )
        };
        check("90s", 90_000);
        check("1h30m", 5_400_000);
        check("250ms", 250);
        check("1.5m", 90_000);
        check("2d", 172_800_000);
        check("1w1h", 608_400_000);
        check("30", 30_000);
        check("-2s", 2_000);
        for invalid in ["", "x", "5q", "s", "1h x"] {
            parse_duration(invalid).expect_err(invalid);
        }
    }
}
