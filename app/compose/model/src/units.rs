//! Sizes as Compose writes them, and readers of values with units.

/// Parses a size in Docker's syntax, such as `512m`. A whole number without a unit can be negative:
/// -1 means no limit.
pub fn parse_bytes(text: &str) -> Option<i64> {
    text.parse()
        .ok()
        .or_else(|| formats::units::parse_size(text)?.try_into().ok())
}

/// Readers of the normalized values, for `deserialize_with`.
pub(crate) mod de {
    use std::time::Duration;

    use serde::de::{Deserialize, Deserializer, Error};

    fn parsed<'de, D: Deserializer<'de>, T>(
        from: D,
        parse: fn(&str) -> Option<T>,
    ) -> Result<Option<T>, D::Error> {
        let text = String::deserialize(from)?;
        parse(&text)
            .map(Some)
            .ok_or_else(|| D::Error::custom(format!("invalid value {text:?}")))
    }

    pub fn bytes<'de, D: Deserializer<'de>>(from: D) -> Result<Option<i64>, D::Error> {
        parsed(from, super::parse_bytes)
    }

    pub fn duration<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
        parsed(from, formats::units::parse_compose_duration)
    }

    pub fn octal<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u32>, D::Error> {
        parsed(from, |text| u32::from_str_radix(text, 8).ok())
    }

    pub fn hosts<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<(String, String)>, D::Error> {
        let hosts = Vec::<String>::deserialize(from)?;
        Ok(hosts
            .iter()
            .filter_map(|entry| entry.split_once('='))
            .map(|(host, address)| (host.into(), address.into()))
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_powers_of_1024() {
        let sizes = ["-1", "7b", "1k", "1.5 MB", "2GiB"].map(parse_bytes);
        assert_eq!(sizes, [-1, 7, 1024, 3 << 19, 2 << 30].map(Some));
        assert_eq!(
            ["", "m", "-1m", "1Gi", "1x", "1bb", "99999999p"].map(parse_bytes),
            [None; 7]
        );
    }
}
