//! Times in API objects, and durations as kubectl prints them.

use jiff::tz::Offset;
use jiff::{SignedDuration, Timestamp};

/// Parse error in the wording of Go's `time` package.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("parsing time {text:?} as {layout:?}: cannot parse {rest:?} as {element:?}")]
pub struct TimeError {
    text: String,
    layout: &'static str,
    rest: String,
    element: &'static str,
}

/// Earliest Unix time that RFC 3339 can express in UTC. No client could read an earlier one.
const YEAR_ZERO: i64 = -62_167_219_200;
const LAYOUT: &str = "2006-01-02T15:04:05Z07:00";
const STRFTIME: &str = "%Y-%m-%dT%H:%M:%SZ";
const MICRO_LAYOUT: &str = "2006-01-02T15:04:05.000000Z07:00";

/// Formats a time with second precision: `2006-01-02T15:04:05Z`.
pub fn format(time: Timestamp) -> String {
    let utc = Offset::UTC.to_datetime(time);
    if utc.year() < 0 {
        return time.strftime(STRFTIME).to_string();
    }
    // Each write formats the time, and `strftime` takes several times as long.
    let mut text = String::with_capacity("2006-01-02T15:04:05Z".len());
    for (number, separator) in [
        (utc.year() / 100, ""),
        (utc.year() % 100, "-"),
        (utc.month().into(), "-"),
        (utc.day().into(), "T"),
        (utc.hour().into(), ":"),
        (utc.minute().into(), ":"),
        (utc.second().into(), "Z"),
    ] {
        text.extend([number / 10, number % 10].map(|digit| char::from(b'0' + digit as u8)));
        text.push_str(separator);
    }
    text
}

/// Formats a time with microsecond precision: `2006-01-02T15:04:05.000000Z`.
pub fn format_micro(time: Timestamp) -> String {
    time.strftime("%Y-%m-%dT%H:%M:%S.%6fZ").to_string()
}

/// Parses an RFC 3339 time.
pub fn parse(text: &str) -> Result<Timestamp, TimeError> {
    parse_as(text, LAYOUT)
}

fn parse_as(text: &str, layout: &'static str) -> Result<Timestamp, TimeError> {
    let failed = |at: usize, element| TimeError {
        text: text.to_owned(),
        layout,
        rest: String::from_utf8_lossy(text.as_bytes().get(at..).unwrap_or_default()).into_owned(),
        element,
    };
    const ELEMENTS: [(usize, usize, &str); 11] = [
        (0, 4, "2006"),
        (4, 5, "-"),
        (5, 7, "01"),
        (7, 8, "-"),
        (8, 10, "02"),
        (10, 11, "T"),
        (11, 13, "15"),
        (13, 14, ":"),
        (14, 16, "04"),
        (16, 17, ":"),
        (17, 19, "05"),
    ];
    for (from, to, element) in ELEMENTS {
        let is_match = text
            .as_bytes()
            .get(from..to)
            .is_some_and(|part| match element.len() {
                1 => part == element.as_bytes(),
                _ => part.iter().all(u8::is_ascii_digit),
            });
        if !is_match {
            return Err(failed(from, element));
        }
    }
    text.parse::<Timestamp>()
        .ok()
        .filter(|time| time.as_second() >= YEAR_ZERO)
        .ok_or_else(|| failed(19, "Z07:00"))
}

/// Returns the canonical form with second precision; `None` if `text` already has it.
pub(crate) fn normalize(text: &str) -> Result<Option<String>, TimeError> {
    let parsed = parse(text)?;
    let canonical = text.len() == 20 && text.ends_with('Z');
    Ok((!canonical).then(|| format(parsed)))
}

/// Returns the canonical form with microsecond precision; `None` if `text` already has it.
pub(crate) fn normalize_micro(text: &str) -> Result<Option<String>, TimeError> {
    let parsed = parse_as(text, MICRO_LAYOUT)?;
    let canonical =
        text.len() == 27 && text.ends_with('Z') && text.as_bytes().get(19) == Some(&b'.');
    Ok((!canonical).then(|| format_micro(parsed)))
}

/// Formats a duration like kubectl, with about two significant digits.
pub fn human_duration(duration: SignedDuration) -> String {
    let seconds = duration.as_secs();
    if seconds < -1 {
        return "<invalid>".to_owned();
    }
    let minutes = seconds / 60;
    let hours = seconds / 3600;
    let two_units = |big: i64, unit: char, small: i64, small_unit: char| match small {
        0 => format!("{big}{unit}"),
        small => format!("{big}{unit}{small}{small_unit}"),
    };
    match () {
        () if seconds < 0 => "0s".to_owned(),
        () if seconds < 120 => format!("{seconds}s"),
        () if minutes < 10 => two_units(minutes, 'm', seconds % 60, 's'),
        () if minutes < 180 => format!("{minutes}m"),
        () if hours < 8 => two_units(hours, 'h', minutes % 60, 'm'),
        () if hours < 48 => format!("{hours}h"),
        () if hours < 192 => two_units(hours / 24, 'd', hours % 24, 'h'),
        () if hours < 24 * 365 * 2 => format!("{}d", hours / 24),
        () if hours < 24 * 365 * 8 => two_units(hours / 24 / 365, 'y', hours / 24 % 365, 'd'),
        () => format!("{}y", hours / 24 / 365),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_have_the_wording_of_go() {
        let error = parse("yesterday").expect_err("no time").to_string();
        let expected = r#"parsing time "yesterday" as "2006-01-02T15:04:05Z07:00": cannot parse "yesterday" as "2006""#;
        assert_eq!(error, expected);
    }

    #[test]
    fn formats_times_like_strftime() {
        let seconds = (YEAR_ZERO - 1..Timestamp::MAX.as_second())
            .step_by(987_654_321)
            .chain([YEAR_ZERO, -1, 0]);
        for (second, nanosecond) in seconds.flat_map(|second| [(second, 0), (second, 999_999_999)])
        {
            let time = Timestamp::new(second, nanosecond).expect("time");
            assert_eq!(format(time), time.strftime(STRFTIME).to_string());
        }
    }

    #[test]
    fn normalizes_times() {
        assert_eq!(normalize("2024-01-02T03:04:05Z"), Ok(None));
        assert_eq!(
            normalize("2024-01-02T03:04:05.7+01:00")
                .expect("time")
                .as_deref(),
            Some("2024-01-02T02:04:05Z")
        );
        let micro = normalize_micro("2024-01-02T03:04:05Z").expect("time");
        assert_eq!(micro.as_deref(), Some("2024-01-02T03:04:05.000000Z"));
    }

    #[test]
    fn formats_durations() {
        for (seconds, text) in [
            (0, "0s"),
            (119, "119s"),
            (120, "2m"),
            (125, "2m5s"),
            (601, "10m"),
            (10_799, "179m"),
            (10_800, "3h"),
            (11_000, "3h3m"),
            (172_799, "47h"),
            (180_000, "2d2h"),
            (700_000, "8d"),
            (63_158_400, "2y1d"),
        ] {
            assert_eq!(
                human_duration(SignedDuration::from_secs(seconds)),
                text,
                "{seconds}"
            );
        }
    }
}
