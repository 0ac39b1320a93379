//! Keeps the service rules of the kernel in sync with the desired rules.
//!
//! Normally only changes are sent. The whole table is replaced if its state is unknown: at the
//! start, after a failure, and after another program has changed it. Stale conntrack entries are
//! deleted after the rules have changed, so that new packets cannot recreate them.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use formats::cidr::{DNS_LISTEN_PORT, IpFamily, IpNet};
use futures::future::BoxFuture;
use hostnet::netns;
use hostnet::nfnetlink::{NetlinkError, Socket};
use hostnet::nftables::Fingerprint;
use proxy_core::ruleset::{Entry, Ruleset, RulesetChange};
use proxy_core::services::{Backend, Frontend, Protocol, ServiceRules};

use crate::nft_rules::{ClusterCidrs, DNS_PORT};
use crate::{Error, conntrack, nft_rules};

/// Applies the service rules of one IP family to the kernel. It ignores all addresses of the other
/// one.
pub struct Proxier {
    socket: Arc<Socket>,
    cidrs: ClusterCidrs,
    additional_ranges: Vec<IpNet>,
    ruleset: Ruleset,
    /// Whether the kernel has the rules of `ruleset`. At first it may still have the rules of a
    /// previous process.
    are_rules_installed: bool,
    /// Fingerprint of the table that this process has created.
    fingerprint: Option<Fingerprint>,
    /// UDP frontends whose stale conntrack entries still have to be deleted.
    stale_udp_frontends: BTreeSet<Frontend>,
    /// Backends whose unanswered conntrack entries still have to be deleted.
    unreachable_backends: BTreeSet<IpAddr>,
    /// Backends that stayed in the rules when they became unreachable, because their Service had no
    /// others.
    fallback_backends: BTreeSet<IpAddr>,
    /// Backends that have left the rules since [`Proxier::take_removed_backends`].
    removed_backends: BTreeSet<IpAddr>,
}

pub(crate) fn open_socket(netns: Option<&Path>) -> Result<Socket, Error> {
    let opened = netns::run_in(netns, || Socket::open().map_err(std::io::Error::other)).flatten();
    opened.map_err(|source| Error::Open {
        socket: "a netfilter netlink socket",
        source,
    })
}

/// Applies the rules of all families. A failure in one does not keep the other from getting its
/// changes.
pub(crate) async fn apply_all(
    proxiers: &mut [Proxier],
    services: Vec<(String, ServiceRules)>,
) -> Result<(), NetlinkError> {
    let mut result = Ok(());
    for (services, proxier) in std::iter::repeat_n(services, proxiers.len()).zip(proxiers) {
        result = result.and(proxier.apply(services).await);
    }
    result
}

// === impl Proxier ===

impl Proxier {
    /// Opens a netlink socket in the network namespace at `netns`. The kernel's rules do not change
    /// before the first [`Proxier::apply`].
    ///
    /// # Errors
    /// If the namespace cannot be entered, or the socket cannot be opened.
    pub fn open(netns: Option<&Path>, cidrs: ClusterCidrs) -> Result<Proxier, Error> {
        Ok(Proxier {
            socket: Arc::new(open_socket(netns)?),
            cidrs,
            additional_ranges: Vec::new(),
            ruleset: Ruleset::default(),
            are_rules_installed: false,
            fingerprint: None,
            stale_udp_frontends: BTreeSet::new(),
            unreachable_backends: BTreeSet::new(),
            fallback_backends: BTreeSet::new(),
            removed_backends: BTreeSet::new(),
        })
    }

    /// Returns whether all rules are applied and all stale conntrack entries deleted.
    pub fn is_synced(&self) -> bool {
        self.are_rules_installed
            && self.stale_udp_frontends.is_empty()
            && self.unreachable_backends.is_empty()
    }

    /// Makes the next [`Proxier::apply`] forget the connection attempts that `backends` have not
    /// answered, so that a retransmitted SYN goes to a current backend. Established connections
    /// stay: they survive a short outage. For a backend that stays in the rules, that is repeated
    /// when it is removed.
    pub fn redirect_connection_attempts(&mut self, backends: impl Iterator<Item = IpAddr>) {
        self.unreachable_backends
            .extend(backends.filter(|address| self.cidrs.family().has(*address)));
    }

    /// Returns the backends that have left the rules since the last call.
    pub(crate) fn take_removed_backends(&mut self) -> BTreeSet<IpAddr> {
        let mut removed = std::mem::take(&mut self.removed_backends);
        removed.retain(|address| !self.ruleset.has_backend(*address));
        removed
    }

    /// Sets the ranges of the additional ServiceCIDRs. After a change, the next [`Proxier::apply`]
    /// replaces the table.
    pub fn set_additional_ranges(&mut self, mut ranges: Vec<IpNet>) {
        ranges.retain(|range| self.cidrs.family().has(*range));
        if self.additional_ranges != ranges {
            self.are_rules_installed = false;
        }
        self.additional_ranges = ranges;
    }

    /// Sends DNS queries to the node's server already before the first [`Proxier::apply`]. After a
    /// reboot, they would otherwise be refused, or go to a DNS server of the host.
    pub(crate) async fn redirect_dns(&self) -> Result<(), NetlinkError> {
        let dns = self.cidrs.dns;
        self.run_blocking(move |socket, _| nft_rules::create_for_dns(socket, dns))
            .await
    }

