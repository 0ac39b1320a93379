//! Policy routing rules that send networks to the table `main`.

use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::RouteProtocol;
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};

use super::{Netlink, has_code};
use crate::{IpNet, NetError};

/// Priority of the rules: before those of VPNs. It leaves room for `wg-quick`, which puts its rules before the first one,
/// and looks at `main` itself.
const PRIORITY: u32 = 80;

impl Netlink {
    /// Adds a rule by which `main` decides about packets to `network`. Succeeds if the rule exists.
    pub async fn add_main_rule(&self, network: IpNet, protocol: u8) -> Result<(), NetError> {
        let family = if network.addr().is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
        let mut request = self.handle.rule().add().action(RuleAction::ToTable).priority(PRIORITY);
        let rule = request.message_mut();
        rule.header.family = family;
        rule.header.dst_len = network.prefix_len();
        rule.attributes.push(RuleAttribute::Destination(network.network()));
        rule.attributes.push(RuleAttribute::Protocol(RouteProtocol::from(protocol)));

        match request.execute().await {
            Err(error) if !has_code(&error, libc::EEXIST) && !is_unsupported(&error) => {
                Err(NetError::of(format!("add the routing rule for {network}"))(error))
            }
            _ => Ok(()),
        }
    }

    /// Deletes all rules of [`Netlink::add_main_rule`] with a routing protocol number.
    pub async fn delete_main_rules(&self, protocol: u8) -> Result<(), NetError> {
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            let mut rule = RuleMessage::default();
            rule.header.family = family;
            rule.attributes.push(RuleAttribute::Priority(PRIORITY));
            rule.attributes.push(RuleAttribute::Protocol(RouteProtocol::from(protocol)));

            // Each request deletes the first rule that matches.
            loop {
                match self.handle.rule().del(rule.clone()).execute().await {
                    Ok(()) => {}
                    Err(error) if has_code(&error, libc::ENOENT) || is_unsupported(&error) => break,
                    Err(error) => return Err(NetError::of("delete a routing rule")(error)),
                }
            }
        }
        Ok(())
    }
}

/// Returns whether the kernel has no policy routing for the IP family. Then it uses only `main`.
fn is_unsupported(error: &rtnetlink::Error) -> bool {
    has_code(error, libc::EOPNOTSUPP) || has_code(error, libc::EAFNOSUPPORT)
}
