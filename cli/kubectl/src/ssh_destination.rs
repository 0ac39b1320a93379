//! SSH destinations. They also come from annotations of Nodes, so none can be read as an option or a command.

use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;

/// Annotation of a Node with the destination through which it was added.
pub const ANNOTATION: &str = api_typed::annotations::SSH_DESTINATION;

/// Options that take precedence over the user's: the host gets no access to this machine, and runs no other command.
pub const FIXED_OPTIONS: [&str; 5] = [
    "-T",
    "-a",
    "-x",
    "-oClearAllForwardings=yes",
    "-oRemoteCommand=none",
];

/// `[ssh://][USER@]HOST[:PORT]`. An IPv6 address needs brackets only before a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Destination {
    user: Option<String>,
    /// Name, alias of the SSH configuration, or IP address without brackets.
    host: String,
    port: Option<u16>,
}

/// Error for text that is not a [`Destination`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected [USER@]HOST[:PORT], such as root@203.0.113.7, admin@host-1:2222 or root@[2001:db8::7]"
)]
pub struct InvalidDestination;

/// Returns `HOST:PORT`, with brackets around an IPv6 address.
pub fn with_port(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// Whether a name is safe as an argument, and in a `ProxyCommand`, into which ssh copies it without quotes.
fn is_plain(name: &str, punctuation: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphanumeric() || first == '_')
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

// === impl Destination ===

impl Destination {
    /// Returns the name, alias or IP address of the host.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns the last arguments of `ssh` before the command.
    pub fn arguments(&self) -> Vec<String> {
        let user = self
            .user
            .iter()
            .flat_map(|user| ["-l".to_owned(), user.clone()]);
        let port = self
            .port
            .iter()
            .flat_map(|port| ["-p".to_owned(), port.to_string()]);
        user.chain(port)
            .chain(["--".to_owned(), self.host.clone()])
            .collect()
    }
}

impl FromStr for Destination {
    type Err = InvalidDestination;

    fn from_str(text: &str) -> Result<Self, InvalidDestination> {
        let text = text.strip_prefix("ssh://").unwrap_or(text);
        let (user, address) = text
            .rsplit_once('@')
            .map_or((None, text), |(user, rest)| (Some(user), rest));
        let is_ipv6 = |host: &str| host.parse::<Ipv6Addr>().is_ok();
        let (host, port) = match address.rsplit_once(':') {
            Some((host, port)) if !is_ipv6(address) && !address.ends_with(']') => (
                host,
                Some(
                    port.parse::<std::num::NonZeroU16>()
                        .map_err(|_| InvalidDestination)?
                        .get(),
                ),
            ),
            _ => (address, None),
        };
        let in_brackets = host
            .strip_prefix('[')
            .and_then(|host| host.strip_suffix(']'));
        let host = in_brackets.filter(|host| is_ipv6(host)).unwrap_or(host);
        if (is_ipv6(host) || is_plain(host, "._-"))
            && user.is_none_or(|user| is_plain(user, "._-@"))
        {
            Ok(Self {
                user: user.map(str::to_owned),
                host: host.to_owned(),
                port,
            })
        } else {
            Err(InvalidDestination)
        }
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(user) = &self.user {
            write!(f, "{user}@")?;
        }
        match self.port {
            Some(port) => f.write_str(&with_port(&self.host, port)),
            None => f.write_str(&self.host),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destinations_become_separate_arguments() {
        for (text, expected) in [
            ("my_alias", "-- my_alias"),
            (
                "ssh://root@host-1.example.com:2222",
                "-l root -p 2222 -- host-1.example.com",
            ),
            (
                "ann@corp.example@10.0.0.1",
                "-l ann@corp.example -- 10.0.0.1",
            ),
            ("root@2001:db8::22", "-l root -- 2001:db8::22"),
            ("[2001:db8::1]", "-- 2001:db8::1"),
            ("[2001:db8::1]:22", "-p 22 -- 2001:db8::1"),
        ] {
            let destination: Destination = text.parse().unwrap();
            assert_eq!(destination.arguments().join(" "), expected);
            assert_eq!(destination.to_string().parse(), Ok(destination));
        }
    }

    #[test]
    fn options_and_shell_syntax_are_rejected() {
        let hostile = [
            "-oProxyCommand=id",
            "a@-oProxyCommand",
            "-l@a",
            "a b",
            "a;id",
            "$(id)@a",
            "`id`",
            "a\nb",
            "a%h",
        ];
        for text in hostile
            .into_iter()
            .chain(["", "@a", "a@", "a:0", "a:x", "[a]", "[::1"])
        {
            assert_eq!(
                text.parse::<Destination>(),
                Err(InvalidDestination),
                "{text:?}"
            );
        }
    }
}
