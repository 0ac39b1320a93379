//! Name and addresses of this host.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use anyhow::{Context, Result, ensure};
use formats::cidr::IpFamily;
use futures::future::BoxFuture;

/// Address from a documentation range (RFC 5737). A UDP socket connected to it shows the source address of the default
/// route, without sending anything.
pub(crate) const DEFAULT_ROUTE_TARGET: (Ipv4Addr, u16) = (Ipv4Addr::new(192, 0, 2, 1), 9);
/// The same for IPv6 (RFC 3849).
pub(crate) const DEFAULT_IPV6_ROUTE_TARGET: Ipv6Addr =
    Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1);

/// Returns the address at which other hosts reach this one: `configured`, or the source address of the default route.
pub fn advertise_address(configured: Option<IpAddr>) -> IpAddr {
    configured.or_else(|| own_address(DEFAULT_ROUTE_TARGET.into())).unwrap_or_else(|| {
        tracing::warn!(
            "no default route: other hosts cannot reach this server; set its address with --advertise-address"
        );
        Ipv4Addr::LOCALHOST.into()
    })
}

/// Returns the source address of the default route of an IP family, if this host has one.
pub fn default_address(family: IpFamily) -> Option<IpAddr> {
    let target = match family {
        IpFamily::V4 => DEFAULT_ROUTE_TARGET.into(),
        IpFamily::V6 => (DEFAULT_IPV6_ROUTE_TARGET, DEFAULT_ROUTE_TARGET.1).into(),
    };
    own_address(target).filter(|address| !formats::cidr::is_link_local(*address))
}

/// Parses the value of `--join`: addresses that are separated by commas.
///
/// # Errors
/// When one is not `HOST:PORT`.
pub fn parse_servers(text: &str) -> Result<String> {
    text.split(',')
        .try_for_each(check_server)
        .map(|()| text.to_owned())
}

fn check_server(text: &str) -> Result<()> {
    let is_name = |host: &str| {
        !host.is_empty()
            && host
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c))
    };
    let has_name = text
        .rsplit_once(':')
        .is_some_and(|(host, port)| is_name(host) && port.parse::<u16>().is_ok());
    ensure!(
        has_name || text.parse::<SocketAddr>().is_ok(),
        "expected HOST:PORT, such as 10.0.0.1:6443"
    );
    Ok(())
}

/// Returns the host name in lower case.
pub fn hostname() -> Result<String> {
    let name = nix::unistd::gethostname().context("reading the host name")?;
    let name = name.into_string().unwrap_or_default().to_lowercase();
    ensure!(
        !name.is_empty(),
        "this host has no host name; set a name with --name or --node-name"
    );
    Ok(name)
}

/// Returns this host's source address for connections to `target`. Sends no packets.
pub(crate) fn own_address(target: SocketAddr) -> Option<IpAddr> {
    let any = if target.is_ipv4() {
        "0.0.0.0:0"
    } else {
        "[::]:0"
    };
    let source = UdpSocket::bind(any).and_then(|socket| {
        socket.connect(target)?;
        socket.local_addr()
    });

    match source {
        Ok(source) if source.ip().is_unspecified() => None,
        Ok(source) => Some(source.ip()),
        Err(error) => {
            tracing::debug!(%error, peer = %target, "cannot find a route; skipping this peer");
            None
        }
    }
}

/// Returns this host's source address for connections to `HOST:PORT`. A host with IPv4 gets an IPv4 address.
pub fn own_address_towards(server: &str) -> BoxFuture<'_, Result<IpAddr>> {
    Box::pin(async move {
        let (ipv4, ipv6): (Vec<_>, Vec<_>) = tokio::net::lookup_host(server)
            .await?
            .partition(SocketAddr::is_ipv4);
        let mut targets = ipv4
            .into_iter()
            .chain([DEFAULT_ROUTE_TARGET.into()])
            .chain(ipv6);
        targets
            .find_map(own_address)
            .with_context(|| format!("no route to {server}"))
    })
}
