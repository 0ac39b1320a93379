//! Parsers for the values of annotations.

use std::net::IpAddr;
use std::str::FromStr;
use std::time::Duration;

use api::quantity::Quantity;
use ipnet::IpNet;

use crate::settings::Protocol;

/// Reason why a value cannot be used. It never contains the value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Invalid(pub &'static str);

/// Result of parsing a value.
pub(crate) type Parsed<T = ()> = Result<T, Invalid>;

/// Stores a value.
pub(crate) fn set<T>(field: &mut T, value: Parsed<T>) -> Parsed {
    *field = value?;
    Ok(())
}

/// Stores a value, unless another annotation has stored a different value.
pub(crate) fn set_once<T: PartialEq>(field: &mut Option<T>, value: Parsed<T>) -> Parsed {
    let value = value?;
    if field.as_ref().is_some_and(|earlier| *earlier != value) {
        return Err(Invalid(
            "another annotation gives this setting a different value; remove one of them",
        ));
    }
    *field = Some(value);
    Ok(())
}

/// Parses a boolean like Go's `strconv.ParseBool`.
pub(crate) fn boolean(text: &str) -> Parsed<bool> {
    match text {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Ok(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Ok(false),
        _ => Err(Invalid("the value must be true or false")),
    }
}

/// Returns whether a value turns a feature off.
pub(crate) fn is_off(text: &str) -> bool {
    matches!(text, "" | "off") || boolean(text) == Ok(false)
}

pub(crate) fn number<T: FromStr>(text: &str) -> Parsed<T> {
    text.parse()
        .map_err(|_| Invalid("the value must be a whole number that is not negative"))
}

/// Parses a single line.
pub(crate) fn line(text: &str) -> Parsed<String> {
    if text.is_empty() || text.contains(char::is_control) {
        return Err(Invalid("the value must be one line of text"));
    }
    Ok(text.to_owned())
}

/// Parses the name of a header, cookie, method or query parameter (RFC 9110, section 5.6.2).
pub(crate) fn token(text: &str) -> Parsed<String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "!#$%&'*+-.^_`|~".contains(c);
    if text.is_empty() || !text.chars().all(is_allowed) {
        return Err(Invalid(
            "a name is empty, or has a character that HTTP does not allow",
        ));
    }
    Ok(text.to_owned())
}

/// Returns the items of a list with commas.
pub(crate) fn items(text: &str) -> impl Iterator<Item = &str> {
    text.split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
}

pub(crate) fn tokens(text: &str) -> Parsed<Vec<String>> {
    items(text).map(token).collect()
}

/// Returns the value of the choice with this name, in any case.
pub(crate) fn choice<T: Copy>(
    text: &str,
    choices: &[(&str, T)],
    problem: &'static str,
) -> Parsed<T> {
    for (name, value) in choices {
        if name.eq_ignore_ascii_case(text) {
            return Ok(*value);
        }
    }
    Err(Invalid(problem))
}

pub(crate) fn same_site(text: &str) -> Parsed<&'static str> {
    let choices = ["None", "Lax", "Strict"].map(|name| (name, name));
    choice(text, &choices, "the value must be None, Lax or Strict")
}

pub(crate) fn protocol(text: &str) -> Parsed<Protocol> {
    let choices = [
        ("HTTP", Protocol::Http),
        ("HTTPS", Protocol::Https),
        ("GRPC", Protocol::Grpc),
        ("h2c", Protocol::Grpc),
        ("GRPCS", Protocol::Grpcs),
    ];
    choice(
        text,
        &choices,
        "the supported protocols are HTTP, HTTPS, GRPC and GRPCS",
    )
}

/// Parses an absolute URL.
pub(crate) fn url(text: &str) -> Parsed<String> {
    let rest = ["http://", "https://", "$scheme://"]
        .iter()
        .find_map(|scheme| text.strip_prefix(scheme));
    if rest.is_none_or(|rest| rest.is_empty() || rest.starts_with('/') || rest.contains(' ')) {
        return Err(Invalid(
            "the value must be a URL that begins with http:// or https://",
        ));
    }
    line(text)
}

/// Parses an absolute URL or path.
pub(crate) fn location(text: &str) -> Parsed<String> {
    if text.starts_with('/') {
        line(text)
    } else {
        url(text)
    }
}

/// Parses the name of an object, which can be preceded by its namespace and a slash.
pub(crate) fn reference(text: &str) -> Parsed<String> {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-' || c == '.';
    let is_name =
        |part: &str| part.starts_with(char::is_alphanumeric) && part.chars().all(is_allowed);
    if !text.splitn(2, '/').all(is_name) {
        return Err(Invalid(
            "the value must be the name of an object in the namespace of the Ingress",
        ));
    }
    Ok(text.to_owned())
}

