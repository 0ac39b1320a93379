//! Host ports of pods, and when they conflict on a node.

/// Port on the host that a container requests (`hostPort`).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPort {
    /// Port number.
    pub port: i32,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// Host IP; empty for all addresses.
    pub ip: String,
}

// === impl HostPort ===

impl HostPort {
    /// Creates a host port with the defaults for missing fields. `None` if the container requests none.
    pub fn new(port: Option<i32>, protocol: Option<&str>, ip: Option<&str>) -> Option<Self> {
        Some(Self {
            port: port.filter(|port| *port > 0)?,
            protocol: protocol.unwrap_or("TCP").to_owned(),
            ip: ip
                .filter(|ip| !matches!(*ip, "0.0.0.0" | "::"))
                .unwrap_or_default()
                .to_owned(),
        })
    }

    /// Returns whether the ports conflict on the same node.
    pub fn conflicts(&self, other: &Self) -> bool {
        self.port == other.port
            && self.protocol == other.protocol
            && (self.ip == other.ip || self.ip.is_empty() || other.ip.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_conflict_on_the_same_address() {
        let port = |port, protocol, ip| HostPort::new(Some(port), protocol, ip).expect("a port");
        let web = port(80, None, None);
        for (other, expected) in [
            (port(80, Some("TCP"), Some("0.0.0.0")), true),
            (port(80, None, Some("10.0.0.1")), true),
            (port(80, Some("UDP"), None), false),
            (port(81, None, None), false),
        ] {
            assert_eq!(
                (web.conflicts(&other), other.conflicts(&web)),
                (expected, expected),
                "{other:?}"
            );
        }
        assert!(!port(80, None, Some("10.0.0.1")).conflicts(&port(80, None, Some("10.0.0.2"))));
        assert_eq!(HostPort::new(Some(0), None, None), None);
    }
}
