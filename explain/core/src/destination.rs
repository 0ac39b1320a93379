//! Destination of a connection, as `orlop why --to` names it.

use std::fmt;
use std::str::FromStr;

use url::{Host, Url};

/// `HOST:PORT` or a URL. The scheme `udp` or `sctp` selects that protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Destination {
    /// Scheme of a URL, such as `https`; empty for `HOST:PORT`.
    pub scheme: String,
    /// DNS name in lower case, or an IP address without brackets.
    pub host: String,
    /// Port. Defaults to the scheme's port.
    pub port: u16,
    /// Path and query. It is `/` at least for HTTP, and empty for `HOST:PORT`.
    pub path: String,
}

/// Error of a text that is no destination.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the destination is neither HOST:PORT nor a URL with a known port; write db:5432 or https://example.com/shop"
)]
pub struct InvalidDestination;

// === impl Destination ===

impl Destination {
    /// Returns the destination of a TCP connection.
    pub fn tcp(host: &str, port: u16) -> Self {
        Self {
            scheme: String::new(),
            host: host.to_lowercase(),
            port,
            path: String::new(),
        }
    }

    /// Returns the protocol, as ports of Services spell it.
    pub fn protocol(&self) -> &'static str {
        match self.scheme.as_str() {
            "udp" => "UDP",
            "sctp" => "SCTP",
            _ => "TCP",
        }
    }
}

impl FromStr for Destination {
    type Err = InvalidDestination;

    fn from_str(text: &str) -> Result<Self, InvalidDestination> {
        let is_url = text.contains("://");
        let url = if is_url {
            Url::parse(text)
        } else {
            Url::parse(&format!("tcp://{text}"))
        };
        let url = url.map_err(|_| InvalidDestination)?;
        let host = match url.host().ok_or(InvalidDestination)? {
            Host::Ipv6(address) => address.to_string(),
            other => other.to_string().to_lowercase(),
        };
        let port = url
            .port_or_known_default()
            .filter(|port| *port != 0)
            .ok_or(InvalidDestination)?;
        let scheme = if is_url {
            url.scheme().to_owned()
        } else {
            String::new()
        };
        let path = url[url::Position::BeforePath..url::Position::AfterQuery].to_owned();
        Ok(Self {
            scheme,
            host,
            port,
            path,
        })
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            scheme,
            host,
            port,
            path,
        } = self;
        if !scheme.is_empty() {
            write!(f, "{scheme}://")?;
        }
        if host.contains(':') {
            write!(f, "[{host}]:{port}{path}")
        } else {
            write!(f, "{host}:{port}{path}")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_hosts_with_ports_and_urls() {
        let parse = |text: &str| {
            text.parse::<Destination>()
                .ok()
                .map(|destination| destination.to_string())
        };
        assert_eq!(parse("API.shop:80").as_deref(), Some("api.shop:80"));
        assert_eq!(parse("[fd00::1]:53").as_deref(), Some("[fd00::1]:53"));
        assert_eq!(
            parse("https://me:secret@example.com/a?b").as_deref(),
            Some("https://example.com:443/a?b")
        );
        for invalid in ["", "db", "db:0", "db:99999", "postgres://db"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }
}