/// Parses a network or a single address. An IPv4-mapped network (RFC 4291, section 2.5.5.2) is
/// converted to IPv4, as the addresses of clients are.
///
/// # Errors
/// Fails if the text is neither a CIDR nor an IP address.
pub fn network(text: &str) -> Result<IpNet, Invalid> {
    let network = if let Ok(network) = text.parse::<IpNet>() {
        network
    } else if let Ok(address) = text.parse::<IpAddr>() {
        IpNet::from(address)
    } else {
        return Err(Invalid(
            "an item is no address or network such as 192.0.2.0/24",
        ));
    };
    Ok(mapped_to_ipv4(network).unwrap_or(network).trunc())
}

/// Converts a network within `::ffff:0:0/96` to IPv4. Returns `None` for any other network.
fn mapped_to_ipv4(network: IpNet) -> Option<IpNet> {
    let IpAddr::V6(address) = network.addr() else {
        return None;
    };
    let address = address.to_ipv4_mapped()?;
    let prefix_length = network.prefix_len().checked_sub(96)?;
    IpNet::new(IpAddr::V4(address), prefix_length).ok()
}

pub(crate) fn networks(text: &str) -> Parsed<Vec<IpNet>> {
    items(text).map(network).collect()
}

/// Adds a list of allowed networks, unless it contains all addresses.
pub(crate) fn allow(lists: &mut Vec<Vec<IpNet>>, text: &str) -> Parsed {
    let list = networks(text)?;
    if list.is_empty() {
        return Err(Invalid("the list is empty"));
    }

    let allows_all_ipv4 = list
        .iter()
        .any(|network| network.prefix_len() == 0 && network.addr().is_ipv4());
    let allows_all_ipv6 = list
        .iter()
        .any(|network| network.prefix_len() == 0 && network.addr().is_ipv6());
    if !allows_all_ipv4 || !allows_all_ipv6 {
        lists.push(list);
    }
    Ok(())
}

/// Adds denied networks.
pub(crate) fn deny(denied: &mut Vec<IpNet>, text: &str) -> Parsed {
    denied.extend(networks(text)?);
    Ok(())
}

/// Parses a size in the syntax of nginx, such as `8m`.
pub(crate) fn nginx_size(text: &str) -> Parsed<u64> {
    let digits = text.trim_end_matches(char::is_alphabetic);
    let problem = "the value must be a size such as 8m, or 0 for no limit";
    let units = [("", 1_u64), ("k", 1 << 10), ("m", 1 << 20), ("g", 1 << 30)];
    let unit = choice(&text[digits.len()..], &units, problem)?;

    let count: u64 = digits.parse().map_err(|_| Invalid(problem))?;
    count.checked_mul(unit).ok_or(Invalid(problem))
}

/// Parses a number of bytes in the syntax of Kubernetes, such as `10Mi`.
///
/// # Errors
/// Fails if the text is not a quantity, is negative, or has a fractional suffix. For example, `10m`
/// is refused: it means 10 MiB in nginx, but 0.01 in Kubernetes.
pub fn quantity_bytes(text: &str) -> Result<u64, Invalid> {
    let invalid = Invalid("the value must be a size such as 10Mi, or 0 for no limit");
    if text.ends_with(['m', 'u', 'n']) {
        return Err(invalid);
    }

    let size: Quantity = text.parse().map_err(|_| invalid)?;
    u64::try_from(size.value()).map_err(|_| invalid)
}

/// Parses a duration such as `1m30s`. A number without a unit is in seconds.
///
/// # Errors
/// If it has another form, or a fraction of a millisecond.
pub fn duration(text: &str) -> Result<Duration, Invalid> {
    let duration = match text.parse::<u32>() {
        Ok(seconds) => Some(Duration::from_secs(seconds.into())),
        Err(_) => formats::units::parse_duration(text),
    };

    // The timers of the gateway count milliseconds.
    let duration = duration.filter(|duration| duration.subsec_nanos().is_multiple_of(1_000_000));
    duration.ok_or(Invalid("the value must be a duration such as 90s"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_seconds_or_have_the_syntax_of_go() {
        let millis = |text| duration(text).ok().map(|duration| duration.as_millis());

        assert_eq!(
            ["90", "1m30s", "1.5s", "20ms"].map(millis),
            [90_000, 90_000, 1_500, 20].map(Some)
        );
        assert_eq!(["", "1m30", "-1s", "500us", "1d"].map(millis), [None; 5]);
    }
}
