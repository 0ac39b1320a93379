//! IP networks in CIDR notation.

use ipnet::IpNet;

/// Parses a network such as `10.9.8.0/24` or `2001:db8::/64`.
///
/// Unlike the parser of [`IpNet`], it rejects addresses with leading zeros, because some programs read these as octal
/// numbers.
pub fn parse(text: &str) -> Option<IpNet> {
    let (address, prefix) = text.split_once('/')?;
    IpNet::new(address.parse().ok()?, prefix.parse().ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_networks_are_parsed() {
        for text in ["10.9.8.0/24", "10.9.8.7/0", "2001:db8::/64", "::1/128"] {
            assert_eq!(
                parse(text).map(|network| network.to_string()).as_deref(),
                Some(text)
            );
        }
        for text in [
            "",
            "10.9.8.0",
            "10.9.8.0/",
            "10.9.8.0/33",
            "010.9.8.0/24",
            "10.9.8/24",
            "::/129",
            "a/8",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
