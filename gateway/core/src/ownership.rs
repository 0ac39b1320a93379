//! Ownership of hostnames and ports (docs/adr/042-hostname-owners.md).
//!
//! Each Ingress, Gateway, ListenerSet and route has a [`Record`] of the names that it holds, in an annotation of the
//! Secret with its fragment. [`Owners`] indexes these records, and decides about further claims.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::fragment::Address;
use crate::model::Protocol;

/// Annotation of an object: the namespaces that may use its hostnames, separated by commas, or `*` for all.
pub const SHARE_ANNOTATION: &str = "orlop.dev/share-hostnames-with";
/// Annotation of the Secret with a fragment: its [`Record`], as JSON.
pub const RECORD_ANNOTATION: &str = "orlop.dev/gateway-claims";

/// Something that has an owner.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Name {
    /// DNS name or wildcard, on all ports.
    Hostname(String),
    /// Port of the nodes, with the protocol that it expects.
    Port(u16, Transport),
    /// Requests on a port of the nodes whose hostname has no owner.
    OtherHostnames(u16),
}

/// First bytes of a connection. All virtual hosts on a port must expect the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Transport {
    /// HTTP request.
    Http,
    /// TLS handshake.
    Tls,
    /// Any bytes.
    Tcp,
}

/// Use of a name by an object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Claim {
    /// Name.
    pub name: Name,
    /// UID of the Gateway that serves it; `None` for an Ingress.
    pub gateway: Option<String>,
    /// Address on which it is served.
    pub address: Address,
}

/// Object that claims names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Claimant {
    /// UID.
    pub uid: String,
    /// Namespace.
    pub namespace: String,
    /// Kind, namespace and name, for messages.
    pub description: String,
    /// Value of [`SHARE_ANNOTATION`].
    pub shared_with: String,
}

/// Claims of one object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// Object.
    pub claimant: Claimant,
    /// Granted claims, each with its rank. The lowest rank is the oldest.
    pub held: Vec<(Claim, i64)>,
    /// Refused names, each with the UID of the owner.
    pub refused: BTreeSet<(Name, String)>,
}

/// Granted claim.
#[derive(Clone, Debug)]
struct Holding {
    claimant: Claimant,
    claim: Claim,
    rank: i64,
}

/// Holders of all names.
#[derive(Debug, Default)]
pub struct Owners {
    holdings: BTreeMap<Name, Vec<Holding>>,
    /// UIDs of the objects that have a record.
    claimants: BTreeSet<String>,
    highest_rank: i64,
}

/// Returns the oldest rival in the first level that has one, unless an object of its namespace allows the claim.
fn refusal<'a>(
    levels: impl IntoIterator<Item = Vec<&'a Holding>>,
    namespace: &str,
    gateway: Option<&str>,
    is_rival: &dyn Fn(&Holding) -> bool,
) -> Option<&'a Holding> {
    for level in levels {
        let Some(&owner) = level.iter().filter(|each| is_rival(each)).min_by_key(|each| each.age()) else {
            continue;
        };
        let mut of_owner = level.iter().filter(|each| each.claimant.namespace == owner.claimant.namespace);
        let is_allowed = of_owner.any(|each| each.admits(namespace) || each.has_gateway(gateway));
        return (!is_allowed).then_some(owner);
    }
    None
}

// === impl Name ===

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Name::Hostname(hostname) => write!(f, "the hostname {hostname}"),
            Name::Port(port, _) => write!(f, "port {port}"),
            Name::OtherHostnames(port) => write!(f, "port {port} without a hostname"),
        }
    }
}

impl Name {
    /// Returns the names that a virtual host needs.
    pub fn of_host(hostname: &str, port: u16, protocol: &Protocol) -> [Name; 2] {
        let hostname = if hostname.is_empty() {
            Name::OtherHostnames(port)
        } else {
            Name::Hostname(hostname.to_owned())
        };
        [Name::Port(port, Transport::of(protocol)), hostname]
    }
}

// === impl Transport ===

impl Transport {
    /// Returns the transport of a protocol.
    pub fn of(protocol: &Protocol) -> Transport {
        match protocol {
            Protocol::Http(_) => Transport::Http,
            Protocol::Https(..) | Protocol::TlsPassthrough(_) | Protocol::TlsTerminate(..) => Transport::Tls,
            Protocol::Tcp(_) => Transport::Tcp,
        }
    }
}

// === impl Claim ===

impl Claim {
    /// Returns whether the claim is served on the addresses of the nodes.
    pub fn is_on_nodes(&self) -> bool {
        !matches!(self.address, Address::Floating(_))
    }

    /// Returns whether connections for one claim can arrive at a socket of the other.
    fn shares_address_with(&self, other: &Claim) -> bool {
        // The socket for all addresses also gets the connections to a floating one, on the ports that it lacks.
        let has_all = [self.address, other.address].contains(&Address::All);
        self.address == other.address
            || has_all
                && (matches!(self.name, Name::Hostname(_)) || self.is_on_nodes() && other.is_on_nodes())
    }
}

// === impl Holding ===

impl Holding {
    fn age(&self) -> (i64, &str) {
        (self.rank, &self.claimant.namespace)
    }

