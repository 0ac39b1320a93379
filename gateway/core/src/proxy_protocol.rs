//! Header of the PROXY protocol, versions 1 and 2
//! (<https://www.haproxy.org/download/3.0/doc/proxy-protocol.txt>).
//!
//! A load balancer sends this header at the start of a connection to pass on the address of its
//! client. Version 1 is a line of text, and version 2 is binary.

use std::net::IpAddr;

use ppp::{v1, v2};

/// Length of `PROXY UNKNOWN\r\n`, the shortest header.
const MIN_LENGTH: usize = 15;
const V1_MAX_LENGTH: usize = 107;
/// Size of the fixed start of a version 2 header: 12 bytes of signature, 1 for the command, 1 for
/// the address family, and a length field of 2 bytes.
const V2_FIXED_LENGTH: usize = 16;

/// Result of parsing the first bytes of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Parsed {
    /// The header has at least this many more bytes. Reading exactly these never consumes what
    /// follows it.
    Incomplete(usize),
    /// The header is complete. It has no client address if the proxy connects for itself, as in a
    /// health check.
    Complete(Option<IpAddr>),
    /// The bytes are not a header.
    Invalid,
}

/// Parses the bytes that were read so far.
pub fn parse(bytes: &[u8]) -> Parsed {
    if bytes.len() < MIN_LENGTH {
        Parsed::Incomplete(MIN_LENGTH - bytes.len())
    } else if bytes.starts_with(v1::PROTOCOL_PREFIX.as_bytes()) {
        parse_v1(bytes)
    } else {
        parse_v2(bytes)
    }
}

fn parse_v1(bytes: &[u8]) -> Parsed {
    if !bytes.ends_with(v1::PROTOCOL_SUFFIX.as_bytes()) {
        // At least the rest of the final CRLF is missing.
        let missing = if bytes.ends_with(b"\r") { 1 } else { 2 };
        if bytes.len() + missing > V1_MAX_LENGTH {
            return Parsed::Invalid;
        }
        return Parsed::Incomplete(missing);
    }

    // The specification tells the receiver to ignore the rest of this line, but the library counts
    // its fields.
    if bytes.starts_with(b"PROXY UNKNOWN ") {
        return Parsed::Complete(None);
    }

    match v1::Header::try_from(bytes).map(|header| header.addresses) {
        Ok(v1::Addresses::Tcp4(addresses)) => {
            Parsed::Complete(Some(addresses.source_address.into()))
        }
        Ok(v1::Addresses::Tcp6(addresses)) => {
            Parsed::Complete(Some(addresses.source_address.into()))
        }
        Ok(v1::Addresses::Unknown) => Parsed::Complete(None),
        Err(_) => Parsed::Invalid,
    }
}

fn parse_v2(bytes: &[u8]) -> Parsed {
    const COMMAND_OFFSET: usize = v2::PROTOCOL_PREFIX.len();

    // With the command LOCAL, the receiver must ignore the address family. The library checks it
    // anyway, so overwrite it with a valid value.
    let mut bytes = bytes.to_vec();
    if let Some([command, family, ..]) = bytes.get_mut(COMMAND_OFFSET..)
        && *command == v2::Version::Two | v2::Command::Local
    {
        *family = v2::AddressFamily::Unspecified | v2::Protocol::Unspecified;
    }

    match v2::Header::try_from(bytes.as_slice()) {
        Ok(header) => Parsed::Complete(match (header.protocol, header.addresses) {
            (v2::Protocol::Stream, v2::Addresses::IPv4(addresses)) => {
                Some(addresses.source_address.into())
            }
            (v2::Protocol::Stream, v2::Addresses::IPv6(addresses)) => {
                Some(addresses.source_address.into())
            }
            _ => None,
        }),
        Err(v2::ParseError::Incomplete(read)) => Parsed::Incomplete(V2_FIXED_LENGTH - read),
        Err(v2::ParseError::Partial(read, length)) => Parsed::Incomplete(length - read),
        Err(_) => Parsed::Invalid,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads as the gateway does. Returns the result, and the bytes that remain for the
    /// application.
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
        let v2 = |rest: &[u8]| [v2::PROTOCOL_PREFIX, rest].concat();
        for (header, client) in [
            (
                b"PROXY TCP4 192.0.2.1 10.0.0.1 50000 443\r\n".to_vec(),
                Some("192.0.2.1"),
            ),
            (
                b"PROXY TCP4 192.0.2.1 10.0.0.1 50000 80\r\n".to_vec(),
                Some("192.0.2.1"),
            ),
            (
                b"PROXY TCP6 2001:db8::1 ::1 1 2\r\n".to_vec(),
                Some("2001:db8::1"),
            ),
            (b"PROXY UNKNOWN\r\n".to_vec(), None),
            (b"PROXY UNKNOWN a b c d e\r\n".to_vec(), None),
            (b"PROXY UNKNOWN ::1 ::1 1 2\r\n".to_vec(), None),
            (
                v2(&[
                    0x21, 0x11, 0, 15, 192, 0, 2, 1, 10, 0, 0, 1, 0, 1, 0, 2, 4, 0, 0,
                ]),
                Some("192.0.2.1"),
            ),
            (v2(&[0x20, 0, 0, 0]), None),
            // LOCAL with an address family, without and with addresses; then UDP.
            (v2(&[0x20, 0x11, 0, 0]), None),
            (
                v2(&[0x20, 0x11, 0, 12, 192, 0, 2, 1, 10, 0, 0, 1, 0, 1, 0, 2]),
                None,
            ),
            (
                v2(&[0x21, 0x12, 0, 12, 192, 0, 2, 1, 10, 0, 0, 1, 0, 1, 0, 2]),
                None,
            ),
        ] {
            let expected = Parsed::Complete(client.map(|address| address.parse().unwrap()));
            assert_eq!(
                read(&[&header[..], b"GET"].concat()),
                (expected, &b"GET"[..]),
                "{header:?}"
            );
        }
    }

    #[test]
    fn rejects_other_bytes() {
        for stream in [
            b"GET / HTTP/1.1\r\n\r\n".to_vec(),
            b"PROXY TCP4 ::1 ::1 1 2\r\n".to_vec(),
            [&b"PROXY "[..], &[b'x'; 200]].concat(),
            [v2::PROTOCOL_PREFIX, &[0x21, 0x11, 0, 2, 1, 1]].concat(),
            [v2::PROTOCOL_PREFIX, &[0x31, 0x11, 0, 0]].concat(),
        ] {
            assert_eq!(read(&stream).0, Parsed::Invalid, "{stream:?}");
        }
    }
}
