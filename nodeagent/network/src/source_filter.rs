//! The table `orlop-pods` of nf_tables: drops packets from pods that have any other source address than the pod's own.
//!
//! The set `addresses` has a pair of network device and address for each pod. The chain `source-addresses` runs before
//! conntrack, so forged packets cannot even create entries there. It also drops IPv6, because pods have no IPv6
//! address; ARP is off on the devices themselves. Without the pair, everything from a pod is dropped.
//!
//! Further rules for pods belong into chains of their own in [`SourceFilter::fill`], which creates the whole table
//! in one transaction.

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use hostnet::nfnetlink::{NetlinkError, Socket};
use hostnet::nftables::{
    self, Element, ElementValue, FAMILY_INET, Field, Fingerprint, Hook, MapType, NftExpr, NftTransaction,
    REGISTER,
};
use hostnet::{NetError, ipv4, netns};
use nix::errno::Errno;
use parking_lot::Mutex;

const TABLE: &str = "orlop-pods";
const ADDRESSES: &str = "addresses";
const CHAIN: &str = "source-addresses";
/// Priority of the hook (`NF_IP_PRI_RAW`): before conntrack.
const PRIORITY_RAW: i32 = -300;
const LINK_NAME_BYTES: usize = 16;
const ADDRESS_BYTES: usize = 4;
const NFPROTO_IPV4: u8 = 2;
/// Offset of the source address in the IPv4 header.
const SOURCE: u32 = 12;
const DESTINATION: u32 = 16;

/// Network device of a pod, and the pod's address.
pub type PodAddress = (String, Ipv4Addr);

/// Source address filter in one network namespace.
pub struct SourceFilter {
    socket: Arc<Mutex<Socket>>,
    /// Fingerprint of the table that this filter has created.
    fingerprint: Option<Fingerprint>,
}

impl SourceFilter {
    /// Opens a socket in the network namespace at `netns` (`None`: the current one).
    pub fn open(netns: Option<&Path>) -> Result<SourceFilter, NetError> {
        let opened =
            netns::run_in(netns, Socket::open).map_err(NetError::of("enter the network namespace"))?;
        let socket = opened.map_err(NetError::of("open a netfilter netlink socket"))?;
        Ok(SourceFilter { socket: Arc::new(Mutex::new(socket)), fingerprint: None })
    }

    /// Creates or replaces the table in one transaction, so that the filter is never off. Other programs cannot remove
    /// it while this filter exists.
    pub async fn replace(&mut self, pods: Vec<PodAddress>) -> Result<(), NetError> {
        let replace = move |socket: &Socket| {
            nftables::replace_owned_table(socket, FAMILY_INET, TABLE, |table| Self::fill(table, &pods))?;
            Fingerprint::read(socket, FAMILY_INET, TABLE, CHAIN)
        };
        self.fingerprint = self.blocking(replace).await?;
        Ok(())
    }

    fn fill(transaction: &mut NftTransaction, pods: &[PodAddress]) {
        transaction.add_set(ADDRESSES, &[Field::LinkName, Field::Address], MapType::Set);
        transaction.add_elements(ADDRESSES, pods.iter().map(element));
        transaction.add_chain(CHAIN, Some(Hook { kind: "filter", number: 0, priority: PRIORITY_RAW }));
        let from_pod = [
            NftExpr::InputLink { register: REGISTER },
            // Compares only the prefix of the name.
            NftExpr::Equal { register: REGISTER, value: crate::LINK_PREFIX.as_bytes().to_vec() },
        ];
        // The key consists of consecutive registers: 4 for the name, 1 for the address.
        let address = REGISTER + 4;
        let own_address = [
            NftExpr::Family { register: address },
            NftExpr::Equal { register: address, value: vec![NFPROTO_IPV4] },
            NftExpr::NetworkHeader { register: address, offset: SOURCE, length: ADDRESS_BYTES as u32 },
            NftExpr::Lookup { set: ADDRESSES.to_owned(), key: REGISTER, into: None },
            NftExpr::Accept,
        ];
        // With `route_localnet`, a pod could otherwise reach servers on the node's loopback (CVE-2020-8558).
        let to_loopback = nftables::match_network(ipv4::LOOPBACK, REGISTER, DESTINATION, true);
        transaction.add_rule(CHAIN, &[from_pod.as_slice(), &to_loopback, &[NftExpr::Drop]].concat());
        transaction.add_rule(CHAIN, &[from_pod.as_slice(), own_address.as_slice()].concat());
        transaction.add_rule(CHAIN, &[from_pod.as_slice(), &[NftExpr::Drop]].concat());
    }

    /// Lets a pod send from its address. Fails if the table does not exist.
    pub async fn add(&mut self, pod: &PodAddress) -> Result<(), NetError> {
        let mut transaction = NftTransaction::with_family(FAMILY_INET, TABLE);
        transaction.add_elements(ADDRESSES, std::iter::once(element(pod)));
        self.blocking(|socket| transaction.commit_rules(socket)).await
    }

    /// Deletes a pod. Succeeds if it is unknown.
    pub async fn delete(&mut self, pod: &PodAddress) -> Result<(), NetError> {
        let mut transaction = NftTransaction::with_family(FAMILY_INET, TABLE);
        transaction.delete_elements(ADDRESSES, std::iter::once(element(pod)));
        self.blocking(|socket| match transaction.commit_rules(socket) {
            Err(NetlinkError::Refused { errno: Errno::ENOENT, .. }) => Ok(()),
            outcome => outcome,
        })
        .await
    }

    /// Returns whether the table is the one of [`SourceFilter::replace`]: before Linux 6.9, other programs can remove
    /// or replace it.
    pub async fn is_intact(&mut self) -> Result<bool, NetError> {
        let found = self.blocking(|socket| Fingerprint::read(socket, FAMILY_INET, TABLE, CHAIN)).await?;
        Ok(found.is_some() && found == self.fingerprint)
    }

    /// Removes the table. Succeeds if it does not exist.
    pub async fn remove(&mut self) -> Result<(), NetError> {
        self.blocking(|socket| nftables::remove_table(socket, FAMILY_INET, TABLE)).await
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Socket) -> Result<T, NetlinkError> + Send + 'static,
    ) -> Result<T, NetError> {
        let socket = Arc::clone(&self.socket);
        let work = move || work(&socket.lock());
        let outcome = tokio::task::spawn_blocking(work).await;
        let failed = "filter the source addresses of pods";
        outcome.map_err(NetError::of(failed))?.map_err(NetError::of(failed))
    }
}

fn element((link, ip): &PodAddress) -> Element {
    let mut key = link.as_bytes().to_vec();
    key.resize(LINK_NAME_BYTES, 0);
    key.extend_from_slice(&ip.octets());
    (key, ElementValue::Nothing)
}
