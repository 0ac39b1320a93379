//! Service rules in nftables: for each IP family a table with fixed chains, created once, and one
//! transaction per change.
//!
//! The map `frontends` maps address, protocol and port to the ID of a chain, and the map
//! `chain-ids` this ID to the chain. That chain picks a backend number, and the map `backends` maps
//! address, protocol, port and number to the backend's address and port. Node ports, Services with
//! all ports and internal clients have their own variants of these maps.
//!
//! `frontends` could refer to chains directly. But whenever a verdict is added, the kernel
//! validates all verdicts of the table, so a change would take longer with each Service.

mod chains;
mod elements;
pub(crate) mod hooks;

use std::net::{IpAddr, Ipv6Addr};

use formats::cidr::{DNS_LISTEN_PORT, IpFamily, IpNet};
use hostnet::ipv4::{LOOPBACK, MASQUERADE_MARK};
use hostnet::nfnetlink::{NetlinkError, Socket};
use hostnet::nftables::HeaderAddress::{self, Destination, Source};
use hostnet::nftables::{
    self, Fingerprint, NftExpr, NftTransaction, REGISTER, address_bytes, address_registers,
    load_address, match_network, table_family,
};
use proxy_core::ruleset::{Clients, Entry, FrontendKey, RulesetChange};
use proxy_core::services::Protocol;

use crate::icmp_protocol;

pub(crate) use self::chains::frontend_key;
use self::chains::{dispatch, reject_rules};
pub(crate) use self::elements::Scope;
use self::elements::{
    FRONTENDS, HAIRPINS, HOST_PORTS, LOCAL_BACKENDS, POOL_ADDRESSES, RESTRICTED, SOURCE_RANGES,
};

const TABLE: &str = "orlop";
const PROBE_TABLE: &str = "orlop-probe";
/// Chain for new connections from other hosts.
const SERVICES: &str = "services";
/// Chain for new connections of pods and of the node itself.
const INTERNAL_SERVICES: &str = "internal-services";
/// Chain that drops packets from outside the source ranges of their frontend.
const CHECK_SOURCE: &str = "check-source";
/// Port to which clients send their queries.
pub(crate) const DNS_PORT: u16 = 53;
/// Route type of an address that belongs to this host.
const RTN_LOCAL: u32 = 2;
/// Conntrack state of a packet that fits no connection (`NF_CT_STATE_INVALID_BIT`).
const STATE_INVALID: u32 = 1;

/// Addresses of the cluster in one IP family.
#[derive(Clone, Copy, Debug)]
pub struct ClusterCidrs {
    /// Pod CIDR.
    pub pods: IpNet,
    /// Service CIDR.
    pub services: IpNet,
    /// Service IP of the cluster DNS, which runs on the node itself.
    pub dns: IpAddr,
}

impl ClusterCidrs {
    /// Returns the family.
    pub fn family(&self) -> IpFamily {
        IpFamily::of(self.pods)
    }
}

/// Matches packets whose address is inside `network`, or outside it if `inside` is `false`.
fn match_cidr(side: HeaderAddress, network: IpNet, inside: bool) -> Vec<NftExpr> {
    match_network(network, REGISTER, side, inside).into()
}

fn match_address(side: HeaderAddress, address: IpAddr) -> Vec<NftExpr> {
    let compare = NftExpr::Equal {
        register: REGISTER,
        value: address_bytes(address),
    };
    vec![load_address(IpFamily::of(address), REGISTER, side), compare]
}

fn loopback(family: IpFamily) -> IpNet {
    if family == IpFamily::V4 {
        LOOPBACK.into()
    } else {
        IpAddr::V6(Ipv6Addr::LOCALHOST).into()
    }
}

