//! String formats (`format`) in the schemas of custom resources.

use base64::Engine as _;

use crate::{cidr, names, time};

/// Whether a string has a format. Unknown formats are not checked.
pub(crate) fn has(format: &str, text: &str) -> bool {
    match format.replace('-', "").as_str() {
        "byte" => base64::engine::general_purpose::STANDARD
            .decode(text)
            .is_ok(),
        "cidr" => cidr::parse(text).is_some(),
        "date" => text.parse::<jiff::civil::Date>().is_ok() && text.len() == "2006-01-02".len(),
        "datetime" => time::parse(text).is_ok(),
        "duration" => formats::units::parse_signed_duration(text).is_some(),
        "email" => is_email_address(text),
        "hostname" => names::dns1123_subdomain(&text.to_ascii_lowercase()).is_empty(),
        "ipv4" => text.parse::<std::net::Ipv4Addr>().is_ok(),
        "ipv6" => text.parse::<std::net::Ipv6Addr>().is_ok(),
        "mac" => is_mac_address(text),
        "uri" => is_uri(text),
        "uuid" => is_uuid(text, None),
        "uuid3" => is_uuid(text, Some('3')),
        "uuid4" => is_uuid(text, Some('4')),
        "uuid5" => is_uuid(text, Some('5')),
        "hexcolor" => {
            let digits = text.strip_prefix('#').unwrap_or(text);
            matches!(digits.len(), 3 | 6) && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
        }
        _ => true,
    }
}

fn is_email_address(text: &str) -> bool {
    let Some((user, host)) = text.rsplit_once('@') else {
        return false;
    };
    let is_valid = |part: &str| !part.is_empty() && !part.contains(|ch: char| ch.is_whitespace());
    is_valid(user) && is_valid(host) && !user.contains('@')
}

fn is_mac_address(text: &str) -> bool {
    let separator = if text.contains('-') { '-' } else { ':' };
    let parts: Vec<&str> = text.split(separator).collect();
    matches!(parts.len(), 6 | 8 | 20)
        && parts
            .iter()
            .all(|part| part.len() == 2 && part.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// Whether Go's `url.ParseRequestURI` accepts the string: an absolute path, or a scheme and a rest.
fn is_uri(text: &str) -> bool {
    if text.is_empty() || text.contains(|ch: char| ch.is_whitespace() || ch.is_control()) {
        return false;
    }
    if text.starts_with('/') {
        return true;
    }
    let Some((scheme, rest)) = text.split_once(':') else {
        return false;
    };
    let is_scheme_char = |ch: char| ch.is_ascii_alphanumeric() || matches!(ch, '+' | '-' | '.');
    scheme.starts_with(|ch: char| ch.is_ascii_alphabetic())
        && scheme.chars().all(is_scheme_char)
        && !rest.is_empty()
}

fn is_uuid(text: &str, version: Option<char>) -> bool {
    let digits: Vec<char> = text.chars().filter(|ch| *ch != '-').collect();
    let groups: Vec<usize> = text.split('-').map(str::len).collect();
    let grouped = groups == [8, 4, 4, 4, 12] || groups == [32];
    grouped
        && digits.iter().all(char::is_ascii_hexdigit)
        && version.is_none_or(|version| digits.get(12) == Some(&version))
}
