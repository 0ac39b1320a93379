//! Rules of a node with WireGuard: addresses of the cluster enter and leave the host only through that device.
//!
//! The exception are the pods of trusted peers, on the device with the host's address.

use std::net::IpAddr;

use hostnet::nftables::HeaderAddress::{Destination, Source};
use hostnet::nftables::{Hook, NftExpr, NftTransaction, REGISTER, match_network};
use hostnet::{IpFamily, IpNet};

use super::{PEER_PODS, SERVICES, in_set, input_link, output_link, within};
use crate::LINK_PREFIX;

/// Priorities of hooks: before conntrack, so that a forged packet is not taken for part of a connection; after all NAT.
const PRIORITY_RAW: i32 = -300;
const PRIORITY_LAST: i32 = 300;
/// Type of an address of this host (`RTN_LOCAL`).
const LOCAL: u32 = 2;

/// Settings of a node with WireGuard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Encryption {
    /// CIDR of the overlay addresses.
    pub cidr: IpNet,
    /// Network device on which trusted peers are neighbours, if there are any.
    pub trusted_link: Option<String>,
}

/// Returns the name of the WireGuard device, as nf_tables compares it.
pub fn device() -> Vec<u8> {
    [overlay::DEVICE.as_bytes(), &[0]].concat()
}

impl Encryption {
    /// Adds the chains that drop packets. `pods` is the pod CIDR of the cluster.
    pub fn add_chains(&self, table: &mut NftTransaction, pods: IpNet) {
        let family = IpFamily::of(pods);
        let incoming = "unencrypted-in";
        let outgoing = "unencrypted-out";
        table.add_chain(
            incoming,
            Some(Hook {
                kind: "filter",
                number: 0,
                priority: PRIORITY_RAW,
            }),
        );
        table.add_chain(
            outgoing,
            Some(Hook {
                kind: "filter",
                number: 4,
                priority: PRIORITY_LAST,
            }),
        );
        let mut add = |chain, parts: &[&[NftExpr]], verdict| {
            table.add_rule(chain, &[parts.concat(), vec![verdict]].concat())
        };
        for link in [device(), LINK_PREFIX.into(), b"lo\0".to_vec()] {
            add(incoming, &[&input_link(&link)], NftExpr::Accept);
            add(outgoing, &[&output_link(&link)], NftExpr::Accept);
        }
        if let Some(link) = self
            .trusted_link
            .as_ref()
            .map(|name| [name.as_bytes(), &[0]].concat())
        {
            add(
                incoming,
                &[&input_link(&link), &in_set(family, PEER_PODS, Source)],
                NftExpr::Accept,
            );
            add(
                incoming,
                &[
                    &input_link(&link),
                    &within(self.cidr, Source),
                    &within(pods, Destination),
                ],
                NftExpr::Accept,
            );
            add(
                outgoing,
                &[&output_link(&link), &in_set(family, PEER_PODS, Destination)],
                NftExpr::Accept,
            );
        }
        for cidr in [pods, self.cidr] {
            add(incoming, &[&within(cidr, Source)], NftExpr::Drop);
            add(incoming, &[&within(cidr, Destination)], NftExpr::Drop);
            add(outgoing, &[&within(cidr, Destination)], NftExpr::Drop);
        }
        // One of the host's own addresses may be in a service CIDR. The input chain protects the DNS address.
        let is_not_local = [
            NftExpr::DestinationType { register: REGISTER },
            NftExpr::NotEqual {
                register: REGISTER,
                value: LOCAL.to_ne_bytes().to_vec(),
            },
        ];
        add(
            incoming,
            &[&in_set(family, SERVICES, Destination), &is_not_local],
            NftExpr::Drop,
        );
    }

    /// Returns the condition for packets that a peer would drop: they enter the device with a source that is neither in
    /// `pods` nor the overlay address `own`.
    pub fn has_foreign_source(pods: IpNet, own: IpAddr) -> Vec<NftExpr> {
        let outside = |cidr: IpNet| match_network(cidr, REGISTER, Source, false);
        [
            &output_link(&device())[..],
            &outside(pods),
            &outside(own.into()),
        ]
        .concat()
    }
}
