//! Keeps the policy rules of the kernel in sync with the compiled policies.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::path::Path;

use api_typed::object::ObjectKey;
use formats::cidr::IpFamily;
use hostnet::netns;
use hostnet::nfnetlink::{NetlinkError, Socket};
use hostnet::nftables::Fingerprint;
use proxy_core::network_policy::{
    PolicyInput, PolicyRuleset, compile, departed_peers, policies_blocking_gateway,
};

use super::nft_rules;
use crate::conntrack;

/// Packet filter of a node for one IP family. Its methods block.
pub struct PolicyFilter {
    socket: Socket,
    family: IpFamily,
    /// Rules in the kernel. `None` if they are unknown: at first, and after a failure.
    installed: Option<PolicyRuleset>,
    /// Fingerprint of the table with these rules. `None` if they need no table.
    fingerprint: Option<Fingerprint>,
    /// Addresses whose conntrack entries still have to be deleted.
    stale_addresses: BTreeSet<IpAddr>,
}

impl PolicyFilter {
    /// Opens a socket in the network namespace at `netns` (`None`: the current one). The kernel's
    /// rules do not change before the first [`PolicyFilter::apply`].
    ///
    /// # Errors
    /// If the namespace cannot be entered.
    pub fn open(netns: Option<&Path>, family: IpFamily) -> io::Result<PolicyFilter> {
        let socket = netns::run_in(netns, Socket::open)?.map_err(io::Error::other)?;
        Ok(PolicyFilter {
            socket,
            family,
            installed: None,
            fingerprint: None,
            stale_addresses: BTreeSet::new(),
        })
    }

    /// Puts the policies in force. `new_pod_address` is the address of a new pod, which must not
    /// inherit the connections of a former one.
    ///
    /// # Errors
    /// If the kernel rejects a change. The next call then writes all rules again.
    pub fn apply(
        &mut self,
        input: &PolicyInput,
        new_pod_address: Option<IpAddr>,
    ) -> Result<(), NetlinkError> {
        let wanted = compile(input);
        if !input.policies.is_empty() {
            if let Some(installed) = &self.installed {
                self.stale_addresses
                    .extend(departed_peers(installed, input));
            }
            if let Some(address) = new_pod_address {
                self.stale_addresses.insert(address);
            }
        }
        if new_pod_address.is_some() {
            // A new pod can need the same rules as its predecessor. Nothing is written then, so a
            // lost table would go unnoticed without this check.
            self.check()?;
        }

        // If a write fails, `installed` stays `None`, and the next call replaces the table.
        match self.installed.take() {
            Some(installed) if installed == wanted => {}
            _ if !wanted.has_rules() => {
                nft_rules::remove(&self.socket, self.family)?;
                self.fingerprint = None;
            }
            Some(installed) if installed.has_rules() => {
                nft_rules::update(&self.socket, self.family, &installed, &wanted)?
            }
            _ => {
                nft_rules::replace(&self.socket, input.dns, &wanted)?;
                self.fingerprint = nft_rules::fingerprint(&self.socket, self.family)?;
            }
        }
        self.installed = Some(wanted);

        if !self.stale_addresses.is_empty() {
            conntrack::delete_entries_of(&self.socket, self.family, &self.stale_addresses)?;
            self.stale_addresses.clear();
        }
        Ok(())
    }

    /// Returns the policies in force that allow nothing because they are too large.
    pub fn oversized(&self) -> BTreeSet<ObjectKey> {
        self.installed
            .as_ref()
            .map(|installed| installed.oversized.clone())
            .unwrap_or_default()
    }

    /// Returns the policies in force that keep the gateway from an endpoint, each with the port.
    pub fn blocking_gateway(&self, input: &PolicyInput) -> BTreeSet<(ObjectKey, u16)> {
        self.installed
            .as_ref()
            .map(|rules| policies_blocking_gateway(rules, input))
            .unwrap_or_default()
    }

    /// Returns `false` if another program has removed the rules, as `nft flush ruleset` does before
    /// Linux 6.9, or has loaded a saved copy. The next [`PolicyFilter::apply`] restores them.
    ///
    /// # Errors
    /// If the kernel rejects the request.
    pub fn check(&mut self) -> Result<bool, NetlinkError> {
        let fingerprint = nft_rules::fingerprint(&self.socket, self.family)?;
        let Some(installed) = &self.installed else {
            return Ok(true);
        };

        let has_table = fingerprint.is_some();
        let is_intact = has_table == installed.has_rules() && fingerprint == self.fingerprint;
        if !is_intact {
            self.installed = None;
        }
        Ok(is_intact)
    }
}