/// Applies changes in order, in one transaction. With `new_table`, the transaction also replaces
/// the whole table, so that connections see either the old or the new rules, but never an empty
/// table. `new_table` holds the addresses of the cluster and the additional ServiceCIDRs.
///
/// # Errors
/// If the kernel rejects the transaction.
pub fn apply(
    socket: &Socket,
    family: IpFamily,
    new_table: Option<&(ClusterCidrs, Vec<IpNet>)>,
    changes: &[RulesetChange],
) -> Result<(), NetlinkError> {
    let mut transaction = NftTransaction::new(family, TABLE);
    if let Some((cidrs, additional_cidrs)) = new_table {
        recreate_table(&mut transaction, cidrs, additional_cidrs);
    }

    // Put consecutive changes of the same kind into one message.
    let group_key = |change: &RulesetChange| {
        (
            std::mem::discriminant(change),
            elements::set_of(changed_entry(change)),
        )
    };
    for group in changes.chunk_by(|previous, next| group_key(previous) == group_key(next)) {
        add_change_group(&mut transaction, family, group);
    }
    transaction.commit(socket)
}

/// Creates the table with only the rules for the cluster DNS, unless it exists.
///
/// # Errors
/// If the kernel rejects the transaction.
pub fn create_for_dns(socket: &Socket, dns: IpAddr) -> Result<(), NetlinkError> {
    let family = IpFamily::of(dns);
    if nftables::has_table(socket, table_family(family), TABLE)? {
        return Ok(());
    }

    let mut transaction = NftTransaction::new(family, TABLE);
    transaction.add_table();
    for (chain, hook) in [("prerouting", hooks::PREROUTING), ("output", hooks::OUTPUT)] {
        transaction.add_chain(chain, Some(hooks::dnat(hook)));
        for protocol in [Protocol::Udp, Protocol::Tcp] {
            transaction.add_rule(chain, &redirect_dns(dns, protocol));
        }
    }
    transaction.commit(socket)
}

/// Checks that the kernel supports everything that the service rules use, with a temporary table.
///
/// # Errors
/// If the kernel lacks a feature, or rejects the table for another reason.
pub fn check_kernel_support(socket: &Socket, cidrs: &ClusterCidrs) -> Result<(), NetlinkError> {
    let family = cidrs.family();
    let mut transaction = NftTransaction::new(family, PROBE_TABLE);
    recreate_table(&mut transaction, cidrs, &[]);
    transaction.commit_removal(socket)
}

/// Returns the fingerprint of the table of the service rules, if it exists.
///
/// # Errors
/// If the kernel rejects the request.
pub fn fingerprint(socket: &Socket, family: IpFamily) -> Result<Option<Fingerprint>, NetlinkError> {
    Fingerprint::read(socket, table_family(family), TABLE, "output")
}

/// Creates or replaces the table, with the fixed chains and empty maps.
fn recreate_table(
    transaction: &mut NftTransaction,
    cidrs: &ClusterCidrs,
    additional_cidrs: &[IpNet],
) {
    let family = cidrs.family();

    // Adding the table first lets the deletion succeed even if there was no table.
    transaction.add_table();
    transaction.delete_table();
    transaction.add_table();

    elements::add_sets(transaction);
    add_source_check(transaction, family);
    add_dispatch_chain(transaction, SERVICES, &[Clients::All], cidrs);
    add_dispatch_chain(
        transaction,
        INTERNAL_SERVICES,
        &[Clients::Internal, Clients::All],
        cidrs,
    );

    // Translate the connections of pods and of other hosts.
    transaction.add_chain("prerouting", Some(hooks::dnat(hooks::PREROUTING)));
    for (from_pods, chain) in [(true, INTERNAL_SERVICES), (false, SERVICES)] {
        // Only the node itself may use ports on its loopback addresses.
        let mut dispatch = match_cidr(Destination, loopback(family), false);
        dispatch.extend(match_cidr(Source, cidrs.pods, from_pods));
        dispatch.push(NftExpr::Jump(chain.to_owned()));
        transaction.add_rule("prerouting", &dispatch);
    }

    // Translate the connections of the node itself.
    transaction.add_chain("output", Some(hooks::dnat(hooks::OUTPUT)));
    // IPv6 has no `route_localnet`, so a connection from ::1 would hang. If it is refused, the
    // client tries 127.0.0.1.
    let mut from_node = Vec::new();
    if family == IpFamily::V6 {
        from_node.extend(match_cidr(Source, loopback(family), false));
    }
    from_node.push(NftExpr::Jump(INTERNAL_SERVICES.to_owned()));
    transaction.add_rule("output", &from_node);

    transaction.add_chain("postrouting", Some(hooks::SNAT));
    add_masquerade(transaction, cidrs);

    add_invalid_filter(transaction, cidrs);
    for (name, hook) in [
        ("forward-refused", hooks::FORWARD),
        ("output-refused", hooks::OUTPUT),
    ] {
        transaction.add_chain(name, Some(hooks::filter(hook)));
        add_service_cidr_rejects(transaction, name, cidrs, additional_cidrs);
    }
}

