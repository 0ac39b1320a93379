//! Docker's DNS address in a pod: NAT rules in the pod's own network namespace send its queries to the cluster's DNS.
//!
//! They need no process, and exist as long as the namespace.

use std::net::Ipv4Addr;

use hostnet::nfnetlink::Socket;
use hostnet::nftables::{
    HeaderAddress, Hook, NftExpr, NftTransaction, REGISTER, address_bytes, match_network,
    match_ports,
};
use hostnet::{IpFamily, Ipv4Net, NetError};

/// Address of Docker's embedded DNS server, which configurations such as nginx's `resolver` name.
const DOCKER_DNS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
const LOOPBACK: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8);
const PORT: u16 = 53;
const TCP_AND_UDP: [u8; 2] = [6, 17];
const TABLE: &str = "orlop-docker-dns";

/// Makes 127.0.0.11 lead to the DNS server `server`, in the network namespace of the calling thread. The queries have
/// the pod's address as their source.
///
/// # Errors
/// If the kernel rejects the change.
pub fn redirect(server: Ipv4Addr) -> Result<(), NetError> {
    const WHAT: &str = "redirect 127.0.0.11 to the cluster's DNS";
    let socket = Socket::open().map_err(NetError::of(WHAT))?;
    rules(server).commit(&socket).map_err(NetError::of(WHAT))?;
    // A query still has its loopback source when it is routed, and a response has its loopback destination again.
    std::fs::write("/proc/sys/net/ipv4/conf/all/route_localnet", "1").map_err(NetError::of(WHAT))
}

fn rules(server: Ipv4Addr) -> NftTransaction {
    let address = |network: Ipv4Net, which| match_network(network, REGISTER, which, true);
    let mut table = NftTransaction::new(IpFamily::V4, TABLE);
    table.add_table();
    table.add_chain(
        "output",
        Some(Hook {
            kind: "nat",
            number: 3,
            priority: -100,
        }),
    );
    let translate = [
        NftExpr::Constant {
            register: REGISTER,
            value: address_bytes(server),
        },
        NftExpr::Constant {
            register: REGISTER + 1,
            value: PORT.to_be_bytes().to_vec(),
        },
        NftExpr::DestinationNat {
            address: REGISTER,
            port: REGISTER + 1,
        },
    ];
    let to_docker = address(DOCKER_DNS.into(), HeaderAddress::Destination);
    for protocol in TCP_AND_UDP {
        table.add_rule(
            "output",
            &[
                &to_docker[..],
                &match_ports(protocol, PORT..=PORT),
                &translate,
            ]
            .concat(),
        );
    }
    table.add_chain(
        "postrouting",
        Some(Hook {
            kind: "nat",
            number: 4,
            priority: 100,
        }),
    );
    let from_loopback = address(LOOPBACK, HeaderAddress::Source);
    let to_server = address(server.into(), HeaderAddress::Destination);
    table.add_rule(
        "postrouting",
        &[&from_loopback[..], &to_server, &[NftExpr::Masquerade]].concat(),
    );
    // `route_localnet` must not let others reach what listens on the pod's loopback addresses (CVE-2020-8558). This
    // chain runs before NAT, when responses still have the pod's address.
    table.add_chain(
        "prerouting",
        Some(Hook {
            kind: "filter",
            number: 0,
            priority: -300,
        }),
    );
    let from_outside = [
        NftExpr::InputLink { register: REGISTER },
        NftExpr::NotEqual {
            register: REGISTER,
            value: b"lo\0".to_vec(),
        },
    ];
    for which in [HeaderAddress::Source, HeaderAddress::Destination] {
        table.add_rule(
            "prerouting",
            &[
                &from_outside[..],
                &address(LOOPBACK, which),
                &[NftExpr::Drop],
            ]
            .concat(),
        );
    }
    table
}
