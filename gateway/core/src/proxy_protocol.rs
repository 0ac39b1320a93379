//! Header of the PROXY protocol, versions 1 and 2 (<https://www.haproxy.org/download/3.0/doc/proxy-protocol.txt>).

use std::net::IpAddr;

const V1_PREFIX: &[u8] = b"PROXY ";
/// Length of `PROXY UNKNOWN\r\n`, the shortest header.
const MIN_LENGTH: usize = 15;
const V1_MAX_LENGTH: usize = 107;
const V2_SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
/// Length of the signature, the command, the address family and the length of the rest.
const V2_FIXED_LENGTH: usize = 16;

/// Result of parsing the first bytes of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Parsed {
    /// The header has at least this many more bytes. Reading exactly these never consumes what follows it.
    Incomplete(usize),
    /// The header is complete. It has no client address if the proxy connects for itself, as in a health check.
    Complete(Option<IpAddr>),
    /// The bytes are not a header.
    Invalid,
}

/// Parses the bytes that were read so far.
pub fn parse(bytes: &[u8]) -> Parsed {
    let parsed = match bytes {
        _ if bytes.len() < MIN_LENGTH => Some(Parsed::Incomplete(MIN_LENGTH - bytes.len())),
        _ if bytes.starts_with(V1_PREFIX) => parse_v1(bytes),
        _ if bytes.starts_with(V2_SIGNATURE) => parse_v2(bytes),
        _ => None,
    };
    parsed.unwrap_or(Parsed::Invalid)
}

fn parse_v1(bytes: &[u8]) -> Option<Parsed> {
    let Some(line) = bytes.strip_suffix(b"\r\n") else {
        let missing = if bytes.ends_with(b"\r") { 1 } else { 2 };
        return (bytes.len() + missing <= V1_MAX_LENGTH).then_some(Parsed::Incomplete(missing));
    };
    let fields: Vec<&str> = str::from_utf8(line).ok()?.split(' ').collect();
    let client = match fields[1..] {
        ["UNKNOWN", ..] => None,
        ["TCP4", source, _, _, _] => Some(IpAddr::V4(source.parse().ok()?)),
        ["TCP6", source, _, _, _] => Some(IpAddr::V6(source.parse().ok()?)),
        _ => return None,
    };
    Some(Parsed::Complete(client))
}

fn parse_v2(bytes: &[u8]) -> Option<Parsed> {
    const LOCAL: u8 = 0x20;
    const PROXY: u8 = 0x21;
    const TCP_OVER_IPV4: u8 = 0x11;
    const TCP_OVER_IPV6: u8 = 0x21;
    let Some((&[.., command, family, high, low], rest)) = bytes.split_first_chunk::<V2_FIXED_LENGTH>() else {
        return Some(Parsed::Incomplete(V2_FIXED_LENGTH - bytes.len()));
    };
    let length = usize::from(u16::from_be_bytes([high, low]));
    let client = match (command, family) {
        (LOCAL | PROXY, _) if rest.len() < length => return Some(Parsed::Incomplete(length - rest.len())),
        (PROXY, TCP_OVER_IPV4) => Some(IpAddr::from(*rest.first_chunk::<4>()?)),
        (PROXY, TCP_OVER_IPV6) => Some(IpAddr::from(*rest.first_chunk::<16>()?)),
        (LOCAL | PROXY, _) => None,
        _ => return None,
    };
    Some(Parsed::Complete(client))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads as the gateway does. Returns the result, and the bytes that remain for the application.
    fn read(stream: &[u8]) -> (Parsed, &[u8]) {
        let mut length = 0;
        loop {
            match parse(&stream[..length]) {
                Parsed::Incomplete(missing) => length += missing,
                parsed => return (parsed, &stream[length..]),
            }
        }
    }

    #[test]
    fn reads_exactly_the_header() {
        let v2 = |rest: &[u8]| [V2_SIGNATURE, rest].concat();
        for (header, client) in [
            (b"PROXY TCP4 192.0.2.1 10.0.0.1 50000 443\r\n".to_vec(), Some("192.0.2.1")),
            (b"PROXY TCP4 192.0.2.1 10.0.0.1 50000 80\r\n".to_vec(), Some("192.0.2.1")),
            (b"PROXY TCP6 2001:db8::1 ::1 1 2\r\n".to_vec(), Some("2001:db8::1")),
            (b"PROXY UNKNOWN\r\n".to_vec(), None),
            (v2(&[0x21, 0x11, 0, 15, 192, 0, 2, 1, 10, 0, 0, 1, 0, 1, 0, 2, 4, 0, 0]), Some("192.0.2.1")),
            (v2(&[0x20, 0, 0, 0]), None),
        ] {
            let expected = Parsed::Complete(client.map(|address| address.parse().unwrap()));
            assert_eq!(read(&[&header[..], b"GET"].concat()), (expected, &b"GET"[..]), "{header:?}");
        }
    }

    #[test]
    fn rejects_other_bytes() {
        for stream in [
            b"GET / HTTP/1.1\r\n\r\n".to_vec(),
            b"PROXY TCP4 ::1 ::1 1 2\r\n".to_vec(),
            [V1_PREFIX, &[b'x'; 200]].concat(),
            [V2_SIGNATURE, &[0x21, 0x11, 0, 2, 1, 1]].concat(),
            [V2_SIGNATURE, &[0x31, 0x11, 0, 0]].concat(),
        ] {
            assert_eq!(read(&stream).0, Parsed::Invalid, "{stream:?}");
        }
    }
}