/// Removes the table of the service rules.
///
/// # Errors
/// If the kernel refuses to delete the table.
pub fn remove(socket: &Socket, family: IpFamily) -> Result<(), NetlinkError> {
    // The kernel may not support the family.
    nftables::remove_table_if_present(socket, table_family(family), TABLE)
}

/// Creates or replaces the table `table`, which only masquerades traffic from `cidr` that leaves
/// `bridge`. With the module `br_netfilter`, frames between the ports of the bridge pass these
/// rules too.
///
/// # Errors
/// If the kernel rejects the transaction.
pub fn install_egress(
    socket: &Socket,
    table: &str,
    bridge: &str,
    cidr: IpNet,
) -> Result<(), NetlinkError> {
    let family = IpFamily::of(cidr);
    let mut transaction = NftTransaction::new(family, table);
    transaction.add_table();
    transaction.delete_table();
    transaction.add_table();
    transaction.add_chain("postrouting", Some(hooks::SNAT));

    let mut egress = vec![
        NftExpr::OutputLink { register: REGISTER },
        NftExpr::NotEqual {
            register: REGISTER,
            value: [bridge.as_bytes(), &[0]].concat(),
        },
    ];
    egress.extend(masquerade_egress(cidr));
    transaction.add_rule("postrouting", &egress);
    transaction.commit(socket)
}

/// Adds a chain that finds the frontend of a new connection. It tries the entries for `clients` in
/// this order.
fn add_dispatch_chain(
    transaction: &mut NftTransaction,
    chain: &str,
    clients: &[Clients],
    cidrs: &ClusterCidrs,
) {
    let family = cidrs.family();
    transaction.add_chain(chain, None);

    // The cluster DNS comes first, so that no externalIP or hostPort can hijack it.
    for protocol in [Protocol::Udp, Protocol::Tcp] {
        transaction.add_rule(chain, &redirect_dns(cidrs.dns, protocol));
    }

    // Check the source ranges of restricted frontends.
    let mut restricted = frontend_key(family, REGISTER, Scope::default());
    restricted.extend([
        NftExpr::Lookup {
            set: RESTRICTED.to_owned(),
            key: REGISTER,
            into: None,
        },
        NftExpr::Jump(CHECK_SOURCE.to_owned()),
    ]);
    transaction.add_rule(chain, &restricted);

    // Try frontends with an address and a port, then addresses that forward all ports.
    for clients in clients {
        let scope = Scope::new(FrontendKey::AddressAndPort, *clients);
        transaction.add_rule(chain, &dispatch(family, FRONTENDS, scope));
    }
    let all_ports = Scope::new(FrontendKey::Address, Clients::All);
    transaction.add_rule(chain, &dispatch(family, FRONTENDS, all_ports));

    // Refuse everything else but ICMP on an address of the pool. It is a local address of the
    // announcing node, whose programs must not become reachable.
    let in_pool = [
        load_address(family, REGISTER, Destination),
        NftExpr::Lookup {
            set: POOL_ADDRESSES.to_owned(),
            key: REGISTER,
            into: None,
        },
    ];
    let accept_icmp = vec![
        NftExpr::Protocol { register: REGISTER },
        NftExpr::Equal {
            register: REGISTER,
            value: vec![icmp_protocol(family)],
        },
        NftExpr::Accept,
    ];
    for rule in [accept_icmp].into_iter().chain(reject_rules()) {
        transaction.add_rule(chain, &[&in_pool[..], &rule].concat());
    }

    // Try node ports and host ports on local addresses. The address of the cluster DNS is local
    // too, so the service CIDR is excluded.
    let mut is_node = match_cidr(Destination, cidrs.services, false);
    is_node.extend([
        NftExpr::DestinationType { register: REGISTER },
        NftExpr::Equal {
            register: REGISTER,
            value: RTN_LOCAL.to_ne_bytes().to_vec(),
        },
    ]);
    for clients in clients {
        let node_ports = dispatch(family, FRONTENDS, Scope::new(FrontendKey::Port, *clients));
        transaction.add_rule(chain, &[&is_node[..], &node_ports].concat());
    }
    transaction.add_rule(
        chain,
        &[is_node, dispatch(family, HOST_PORTS, Scope::default())].concat(),
    );
}

