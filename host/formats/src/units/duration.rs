//! Durations in the syntax of Go's `time` package: <https://pkg.go.dev/time#ParseDuration>.

use std::time::Duration;

use jiff::SignedDuration;

const SECOND: u64 = 1_000_000_000;

/// Parses a duration such as `1h30m`, `-1.5s` or `100ms`. Only `0` needs no unit.
///
/// Returns `None` for any other syntax, and beyond Go's range of about 292 years.
pub fn parse_signed_duration(text: &str) -> Option<SignedDuration> {
    parse(text, go_unit)
}

/// Parses a duration like [`parse_signed_duration`], but refuses a negative one.
pub fn parse_duration(text: &str) -> Option<Duration> {
    parse(text, go_unit)?.try_into().ok()
}

/// Parses a duration like [`parse_duration`], but also with days and weeks, as in Compose files: `1w3d`.
pub fn parse_compose_duration(text: &str) -> Option<Duration> {
    parse(text, compose_unit)?.try_into().ok()
}

/// Formats a duration like Go: `1h0m0s`, `1.5s`, `100ms`.
pub fn format_duration(duration: Duration) -> String {
    let hours = duration.as_secs() / 3600;
    let minutes = duration.as_secs() / 60 % 60;
    let rest = duration.as_secs() % 60 * SECOND + u64::from(duration.subsec_nanos());

    match (hours, minutes, rest) {
        (0, 0, 1..1_000) => format!("{rest}ns"),
        (0, 0, 1_000..1_000_000) => format!("{}µs", decimal(rest, 3)),
        (0, 0, 1_000_000..SECOND) => format!("{}ms", decimal(rest, 6)),
        (0, 0, _) => format!("{}s", decimal(rest, 9)),
        (0, _, _) => format!("{minutes}m{}s", decimal(rest, 9)),
        _ => format!("{hours}h{minutes}m{}s", decimal(rest, 9)),
    }
}

/// Returns the nanoseconds of one of Go's units.
fn go_unit(name: &str) -> Option<u64> {
    match name {
        "ns" => Some(1),
        // The micro sign, and the Greek letter that looks the same.
        "us" | "\u{b5}s" | "\u{3bc}s" => Some(1_000),
        "ms" => Some(1_000_000),
        "s" => Some(SECOND),
        "m" => Some(60 * SECOND),
        "h" => Some(3_600 * SECOND),
        _ => None,
    }
}

/// Returns the nanoseconds of one of Compose's units.
fn compose_unit(name: &str) -> Option<u64> {
    match name {
        "d" => Some(86_400 * SECOND),
        "w" => Some(604_800 * SECOND),
        _ => go_unit(name),
    }
}

fn parse(text: &str, unit_of: fn(&str) -> Option<u64>) -> Option<SignedDuration> {
    let sign = if text.starts_with('-') { -1 } else { 1 };
    let mut rest = text.strip_prefix(['-', '+']).unwrap_or(text);
    if rest == "0" {
        return Some(SignedDuration::ZERO);
    }

    // Add up one or more numbers, each with its unit.
    let is_numeric = |character: char| character.is_ascii_digit() || character == '.';
    let mut total = 0_u64;
    loop {
        let (number, tail) = rest.split_at(rest.find(|character| !is_numeric(character))?);
        let (unit, tail) = tail.split_at(tail.find(is_numeric).unwrap_or(tail.len()));
        total = total.checked_add(nanoseconds(number, unit_of(unit)?)?)?;
        if tail.is_empty() {
            break;
        }
        rest = tail;
    }

    i64::try_from(sign * i128::from(total))
        .ok()
        .map(SignedDuration::from_nanos)
}

/// Multiplies a number, which consists of digits and dots, by the nanoseconds of its unit.
fn nanoseconds(number: &str, unit: u64) -> Option<u64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if (whole.is_empty() && fraction.is_empty()) || fraction.contains('.') {
        return None;
    }

    let whole: u64 = if whole.is_empty() {
        0
    } else {
        whole.parse().ok()?
    };
    whole
        .checked_mul(unit)?
        .checked_add(fraction_of(unit, fraction))
}

