//! The table `orlop-pods` of nf_tables: drops packets from pods that have any other source address
//! than the pod's own.
//!
//! Two sets have a pair of network device and address for each pod IP. The chain `source-addresses`
//! runs before conntrack, so forged packets cannot even create entries there. It also drops
//! neighbour discovery and router advertisements; ARP is off on the devices themselves. Without the
//! pair, everything from a pod is dropped.
//!
//! Further rules for pods belong into chains of their own in [`SourceFilter::fill`], which creates
//! the whole table in one transaction.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use hostnet::nfnetlink::{NetlinkError, Socket};
use hostnet::nftables::{
    self, Element, ElementValue, FAMILY_INET, Field, Fingerprint, HeaderAddress, Hook, MapType,
    NftExpr, NftTransaction, REGISTER, address_bytes, load_address, match_family,
};
use hostnet::{IpFamily, NetError, ipv4, netns};
use nix::errno::Errno;
use parking_lot::Mutex;

const TABLE: &str = "orlop-pods";
const CHAIN: &str = "source-addresses";
/// Priority of the hook (`NF_IP_PRI_RAW`): before conntrack.
const PRIORITY_RAW: i32 = -300;

/// Network device of a pod, and the pod's address.
pub type PodAddress = (String, IpAddr);

/// Source address filter in one network namespace.
pub struct SourceFilter {
    socket: Arc<Mutex<Socket>>,
    /// Fingerprint of the table that this filter has created.
    fingerprint: Option<Fingerprint>,
    /// Addresses of pods on the LAN, from which they answer their node.
    pub(crate) secondary: BTreeSet<PodAddress>,
}

impl SourceFilter {
    /// Opens a socket in the network namespace at `netns` (`None`: the current one).
    pub fn open(netns: Option<&Path>) -> Result<SourceFilter, NetError> {
        let opened = netns::run_in(netns, Socket::open)
            .map_err(NetError::of("enter the network namespace"))?;
        let socket = opened.map_err(NetError::of("open a netfilter netlink socket"))?;
        Ok(SourceFilter {
            socket: Arc::new(Mutex::new(socket)),
            fingerprint: None,
            secondary: BTreeSet::new(),
        })
    }

    /// Creates or replaces the table in one transaction, so that the filter is never off. Other
    /// programs cannot remove it while this filter exists.
    pub async fn replace(&mut self, mut pods: Vec<PodAddress>) -> Result<(), NetError> {
        pods.extend(self.secondary.iter().cloned());
        let replace = move |socket: &Socket| {
            nftables::replace_owned_table(socket, FAMILY_INET, TABLE, |table| {
                Self::fill(table, &pods)
            })?;
            Fingerprint::read(socket, FAMILY_INET, TABLE, CHAIN)
        };
        self.fingerprint = self.blocking(replace).await?;
        Ok(())
    }

    fn fill(transaction: &mut NftTransaction, pods: &[PodAddress]) {
        transaction.add_chain(
            CHAIN,
            Some(Hook {
                kind: "filter",
                number: 0,
                priority: PRIORITY_RAW,
            }),
        );
        let from_pod = [
            NftExpr::InputLink { register: REGISTER },
            // Compares only the prefix of the name.
            NftExpr::Equal {
                register: REGISTER,
                value: crate::LINK_PREFIX.as_bytes().to_vec(),
            },
        ];
        // With `route_localnet`, a pod could otherwise reach servers on the node's loopback
        // (CVE-2020-8558).
        let to_loopback =
            nftables::match_network(ipv4::LOOPBACK, REGISTER, HeaderAddress::Destination, true);
        let is_ipv4 = match_family(IpFamily::V4, REGISTER);
        transaction.add_rule(
            CHAIN,
            &[
                from_pod.as_slice(),
                &is_ipv4,
                &to_loopback,
                &[NftExpr::Drop],
            ]
            .concat(),
        );
        for (family, field) in [
            (IpFamily::V4, Field::Address),
            (IpFamily::V6, Field::Ipv6Address),
        ] {
            transaction.add_set(set(family), &[Field::LinkName, field], MapType::Set);
            transaction.add_elements(
                set(family),
                pods.iter().filter(|pod| family.has(pod.1)).map(element),
            );
            // The key consists of consecutive registers: 4 for the name, and the rest for the
            // address.
            let address = REGISTER + 4;
            let own_address = [
                load_address(family, address, HeaderAddress::Source),
                NftExpr::Lookup {
                    set: set(family).to_owned(),
                    key: REGISTER,
                    into: None,
                },
                NftExpr::Accept,
            ];
            transaction.add_rule(
                CHAIN,
                &[
                    from_pod.as_slice(),
                    &match_family(family, address),
                    &own_address,
                ]
                .concat(),
            );
        }
        transaction.add_rule(CHAIN, &[from_pod.as_slice(), &[NftExpr::Drop]].concat());
    }

    /// Lets a pod send from its address. Fails if the table does not exist.
    pub async fn add(&mut self, pod: &PodAddress) -> Result<(), NetError> {
        let mut transaction = NftTransaction::with_family(FAMILY_INET, TABLE);
        transaction.add_elements(set(IpFamily::of(pod.1)), std::iter::once(element(pod)));
        self.blocking(|socket| transaction.commit_rules(socket))
            .await
    }

    /// Lets a pod send from an address that is no pod IP, also after [`SourceFilter::replace`].
    pub async fn add_secondary(&mut self, pod: PodAddress) -> Result<(), NetError> {
        let is_new = self.secondary.insert(pod.clone());
        if is_new && self.fingerprint.is_some() {
            self.add(&pod).await
        } else {
            Ok(())
        }
    }

    /// Deletes a pod. Succeeds if it is unknown.
    pub async fn delete(&mut self, pod: &PodAddress) -> Result<(), NetError> {
        self.secondary.remove(pod);
        let mut transaction = NftTransaction::with_family(FAMILY_INET, TABLE);
        transaction.delete_elements(set(IpFamily::of(pod.1)), std::iter::once(element(pod)));
        self.blocking(|socket| match transaction.commit_rules(socket) {
            Err(NetlinkError::Refused {
                errno: Errno::ENOENT,
                ..
            }) => Ok(()),
            outcome => outcome,
        })
        .await
    }

    /// Returns whether the table is the one of [`SourceFilter::replace`]: before Linux 6.9, other
    /// programs can remove or replace it.
    pub async fn is_intact(&mut self) -> Result<bool, NetError> {
        let found = self
            .blocking(|socket| Fingerprint::read(socket, FAMILY_INET, TABLE, CHAIN))
            .await?;
        Ok(found.is_some() && found == self.fingerprint)
    }

    /// Removes the table. Succeeds if it does not exist.
    pub async fn remove(&mut self) -> Result<(), NetError> {
        self.blocking(|socket| nftables::remove_table(socket, FAMILY_INET, TABLE))
            .await
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Socket) -> Result<T, NetlinkError> + Send + 'static,
    ) -> Result<T, NetError> {
        let socket = Arc::clone(&self.socket);
        let work = move || work(&socket.lock());
        let outcome = tokio::task::spawn_blocking(work).await;
        let failed = "filter the source addresses of pods";
        outcome
            .map_err(NetError::of(failed))?
            .map_err(NetError::of(failed))
    }
}

fn set(family: IpFamily) -> &'static str {
    match family {
        IpFamily::V4 => "addresses",
        IpFamily::V6 => "ipv6-addresses",
    }
}

fn element((link, ip): &PodAddress) -> Element {
    let mut key = crate::fence::key(link);
    key.extend(address_bytes(*ip));
    (key, ElementValue::Nothing)
}