/// Returns the rule that sends queries to the port on which the DNS server of the node listens.
fn redirect_dns(dns: IpAddr, protocol: Protocol) -> Vec<NftExpr> {
    let port_register = REGISTER + address_registers(IpFamily::of(dns));
    let mut rule = match_address(Destination, dns);
    rule.extend(nftables::match_ports(
        protocol.number(),
        DNS_PORT..=DNS_PORT,
    ));
    rule.extend([
        NftExpr::Constant {
            register: REGISTER,
            value: address_bytes(dns),
        },
        NftExpr::Constant {
            register: port_register,
            value: DNS_LISTEN_PORT.to_be_bytes().to_vec(),
        },
        NftExpr::DestinationNat {
            address: REGISTER,
            port: port_register,
        },
    ]);
    rule
}

/// Adds the chain [`CHECK_SOURCE`], with one lookup per prefix length. A set of intervals would
/// need only one, but the kernel copies such a set for each change.
fn add_source_check(transaction: &mut NftTransaction, family: IpFamily) {
    transaction.add_chain(CHECK_SOURCE, None);

    // The key is the frontend (address, protocol, port), then the first and last address of a
    // range.
    let width = address_registers(family);
    let first = REGISTER + width + 2;
    let last = REGISTER + 2 * width + 2;
    // Prefix lengths above 32 are invalid for IPv4, and are skipped.
    for network in (0..=128)
        .rev()
        .filter_map(|length| IpNet::new(family.unspecified(), length).ok())
    {
        let mask = address_bytes(network.netmask());
        let mut rule = frontend_key(family, REGISTER, Scope::default());
        rule.extend([
            load_address(family, first, Source),
            NftExpr::Mask {
                register: first,
                mask: mask.clone(),
            },
            load_address(family, last, Source),
            NftExpr::Fill {
                register: last,
                mask,
            },
            NftExpr::Lookup {
                set: SOURCE_RANGES.to_owned(),
                key: REGISTER,
                into: None,
            },
            NftExpr::Return,
        ]);
        transaction.add_rule(CHECK_SOURCE, &rule);
    }
    transaction.add_rule(CHECK_SOURCE, &[NftExpr::Drop]);
}

fn add_masquerade(transaction: &mut NftTransaction, cidrs: &ClusterCidrs) {
    let family = cidrs.family();

    // A pod that reaches itself through a Service would otherwise reply without passing the node.
    let hairpin = [
        load_address(family, REGISTER, Source),
        load_address(family, REGISTER + address_registers(family), Destination),
        NftExpr::Lookup {
            set: HAIRPINS.to_owned(),
            key: REGISTER,
            into: None,
        },
        NftExpr::Masquerade,
    ];
    transaction.add_rule("postrouting", &hairpin);

    // Marked connections are masqueraded, unless their backend is on this node.
    let masquerade_if_remote = [
        load_address(family, REGISTER, Destination),
        NftExpr::NotInSet {
            set: LOCAL_BACKENDS,
            key: REGISTER,
        },
        NftExpr::Masquerade,
    ];
    // The mark is cleared, because a packet that is encapsulated passes this chain again.
    let marked = [
        nftables::match_mark(MASQUERADE_MARK),
        nftables::set_mark(MASQUERADE_MARK, false),
        masquerade_if_remote,
    ];
    transaction.add_rule("postrouting", &marked.concat());

    // A connection to a host port on 127.0.0.1 also comes from there, and the pod could not respond
    // to that address.
    let mut from_loopback = match_cidr(Source, loopback(family), true);
    from_loopback.extend(match_cidr(Destination, cidrs.pods, true));
    from_loopback.push(NftExpr::Masquerade);
    transaction.add_rule("postrouting", &from_loopback);

    transaction.add_rule("postrouting", &masquerade_egress(cidrs.pods));
}