    /// Returns whether the holder's namespace is `namespace`, or shares its hostnames with it.
    fn admits(&self, namespace: &str) -> bool {
        let mut shared_with = self.claimant.shared_with.split(',').map(str::trim);
        self.claimant.namespace == namespace || shared_with.any(|each| each == "*" || each == namespace)
    }

    /// Returns whether both claims are served by one Gateway, whose `allowedRoutes` decide then.
    fn has_gateway(&self, gateway: Option<&str>) -> bool {
        gateway.is_some() && self.claim.gateway.as_deref() == gateway
    }
}

// === impl Owners ===

impl Owners {
    /// Adds the claims that an object holds.
    pub fn add(&mut self, record: &Record) {
        self.claimants.insert(record.claimant.uid.clone());
        for (claim, rank) in &record.held {
            self.hold(&record.claimant, claim, *rank);
        }
    }

    /// Returns whether an object has a record, which means that Orlop serves it.
    pub fn has_record(&self, uid: &str) -> bool {
        self.claimants.contains(uid)
    }

    /// Returns the lowest rank that is above all granted ones.
    pub fn next_rank(&self) -> i64 {
        self.highest_rank.saturating_add(1)
    }

    /// Grants a claim and returns its rank. That is the rank with which the namespace holds the name, or else `rank`.
    ///
    /// # Errors
    /// The owner, if it does not allow the claim.
    pub fn claim(&mut self, claimant: &Claimant, claim: &Claim, rank: i64) -> Result<i64, Claimant> {
        let rank = self.rank_of(&claimant.namespace, &claim.name).unwrap_or(rank);
        let age = (rank, &*claimant.namespace);
        let is_rival = |other: &Holding| other.age() < age && other.claim.shares_address_with(claim);
        let (namespace, gateway) = (&*claimant.namespace, claim.gateway.as_deref());
        let owner = match &claim.name {
            Name::Hostname(hostname) => refusal(self.covering(hostname), namespace, gateway, &is_rival),
            Name::Port(port, transport) => {
                let others = [Transport::Http, Transport::Tls, Transport::Tcp].into_iter();
                let others = others.filter(|other| other != transport);
                let holdings = others.flat_map(|other| self.holders(&Name::Port(*port, other)));
                holdings.filter(|other| other.claimant.uid != claimant.uid).find(|other| is_rival(other))
            }
            // All Ingresses share one virtual host for these requests.
            Name::OtherHostnames(_) => {
                let is_rival = |other: &Holding| is_rival(other) && other.claim.gateway != claim.gateway;
                refusal([Vec::from_iter(self.holders(&claim.name))], namespace, gateway, &is_rival)
            }
        };
        if let Some(owner) = owner {
            return Err(owner.claimant.clone());
        }
        self.hold(claimant, claim, rank);
        Ok(rank)
    }

    /// Returns the owner because of which a namespace gets no certificate for a hostname. `gateway` is the UID of the
    /// Gateway that asks for it. Addresses do not matter: a certificate is valid on all.
    pub fn certificate_refusal(
        &self,
        namespace: &str,
        gateway: Option<&str>,
        hostname: &str,
    ) -> Option<&Claimant> {
        let rank = self.rank_of(namespace, &Name::Hostname(hostname.to_owned())).unwrap_or(i64::MAX);
        let is_older = |other: &Holding| other.age() < (rank, namespace);
        let owner = refusal(self.covering(hostname), namespace, gateway, &is_older).or_else(|| {
            let domain = hostname.strip_prefix("*.")?;
            let is_covered = |name: &Name| {
                matches!(name, Name::Hostname(name) if name.split_once('.').is_some_and(|it| it.1 == domain))
            };
            let mut covered = self.holdings.iter().filter(|(name, _)| is_covered(name));
            covered.find_map(|(_, all)| refusal([Vec::from_iter(all)], namespace, gateway, &is_older))
        });
        owner.map(|owner| &owner.claimant)
    }

    fn holders(&self, name: &Name) -> std::slice::Iter<'_, Holding> {
        self.holdings.get(name).map_or(&[][..], Vec::as_slice).iter()
    }

    fn rank_of(&self, namespace: &str, name: &Name) -> Option<i64> {
        self.holders(name).filter(|each| each.claimant.namespace == namespace).map(|each| each.rank).min()
    }

    fn hold(&mut self, claimant: &Claimant, claim: &Claim, rank: i64) {
        self.highest_rank = self.highest_rank.max(rank);
        let holdings = self.holdings.entry(claim.name.clone()).or_default();
        holdings.retain(|each| each.claimant.uid != claimant.uid || each.claim != *claim);
        holdings.push(Holding { claimant: claimant.clone(), claim: claim.clone(), rank });
    }

    /// Returns the holders of a hostname, and then those of each wildcard that matches it, the most specific first.
    fn covering(&self, hostname: &str) -> Vec<Vec<&Holding>> {
        let mut levels = vec![Vec::from_iter(self.holders(&Name::Hostname(hostname.to_owned())))];
        for (labels, (dot, _)) in hostname.match_indices('.').enumerate() {
            let holders = self.holders(&Name::Hostname(format!("*{}", &hostname[dot..])));
            // The wildcard of an Ingress stands for one label.
            levels.push(holders.filter(|each| labels == 0 || each.claim.gateway.is_some()).collect());
        }
        levels
    }
}