/// Returns the nanoseconds that the digits after a dot stand for.
///
/// The rounding is the same as in Go, where `0.3333333333333333333h` is 20 minutes: digits are read
/// as long as they fit into an `i64`, and are scaled in floating point.
fn fraction_of(unit: u64, digits: &str) -> u64 {
    let mut numerator = 0_i64;
    let mut denominator = 1.0;
    for digit in digits.bytes().map(|digit| i64::from(digit - b'0')) {
        let Some(longer) = numerator
            .checked_mul(10)
            .and_then(|tens| tens.checked_add(digit))
        else {
            break;
        };
        numerator = longer;
        denominator *= 10.0;
    }

    (numerator as f64 * (unit as f64 / denominator)) as u64
}

/// Formats a number whose last `places` digits are a fraction, without trailing zeros.
fn decimal(number: u64, places: usize) -> String {
    let scale = 10_u64.pow(places as u32);
    let text = format!("{}.{:0places$}", number / scale, number % scale);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed_like_in_go() {
        for (text, nanoseconds) in [
            ("0", 0),
            ("-0", 0),
            ("+7s", 7_000_000_000),
            ("-1.5s", -1_500_000_000),
            ("7.s", 7_000_000_000),
            ("1h.5m", 3_630_000_000_000),
            ("1s1s", 2_000_000_000),
            ("1us1\u{b5}s1\u{3bc}s", 3_000),
            ("1.9ns", 1),
            ("0.0157s", 15_700_000),
            ("0.3333333333333333333333h", 1_200_000_000_000),
            ("000000000000000000000001ms", 1_000_000),
            ("2562047h47m16.854775807s", i64::MAX),
            ("-2562047h47m16.854775808s", i64::MIN),
        ] {
            assert_eq!(
                parse_signed_duration(text),
                Some(SignedDuration::from_nanos(nanoseconds)),
                "{text}"
            );
        }
    }

    #[test]
    fn what_go_refuses_is_refused() {
        let malformed = [
            "", "-", "00", "10", "1m30", "s", ".s", "1.2.3s", "--1s", "1s-1s", " 1s", "1e3s",
        ];
        let other_units = ["1 s", "1S", "1d", "30secs", "PT30S"];
        let too_long = [
            "2562047h47m16.854775808s",
            "-2562047h47m16.854775809s",
            "99999999999999999999ns",
        ];

        for text in [&malformed[..], &other_units, &too_long].concat() {
            assert_eq!(parse_signed_duration(text), None, "{text}");
        }
    }

    #[test]
    fn unsigned_durations_are_not_negative() {
        assert_eq!(
            ["1s", "-1ns"].map(parse_duration),
            [Some(Duration::from_secs(1)), None]
        );
    }

    #[test]
    fn durations_are_formatted_like_in_go() {
        for (nanoseconds, text) in [
            (0, "0s"),
            (999, "999ns"),
            (1_010, "1.01µs"),
            (250_000_000, "250ms"),
            (1_500_000_000, "1.5s"),
            (10 * SECOND, "10s"),
            (80 * SECOND, "1m20s"),
            (300 * SECOND, "5m0s"),
            (3_600 * SECOND + 1, "1h0m0.000000001s"),
        ] {
            assert_eq!(format_duration(Duration::from_nanos(nanoseconds)), text);
        }
    }

    #[test]
    fn durations_of_compose_have_days_and_weeks() {
        let normalized = |text| {
            parse_compose_duration(text)
                .map(format_duration)
                .unwrap_or_default()
        };
        let valid = [
            "0", "90s", "1.5h", "1d", ".1s", "1500us", "1m0.25s", "10s", "1w1ns",
        ];
        let written = [
            "0s",
            "1m30s",
            "1h30m0s",
            "24h0m0s",
            "100ms",
            "1.5ms",
            "1m0.25s",
            "10s",
            "168h0m0.000000001s",
        ];
        assert_eq!(valid.map(normalized), written);
        assert_eq!(
            [
                "",
                "10",
                "s",
                ".s",
                "1.2.3s",
                "-1s",
                "1 s",
                "1y",
                "99999999w"
            ]
            .map(normalized),
            [""; 9]
        );
    }
}
