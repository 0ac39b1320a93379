//! Sizes in messages and tables.

/// Formats a size with a binary suffix and at most one decimal, such as `23.4Gi`, `4Gi` or `512B`.
pub fn human_size(bytes: u64) -> String {
    if bytes < 1024 {
        return format!("{bytes}B");
    }
    let mut tenths = 0;
    let mut suffix = "";
    for (power, name) in (1..).zip(["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"]) {
        let unit = 1024_u128.pow(power);
        (tenths, suffix) = ((u128::from(bytes) * 10 + unit / 2) / unit, name);
        if tenths < 10_240 {
            break;
        }
    }
    match tenths % 10 {
        0 => format!("{}{suffix}", tenths / 10),
        decimal => format!("{}.{decimal}{suffix}", tenths / 10),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_the_largest_suffix_that_fits() {
        let cases = [
            (0, "0B"),
            (1023, "1023B"),
            (1536, "1.5Ki"),
            ((1 << 20) - 1, "1Mi"),
            (4 << 30, "4Gi"),
            (24_536_678 << 10, "23.4Gi"),
            (u64::MAX, "16Ei"),
        ];
        for (bytes, expected) in cases {
            assert_eq!(human_size(bytes), expected);
        }
    }
}
