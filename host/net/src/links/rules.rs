//! Policy routing rules, which select the table for a destination or a source.

use std::net::IpAddr;

use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::rule::RuleAttribute::{Destination, Priority, Protocol, Source};
use rtnetlink::packet_route::rule::{RuleAction, RuleMessage};

use super::{Netlink, has_code};
use crate::{IpNet, NetError};

/// Priority of the rules: before the rules of VPNs. It leaves room for `wg-quick`, which puts its
/// rules before the first one, and looks at `main` itself.
const PRIORITY: u32 = 80;

impl Netlink {
    /// Adds a rule by which `main` decides about packets to `network`. Succeeds if the rule exists.
    pub async fn add_main_rule(&self, network: IpNet, protocol: u8) -> Result<(), NetError> {
        let family = if network.addr().is_ipv4() {
            AddressFamily::Inet
        } else {
            AddressFamily::Inet6
        };
        let mut request = self
            .handle
            .rule()
            .add()
            .action(RuleAction::ToTable)
            .priority(PRIORITY);
        let rule = request.message_mut();
        rule.header.family = family;
        rule.header.dst_len = network.prefix_len();
        rule.attributes
            .extend([Destination(network.network()), Protocol(protocol.into())]);

        let added = request
            .execute()
            .await
            .or_else(|error| tolerate(error, libc::EEXIST));
        added.map_err(NetError::of(format!("add the routing rule for {network}")))
    }

    /// Adds a rule by which `table` decides about packets from `source`. Succeeds if the rule exists.
    pub async fn add_source_rule(&self, source: IpAddr, table: u32) -> Result<(), NetError> {
        let mut request = self
            .handle
            .rule()
            .add()
            .action(RuleAction::ToTable)
            .priority(PRIORITY)
            .table_id(table);
        let rule = request.message_mut();
        rule.header.family = if source.is_ipv4() {
            AddressFamily::Inet
        } else {
            AddressFamily::Inet6
        };
        rule.header.src_len = IpNet::from(source).prefix_len();
        rule.attributes.push(Source(source));

        let added = request
            .execute()
            .await
            .or_else(|error| tolerate(error, libc::EEXIST));
        added.map_err(NetError::of(format!("add the routing rule for {source}")))
    }

    /// Deletes all rules of [`Netlink::add_main_rule`] with a routing protocol number.
    pub async fn delete_main_rules(&self, protocol: u8) -> Result<(), NetError> {
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            let mut rule = RuleMessage::default();
            rule.header.family = family;
            rule.attributes = vec![Priority(PRIORITY), Protocol(protocol.into())];

            // Each request deletes the first rule that matches.
            let error = loop {
                if let Err(error) = self.handle.rule().del(rule.clone()).execute().await {
                    break error;
                }
            };
            tolerate(error, libc::ENOENT).map_err(NetError::of("delete a routing rule"))?;
        }
        Ok(())
    }
}

/// Takes the error `code` for a success, and also the errors of a kernel without policy routing,
/// which uses only `main`.
fn tolerate(error: rtnetlink::Error, code: i32) -> Result<(), rtnetlink::Error> {
    let codes = [code, libc::EOPNOTSUPP, libc::EAFNOSUPPORT];
    if codes.into_iter().any(|code| has_code(&error, code)) {
        Ok(())
    } else {
        Err(error)
    }
}
