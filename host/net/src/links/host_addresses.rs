//! Follows the addresses at which other hosts can reach this one.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use rtnetlink::MulticastGroup;
use rtnetlink::packet_core::{NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::address::{
    AddressAttribute, AddressHeaderFlags, AddressMessage, AddressScope,
};
use tokio::sync::watch;

use super::Netlink;
use crate::NetError;

/// A single address with at most this lifetime is one of [`Netlink::set_floating_address`].
const MAX_FLOATING_SECONDS: u32 = 10;

/// Returns the IPv4 and IPv6 addresses of a network namespace (`None`: the current one), and updates them as long as
/// there is a receiver. Leaves out loopback, link-local, temporary and floating addresses.
///
/// # Errors
/// If the addresses cannot be listed.
pub fn watch_addresses(
    netns: Option<&Path>,
) -> BoxFuture<'_, Result<watch::Receiver<BTreeSet<IpAddr>>, NetError>> {
    Box::pin(spawn_watcher(netns))
}

async fn spawn_watcher(
    netns: Option<&Path>,
) -> Result<watch::Receiver<BTreeSet<IpAddr>>, NetError> {
    let runtime = tokio::runtime::Handle::current();
    let subscribe = || {
        let _context = runtime.enter();
        rtnetlink::new_multicast_connection(&[
            MulticastGroup::Ipv4Ifaddr,
            MulticastGroup::Ipv6Ifaddr,
        ])
    };
    let subscribed = crate::netns::run_in(netns, subscribe).flatten();
    let (connection, handle, mut messages) =
        subscribed.map_err(NetError::of("open a netlink socket"))?;
    // A dump on the socket of the notifications could be mixed up with them.
    let subscription = Netlink {
        handle,
        task: tokio::spawn(connection),
        dumping: tokio::sync::Mutex::default(),
    };
    let links = Netlink::open(netns)?;
    let (sender, receiver) = watch::channel(links.host_addresses().await?);
    tokio::spawn(async move {
        let _subscription = subscription;
        loop {
            let next = tokio::select! {
                next = messages.next() => next,
                () = sender.closed() => None,
            };
            let Some((message, _)) = next else { return };
            if !is_relevant(&message) {
                continue;
            }
            while let Some(Some(_)) = messages.next().now_or_never() {}

            let current = match links.host_addresses().await {
                Ok(current) => current,
                Err(error) => {
                    tracing::warn!(%error, "cannot list host addresses; using the last list");
                    continue;
                }
            };
            sender.send_if_modified(|known| std::mem::replace(known, current.clone()) != current);
        }
    });
    Ok(receiver)
}

/// Returns whether a notification may change the result. Each pod adds a link-local address, and a floating one is
/// renewed every second.
fn is_relevant(message: &NetlinkMessage<RouteNetlinkMessage>) -> bool {
    match &message.payload {
        NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewAddress(it)) => {
            lasting_address(it).is_some()
        }
        NetlinkPayload::InnerMessage(RouteNetlinkMessage::DelAddress(it)) => {
            it.header.scope == AddressScope::Universe
        }
        _ => true,
    }
}

fn lasting_address(message: &AddressMessage) -> Option<IpAddr> {
    let mut address = None;
    let mut local = None;
    let mut is_floating = false;
    for attribute in &message.attributes {
        match attribute {
            AddressAttribute::Address(ip) => address = Some(*ip),
            AddressAttribute::Local(ip) => local = Some(*ip),
            AddressAttribute::CacheInfo(lifetime) => {
                is_floating = matches!(message.header.prefix_len, 32 | 128)
                    && lifetime.ifa_valid <= MAX_FLOATING_SECONDS;
            }
            _ => {}
        }
    }
    // On a point-to-point link, `Address` is the address of the peer.
    let ip = local.or(address)?;
    // For IPv6, this flag is `IFA_F_TEMPORARY`.
    let is_temporary = ip.is_ipv6() && message.header.flags.contains(AddressHeaderFlags::Secondary);
    (message.header.scope == AddressScope::Universe
        && !ip.is_loopback()
        && !is_floating
        && !is_temporary)
        .then_some(ip)
}

impl Netlink {
    /// Returns the addresses that [`watch_addresses`] follows.
    pub async fn host_addresses(&self) -> Result<BTreeSet<IpAddr>, NetError> {
        let failed = NetError::of::<rtnetlink::Error>("list addresses");
        let messages: Vec<_> = self
            .dump(|| self.handle.address().get().execute())
            .await
            .map_err(failed)?;
        Ok(messages.iter().filter_map(lasting_address).collect())
    }
}

#[cfg(test)]
mod tests {
    use rtnetlink::packet_route::address::CacheInfo;

    use super::*;

    #[test]
    fn only_lasting_global_addresses_are_served() {
        let none = AddressHeaderFlags::empty();
        let secondary = AddressHeaderFlags::Secondary;
        for (ip, scope, flags, seconds, expected) in [
            ("203.0.113.1", AddressScope::Universe, secondary, 3600, true),
            ("203.0.113.1", AddressScope::Universe, none, 3, false),
            ("2001:db8::1", AddressScope::Universe, none, 3600, true),
            (
                "2001:db8::1",
                AddressScope::Universe,
                secondary,
                3600,
                false,
            ),
            ("fe80::1", AddressScope::Link, none, u32::MAX, false),
        ] {
            let mut message = AddressMessage::default();
            let mut lifetime = CacheInfo::default();
            (
                message.header.prefix_len,
                message.header.scope,
                message.header.flags,
            ) = (32, scope, flags);
            lifetime.ifa_valid = seconds;
            let address = AddressAttribute::Address(ip.parse().unwrap());
            message
                .attributes
                .extend([address, AddressAttribute::CacheInfo(lifetime)]);
            assert_eq!(
                lasting_address(&message).is_some(),
                expected,
                "{ip} {flags:?} {seconds}"
            );
        }
    }
}