/// Drops TCP packets of pods that conntrack considers invalid, such as those outside the window.
/// They are not translated back, so the client would respond with a reset, which ends the
/// connection at the backend.
///
/// Other sources are left alone: with asymmetric routes, their regular packets are invalid too. A
/// pod's packets only pass nodes that see both directions.
fn add_invalid_filter(transaction: &mut NftTransaction, cidrs: &ClusterCidrs) {
    transaction.add_chain("invalid-packets", Some(hooks::filter(hooks::PREROUTING)));

    let mut rule = vec![
        NftExpr::ConntrackState { register: REGISTER },
        NftExpr::Bitwise {
            register: REGISTER,
            mask: STATE_INVALID.to_ne_bytes(),
            xor: [0; 4],
        },
        NftExpr::NotEqual {
            register: REGISTER,
            value: vec![0; 4],
        },
        NftExpr::Protocol { register: REGISTER },
        NftExpr::Equal {
            register: REGISTER,
            value: vec![Protocol::Tcp.number()],
        },
    ];
    rule.extend(match_cidr(Source, cidrs.pods, true));
    rule.push(NftExpr::Drop);
    transaction.add_rule("invalid-packets", &rule);
}

/// Returns expressions that masquerade traffic which leaves a network.
fn masquerade_egress(network: IpNet) -> Vec<NftExpr> {
    let mut egress = match_cidr(Source, network, true);
    egress.extend(match_cidr(Destination, network, false));
    egress.push(NftExpr::Masquerade);
    egress
}

/// Rejects packets that are still addressed to a service CIDR after DNAT. No Service has their
/// port, and the client should not have to wait for a timeout.
fn add_service_cidr_rejects(
    transaction: &mut NftTransaction,
    chain: &'static str,
    cidrs: &ClusterCidrs,
    additional_cidrs: &[IpNet],
) {
    // The cluster DNS keeps its service IP after DNAT, so it is exempt.
    transaction.add_rule(
        chain,
        &[match_address(Destination, cidrs.dns), vec![NftExpr::Accept]].concat(),
    );
    for range in std::iter::once(&cidrs.services).chain(additional_cidrs) {
        let service = match_cidr(Destination, *range, true);
        for rule in reject_rules() {
            transaction.add_rule(chain, &[&service[..], &rule].concat());
        }
    }
}

fn changed_entry(change: &RulesetChange) -> &Entry {
    let (RulesetChange::Add(entry) | RulesetChange::Remove(entry)) = change;
    entry
}

/// Adds consecutive changes of one kind to the transaction.
fn add_change_group(transaction: &mut NftTransaction, family: IpFamily, group: &[RulesetChange]) {
    let Some(first) = group.first() else { return };
    let (set, scope) = elements::set_of(changed_entry(first));
    let set = scope.name(set);
    let elements = group
        .iter()
        .map(|change| elements::element(changed_entry(change)));
    let chains = group
        .iter()
        .filter_map(|change| match changed_entry(change) {
            Entry::Chain(_, chain) => Some(chain),
            _ => None,
        });

    // A chain must exist as long as an element refers to it.
    match first {
        RulesetChange::Add(_) => {
            for chain in chains {
                chains::add(transaction, family, chain);
            }
            transaction.add_elements(&set, elements);
        }
        RulesetChange::Remove(_) => {
            transaction.delete_elements(&set, elements);
            for chain in chains {
                transaction.delete_chain(&elements::chain_name(chain));
            }
        }
    }
}