    /// Checks that the kernel supports everything that the service rules use.
    ///
    /// # Errors
    /// If the kernel rejects a temporary table with the fixed chains.
    pub fn check_kernel_support(&self) -> BoxFuture<'_, Result<(), NetlinkError>> {
        Box::pin(async move {
            let cidrs = self.cidrs;
            self.run_blocking(move |socket, _| nft_rules::check_kernel_support(socket, &cidrs))
                .await
        })
    }

    /// Checks that the nftables table was neither removed by `nft flush ruleset`, nor replaced with
    /// a saved copy. Otherwise the next [`Proxier::apply`] restores it.
    ///
    /// # Errors
    /// If the table cannot be read. A missing table is not an error.
    pub fn check(&mut self) -> BoxFuture<'_, Result<(), NetlinkError>> {
        Box::pin(async move {
            let fingerprint = self.run_blocking(nft_rules::fingerprint).await?;
            if fingerprint.is_none() || fingerprint != self.fingerprint {
                self.are_rules_installed = false;
            }
            Ok(())
        })
    }

    /// Sets the rules of several services, each with its key, in one transaction. After a failure,
    /// the next call sends all rules again and retries deleting conntrack entries.
    ///
    /// # Errors
    /// If the kernel rejects the transaction, or the deletion of a conntrack entry.
    pub async fn apply(
        &mut self,
        services: Vec<(String, ServiceRules)>,
    ) -> Result<(), NetlinkError> {
        let mut changes: Vec<RulesetChange> = Vec::new();
        for (key, mut rules) in services {
            rules.retain(|frontend, _| self.cidrs.family().has(frontend.address));
            let update = self.ruleset.set(&key, rules);
            changes.extend(update.changes);
            self.stale_udp_frontends.extend(update.stale_udp_frontends);
        }

        for change in &changes {
            if let RulesetChange::Remove(Entry::Backend(.., backend)) = change {
                self.removed_backends.insert(backend.address);
            }
        }

        // If the state of the kernel is unknown, replace the whole table instead of sending
        // changes.
        let replaces_table = !self.are_rules_installed;
        let mut new_table = None;
        if replaces_table {
            new_table = Some((self.cidrs, self.additional_ranges.clone()));
            let rebuilt = self.ruleset.rebuild();
            changes = rebuilt.changes;
            self.stale_udp_frontends.extend(rebuilt.stale_udp_frontends);
            self.stale_udp_frontends.insert(self.dns_frontend());
        }

        if replaces_table || !changes.is_empty() {
            // The flag stays cleared if the write fails or is cancelled.
            self.are_rules_installed = false;
            self.run_blocking(move |socket, family| {
                nft_rules::apply(socket, family, new_table.as_ref(), &changes)
            })
            .await?;
            if replaces_table {
                self.fingerprint = self.run_blocking(nft_rules::fingerprint).await?;
            }
            self.are_rules_installed = true;
        }

        self.delete_stale_entries().await
    }

    /// Removes the nftables table.
    ///
    /// # Errors
    /// If the kernel refuses to delete the table.
    pub fn remove(&self) -> BoxFuture<'_, Result<(), NetlinkError>> {
        Box::pin(self.run_blocking(nft_rules::remove))
    }

    async fn delete_stale_entries(&mut self) -> Result<(), NetlinkError> {
        // Delete the unanswered entries of a fallback backend again when it finally leaves the
        // rules. They last two minutes, and would lead a new connection from the same port to that
        // backend.
        let removed = self
            .fallback_backends
            .iter()
            .filter(|address| !self.ruleset.has_backend(**address));
        self.unreachable_backends.extend(removed);

        // Unreachable backends that are still in the rules become fallback backends.
        self.fallback_backends.extend(&self.unreachable_backends);
        self.fallback_backends
            .retain(|address| self.ruleset.has_backend(*address));

        if !self.unreachable_backends.is_empty() {
            let backends = self.unreachable_backends.clone();
            self.run_blocking(move |socket, family| {
                conntrack::delete_unanswered_entries(socket, family, &backends)
            })
            .await?;
            self.unreachable_backends.clear();
        }

        if self.stale_udp_frontends.is_empty() {
            return Ok(());
        }
        let stale_udp_frontends = self.stale_udp_frontends.clone();
        let mut backends = self.ruleset.udp_backends();

        // List the node's DNS server as a backend, so that the entries of queued queries are kept.
        // Without its entry, the response to such a query would come from the wrong port.
        let dns = Backend {
            address: self.cidrs.dns,
            port: DNS_LISTEN_PORT,
            is_local: true,
        };
        backends.insert(self.dns_frontend(), vec![dns]);

        self.run_blocking(move |socket, family| {
            conntrack::delete_stale_udp_entries(socket, family, &stale_udp_frontends, &backends)
        })
        .await?;
        self.stale_udp_frontends.clear();
        Ok(())
    }

    fn dns_frontend(&self) -> Frontend {
        Frontend {
            address: self.cidrs.dns,
            protocol: Protocol::Udp,
            port: DNS_PORT,
        }
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Socket, IpFamily) -> Result<T, NetlinkError> + Send + 'static,
    ) -> Result<T, NetlinkError> {
        let socket = self.socket.clone();
        let family = self.cidrs.family();
        let done = tokio::task::spawn_blocking(move || work(&socket, family)).await;
        // `work` does not panic, but a runtime that is shutting down drops it.
        done.unwrap_or(Err(NetlinkError::Socket(nix::errno::Errno::ECANCELED)))
    }
}
