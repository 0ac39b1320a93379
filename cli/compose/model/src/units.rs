//! Durations and sizes as Compose writes them.

use std::time::Duration;

const SECOND: u64 = 1_000_000_000;

/// Nanoseconds of the units of a duration.
const UNITS: [(&str, u64); 10] = [
    ("ns", 1),
    ("us", 1_000),
    ("µs", 1_000),
    ("μs", 1_000),
    ("ms", 1_000_000),
    ("s", SECOND),
    ("m", 60 * SECOND),
    ("h", 3_600 * SECOND),
    ("d", 86_400 * SECOND),
    ("w", 604_800 * SECOND),
];

/// Parses a duration such as `1m30s` or `1.5h`. Unlike Go's, it can have days and weeks, and cannot be negative.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let mut rest = text.strip_prefix('+').unwrap_or(text);
    if rest == "0" {
        return Some(Duration::ZERO);
    }
    let is_number = |character: char| character.is_ascii_digit() || character == '.';
    let mut total = 0_u64;
    loop {
        let (number, after) = rest.split_at(rest.find(|it| !is_number(it))?);
        let (unit, after) = after.split_at(after.find(is_number).unwrap_or(after.len()));
        let scale = UNITS.iter().find(|(name, _)| *name == unit)?.1;
        number.parse::<f64>().ok()?;
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let whole = format!("0{whole}").parse::<u64>().ok()?.checked_mul(scale)?;
        let fraction = (format!("0.{fraction}").parse::<f64>().ok()? * scale as f64).round() as u64;
        total = total.checked_add(whole)?.checked_add(fraction).filter(|it| i64::try_from(*it).is_ok())?;
        if after.is_empty() {
            return Some(Duration::from_nanos(total));
        }
        rest = after;
    }
}

/// Formats a duration like Go: `1h0m0s`, `1.5s`, `100ms`.
pub(crate) fn format_duration(duration: Duration) -> String {
    let (hours, minutes) = (duration.as_secs() / 3600, duration.as_secs() / 60 % 60);
    let rest = Duration::new(duration.as_secs() % 60, duration.subsec_nanos());
    let seconds = format!("{}.{:09}", rest.as_secs(), rest.subsec_nanos());
    let seconds = seconds.trim_end_matches('0').trim_end_matches('.');
    match (hours, minutes) {
        (0, 0) if !rest.is_zero() => format!("{rest:?}"),
        (0, 0) => "0s".to_owned(),
        (0, _) => format!("{minutes}m{seconds}s"),
        _ => format!("{hours}h{minutes}m{seconds}s"),
    }
}

/// Parses a size such as `512m`, `1.5GB` or `2GiB`. All units are powers of 1024. Only a whole number without a unit
/// can be negative.
pub fn parse_bytes(text: &str) -> Option<i64> {
    if let Ok(bytes) = text.parse() {
        return Some(bytes);
    }
    let number = text.trim_end_matches(|it: char| it.is_ascii_alphabetic());
    let unit = text[number.len()..].to_ascii_lowercase();
    let power = match unit.split_at_checked(1) {
        None | Some(("b", "")) => 0,
        Some((prefix, "" | "b" | "ib")) => "kmgtp".find(prefix)? + 1,
        Some(_) => return None,
    };
    let bytes =
        number.strip_suffix(' ').unwrap_or(number).parse::<f64>().ok()? * (1_u64 << (10 * power)) as f64;
    (0.0..i64::MAX as f64).contains(&bytes).then_some(bytes as i64)
}

/// Readers of the normalized values, for `deserialize_with`.
pub(crate) mod de {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use serde::de::{Deserialize, Deserializer, Error};

    fn parsed<'de, D: Deserializer<'de>, T>(
        from: D,
        parse: fn(&str) -> Option<T>,
    ) -> Result<Option<T>, D::Error> {
        let text = String::deserialize(from)?;
        parse(&text).map(Some).ok_or_else(|| D::Error::custom(format!("invalid value {text:?}")))
    }

    pub fn bytes<'de, D: Deserializer<'de>>(from: D) -> Result<Option<i64>, D::Error> {
        parsed(from, super::parse_bytes)
    }

    pub fn duration<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
        parsed(from, super::parse_duration)
    }

    pub fn octal<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u32>, D::Error> {
        parsed(from, |text| u32::from_str_radix(text, 8).ok())
    }

    pub fn hosts<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<(String, String)>, D::Error> {
        let hosts = Vec::<String>::deserialize(from)?;
        Ok(hosts.iter().filter_map(|it| it.split_once('=')).map(|it| (it.0.into(), it.1.into())).collect())
    }

    pub fn null_as_default<'de, D, T>(from: D) -> Result<BTreeMap<String, T>, D::Error>
    where
        D: Deserializer<'de>,
        T: Deserialize<'de> + Default,
    {
        let map = BTreeMap::<String, Option<T>>::deserialize(from)?;
        Ok(map.into_iter().map(|(key, value)| (key, value.unwrap_or_default())).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_read_and_written_like_in_go() {
        let normalized = |text| parse_duration(text).map(format_duration).unwrap_or_default();
        let valid = ["0", "90s", "1.5h", "1d", ".1s", "1500us", "1m0.25s", "10s", "1w1ns"];
        let written =
            ["0s", "1m30s", "1h30m0s", "24h0m0s", "100ms", "1.5ms", "1m0.25s", "10s", "168h0m0.000000001s"];
        assert_eq!(valid.map(normalized), written);
        assert_eq!(["", "10", "s", ".s", "1.2.3s", "-1s", "1 s", "1y", "99999999w"].map(normalized), [""; 9]);
    }

    #[test]
    fn sizes_are_powers_of_1024() {
        let sizes = ["-1", "7b", "1k", "1.5 MB", "2GiB"].map(parse_bytes);
        assert_eq!(sizes, [-1, 7, 1024, 3 << 19, 2 << 30].map(Some));
        assert_eq!(["", "m", "-1m", "1Gi", "1x", "1bb", "99999999p"].map(parse_bytes), [None; 7]);
    }
}
