//! Sizes in the syntax of Docker's flags and files: <https://pkg.go.dev/github.com/docker/go-units>.

/// Parses a number of bytes such as `512m`, `1.5 GB` or `2GiB`. All units are powers of 1024, and their case is ignored.
///
/// Returns `None` for any other syntax, for a negative size, and for one that does not fit into an `i64`.
pub fn parse_size(text: &str) -> Option<u64> {
    let number = text.trim_end_matches(|character: char| character.is_ascii_alphabetic());
    let unit = text[number.len()..].to_ascii_lowercase();
    let power = match unit.split_at_checked(1) {
        None | Some(("b", "")) => 0,
        Some((prefix, "" | "b" | "ib")) => "kmgtp".find(prefix)? + 1,
        Some(_) => return None,
    };

    let count: f64 = number.strip_suffix(' ').unwrap_or(number).parse().ok()?;
    let bytes = count * (1_u64 << (10 * power)) as f64;
    (0.0..i64::MAX as f64)
        .contains(&bytes)
        .then_some(bytes as u64)
}

/// Formats a number of bytes with three digits and a decimal unit, such as `12.3kB`.
pub fn format_size(bytes: u64) -> String {
    let mut value = bytes as f64;
    let mut unit = "B";
    for larger in ["kB", "MB", "GB", "TB", "PB", "EB"] {
        if value >= 999.5 {
            value /= 1000.0;
            unit = larger;
        }
    }

    let scale = if value >= 100.0 {
        1.0
    } else if value >= 10.0 {
        10.0
    } else {
        100.0
    };
    format!("{}{unit}", (value * scale).round() / scale)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_powers_of_1024() {
        for (text, bytes) in [
            ("0", 0),
            ("7b", 7),
            ("7.9", 7),
            ("1k", 1024),
            (".5K", 512),
            ("1e3k", 1_024_000),
            ("1.5 MB", 3 << 19),
            ("2GiB", 2 << 30),
            ("1p", 1 << 50),
        ] {
            assert_eq!(parse_size(text), Some(bytes), "{text}");
        }
    }

    #[test]
    fn other_sizes_are_refused() {
        for text in [
            "",
            "m",
            "-1",
            "-1m",
            "1Gi",
            "1x",
            "1bb",
            "1ib",
            " 1m",
            "1  m",
            "1m ",
            "inf",
            "99999999p",
        ] {
            assert_eq!(parse_size(text), None, "{text}");
        }
    }

    #[test]
    fn sizes_have_three_digits() {
        assert_eq!(
            [0, 999, 1000, 12_345, 999_999, 1_234_567].map(format_size),
            ["0B", "999B", "1kB", "12.3kB", "1MB", "1.23MB"]
        );
    }
}
