//! Ownership of hostnames and ports (docs/adr/042-hostname-owners.md).
//!
//! Each Ingress, Gateway, ListenerSet and route has a [`Record`] of the names that it holds, in an
//! annotation of the Secret with its fragment. [`Owners`] indexes these records, and decides about
//! further claims.
//!
//! - A *name* ([`Name`]) is a hostname or a port.
//! - An object, the *claimant*, makes a [`Claim`] for each name that it wants to serve. Once the
//!   claim is granted, the object is a *holder* of the name.
//! - The *rank* of a claim orders it by age: the lowest rank is the oldest. Claims of one namespace
//!   for the same name share their rank.
//! - A *rival* of a claim is an older holder of the same name, or of a wildcard that matches it.
//! - The oldest rival is the *owner*. It keeps other namespaces from using the name, unless it
//!   lists them in [`SHARE_ANNOTATION`] or uses the same Gateway.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::fragment::Address;
use crate::model::Protocol;

/// Annotation of an object: the namespaces that may use its hostnames, separated by commas, or `*`
/// for all.
pub const SHARE_ANNOTATION: &str = "orlop.dev/share-hostnames-with";
/// Annotation of the Secret with a fragment: its [`Record`], as JSON.
pub const RECORD_ANNOTATION: &str = "orlop.dev/gateway-claims";

/// Top-level domains that are not in the public DNS. A wildcard such as `*.internal` owns the names
/// below it, whereas `*.com` does not.
pub const PRIVATE_DOMAINS: [&str; 9] = [
    "corp",
    "example",
    "home",
    "internal",
    "invalid",
    "lan",
    "local",
    "localhost",
    "test",
];

/// Start of the types of a load balancer's conditions for single ports; see [`port_condition`].
pub const PORT_CONDITION_PREFIX: &str = "orlop.dev/Port-";

/// Returns the type of the condition whose transition time says since when a load balancer has a
/// port of the nodes.
pub fn port_condition(protocol: &str, port: i32) -> String {
    format!("{PORT_CONDITION_PREFIX}{port}-{protocol}")
}

/// Something that has an owner.
#[derive(
    Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, derive_more::Display,
)]
pub enum Name {
    /// DNS name or wildcard, on all ports.
    #[display("the hostname {_0}")]
    Hostname(String),
    /// Wildcard in `spec.tls` of an Ingress. It is never refused and gets no requests: many
    /// namespaces can have a copy of one certificate. Its rank decides who may order such a
    /// certificate.
    #[display("the hostname {_0}")]
    TlsWildcard(String),
    /// Port of the nodes, with the protocol that it expects.
    #[display("port {_0}")]
    Port(u16, Transport),
    /// Requests on a port of the nodes whose hostname has no owner.
    #[display("port {_0} without a hostname")]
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
    /// Port on which it is served. `None` while it is not.
    pub port: Option<u16>,
}

/// Reason why a claim is refused, with the object that has the name.
#[derive(Clone, Debug)]
pub enum Conflict {
    /// The owner is in another namespace, and does not allow the claim.
    Namespace(Claimant),
    /// The owner uses the port with another protocol.
    Protocol(Claimant),
    /// The owner holds the name on the same port, and only one of the two objects is an Ingress.
    /// Their routes cannot be combined.
    Kind(Claimant),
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
    /// Ports of the nodes that the object uses, each with the time since which any Ingress or
    /// Gateway has used it without a break, in seconds since 1970.
    pub ports_since: Vec<(u16, i64)>,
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

/// Returns the owner that does not allow a claim. `levels` has the holders of a name and of the
/// wildcards that match it, the most specific first.
///
/// The oldest rival of all levels decides first. If it allows the claim, so must the oldest rival
/// of the more specific levels, and so on. A rival that these older owners do not allow has no say.
fn refusing_owner<'a>(
    mut levels: &[Vec<&'a Holding>],
    namespace: &str,
    gateway: Option<&str>,
    is_rival: &dyn Fn(&Holding) -> bool,
) -> Option<&'a Holding> {
    // For each owner that has allowed the claim so far, the holdings of its namespace.
    let mut older_owners: Vec<Vec<&Holding>> = Vec::new();
    loop {
        // Find the oldest rival that all older owners allow.
        let mut rivals = Vec::new();
        for (level, holdings) in levels.iter().enumerate() {
            for &holding in holdings {
                let rival_namespace = &holding.claimant.namespace;
                let rival_gateway = holding.claim.gateway.as_deref();
                if is_rival(holding)
                    && older_owners
                        .iter()
                        .all(|owner| any_allows(owner, rival_namespace, rival_gateway))
                {
                    rivals.push((level, holding));
                }
            }
        }
        let (level, owner) = rivals
            .into_iter()
            .min_by_key(|(_, rival)| rival.seniority_key())?;
        if owner.claimant.namespace == namespace {
            return None;
        }

        // Any object in the owner's namespace can allow the claim, on this or a more specific
        // level.
        let owner_holdings: Vec<&Holding> = levels[..=level]
            .iter()
            .flatten()
            .copied()
            .filter(|holding| holding.claimant.namespace == owner.claimant.namespace)
            .collect();
        if !any_allows(&owner_holdings, namespace, gateway) {
            return Some(owner);
        }

        older_owners.push(owner_holdings);
        levels = &levels[..level];
    }
}

/// Returns whether any of the holdings allows a claim from this namespace and Gateway.
fn any_allows(holdings: &[&Holding], namespace: &str, gateway: Option<&str>) -> bool {
    holdings
        .iter()
        .any(|holding| holding.admits(namespace) || holding.has_gateway(gateway))
}

// === impl Name ===

impl Name {
    /// Returns the names that a virtual host needs.
    pub fn of_host(hostname: &str, port: u16, protocol: &Protocol) -> [Name; 2] {
        let hostname = if hostname.is_empty() {
            Name::OtherHostnames(port)
        } else {
            Name::Hostname(hostname.to_owned())
        };
        [
            Name::Port(port, Transport::from_protocol(protocol)),
            hostname,
        ]
    }
}

// === impl Transport ===

impl Transport {
    /// Returns the transport of a protocol.
    pub fn from_protocol(protocol: &Protocol) -> Transport {
        match protocol {
            Protocol::Http(_) => Transport::Http,
            Protocol::Https(..) | Protocol::TlsPassthrough(_) | Protocol::TlsTerminate(..) => {
                Transport::Tls
            }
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
        if self.address == other.address {
            return true;
        }
        if self.address != Address::All && other.address != Address::All {
            return false;
        }

        // The wildcard socket also receives the connections to a floating address, on ports for
        // which that address has no socket. So hostnames overlap even with floating addresses.
        matches!(self.name, Name::Hostname(_)) || (self.is_on_nodes() && other.is_on_nodes())
    }
}

// === impl Holding ===

impl Holding {
    /// Returns the key that sorts holdings from oldest to newest. The namespace breaks ties.
    fn seniority_key(&self) -> (i64, &str) {
        (self.rank, &self.claimant.namespace)
    }

    /// Returns whether the holder's namespace is `namespace`, or shares its hostnames with it.
    fn admits(&self, namespace: &str) -> bool {
        let mut shared_with = self.claimant.shared_with.split(',').map(str::trim);
        self.claimant.namespace == namespace
            || shared_with.any(|allowed| allowed == "*" || allowed == namespace)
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
            self.add_holding(&record.claimant, claim, *rank);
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

    /// Grants a claim and returns its rank. That is the rank with which the namespace holds the
    /// name, or else `rank`.
    ///
    /// # Errors
    /// Returns a [`Conflict`] if another object holds the name and does not allow this claim.
    pub fn claim(
        &mut self,
        claimant: &Claimant,
        claim: &Claim,
        rank: i64,
    ) -> Result<i64, Conflict> {
        let rank = self
            .rank_of(&claimant.namespace, &claim.name)
            .unwrap_or(rank);
        let seniority_key = (rank, &*claimant.namespace);
        let is_rival = |other: &Holding| {
            other.seniority_key() < seniority_key && other.claim.shares_address_with(claim)
        };
        let namespace = &*claimant.namespace;
        let gateway = claim.gateway.as_deref();

        let owner = match &claim.name {
            Name::Hostname(hostname) => refusing_owner(
                &self.holders_by_level(hostname),
                namespace,
                gateway,
                &is_rival,
            ),
            Name::TlsWildcard(_) => None,
            Name::Port(port, transport) => {
                let other_transports =
                    [Transport::Http, Transport::Tls, Transport::Tcp].into_iter();
                let other_transports = other_transports.filter(|other| other != transport);
                let holdings =
                    other_transports.flat_map(|other| self.holders(&Name::Port(*port, other)));
                holdings
                    .filter(|other| other.claimant.uid != claimant.uid)
                    .find(|other| is_rival(other))
            }
            // Claims with the same Gateway are no rivals. Neither are two Ingresses, because all
            // Ingresses share one virtual host for these requests.
            Name::OtherHostnames(_) => {
                let is_rival =
                    |other: &Holding| is_rival(other) && other.claim.gateway != claim.gateway;
                refusing_owner(
                    &[self.holders(&claim.name).collect()],
                    namespace,
                    gateway,
                    &is_rival,
                )
            }
        };
        if let Some(owner) = owner {
            let owner = owner.claimant.clone();
            return match claim.name {
                Name::Port(..) => Err(Conflict::Protocol(owner)),
                _ => Err(Conflict::Namespace(owner)),
            };
        }
        if let Some(other) = self.holder_of_other_kind(claimant, claim) {
            return Err(Conflict::Kind(other.claimant.clone()));
        }

        self.add_holding(claimant, claim, rank);
        Ok(rank)
    }

    /// Returns the first Ingress with the wildcard for a hostname, if its rank is lower than
    /// `rank`.
    pub fn older_ingress_wildcard(&self, hostname: &str, rank: i64) -> Option<&Claimant> {
        // Level 1 contains the holders of the wildcard that replaces the first label.
        let holders = self
            .holders_by_level(hostname)
            .into_iter()
            .nth(1)?
            .into_iter();
        let older =
            holders.filter(|holding| holding.claim.gateway.is_none() && holding.rank < rank);
        older
            .min_by_key(|holding| holding.seniority_key())
            .map(|holding| &holding.claimant)
    }

    /// Returns the rank with which a namespace holds a name of a certificate.
    pub fn certificate_rank(&self, namespace: &str, hostname: &str) -> Option<i64> {
        let names = [
            Name::Hostname(hostname.to_owned()),
            Name::TlsWildcard(hostname.to_owned()),
        ];
        names
            .iter()
            .filter_map(|name| self.rank_of(namespace, name))
            .min()
    }

    /// Returns the owner because of which a namespace gets no certificate for a hostname. `gateway`
    /// is the UID of the Gateway that asks for it. Addresses do not matter: a certificate is valid
    /// on all.
    pub fn certificate_refusal(
        &self,
        namespace: &str,
        gateway: Option<&str>,
        hostname: &str,
    ) -> Option<&Claimant> {
        let rank = self
            .certificate_rank(namespace, hostname)
            .unwrap_or(i64::MAX);
        let is_older = |other: &Holding| other.seniority_key() < (rank, namespace);
        if let Some(owner) = refusing_owner(
            &self.holders_by_level(hostname),
            namespace,
            gateway,
            &is_older,
        ) {
            return Some(&owner.claimant);
        }

        // A wildcard certificate is also valid for each name directly below its domain, so the
        // owners of these names must allow it too.
        let domain = hostname.strip_prefix("*.")?;
        for (name, holdings) in &self.holdings {
            let Name::Hostname(name) = name else {
                continue;
            };
            if name
                .split_once('.')
                .is_none_or(|(_, parent)| parent != domain)
            {
                continue;
            }

            let levels = [holdings.iter().collect()];
            if let Some(owner) = refusing_owner(&levels, namespace, gateway, &is_older) {
                return Some(&owner.claimant);
            }
        }
        None
    }

    /// Returns the Ingress that keeps a Gateway from using a name on a port of the nodes, or the
    /// reverse.
    ///
    /// Ranks cannot decide this, because they belong to namespaces. Instead, the current holder
    /// keeps the name. If both already hold it, the Gateway wins.
    fn holder_of_other_kind(&self, claimant: &Claimant, claim: &Claim) -> Option<&Holding> {
        let is_gateway = claim.gateway.is_some();
        let is_exempt = match claim.name {
            Name::Hostname(_) => {
                is_gateway
                    && self.holders(&claim.name).any(|holding| {
                        holding.claimant.uid == claimant.uid && holding.claim == *claim
                    })
            }
            // The default backend of an Ingress must not displace a Gateway's listener without a
            // hostname, and with it all routes of that listener.
            Name::OtherHostnames(_) => is_gateway,
            _ => true,
        };
        if is_exempt || claim.port.is_none() || !claim.is_on_nodes() {
            return None;
        }

        self.holders(&claim.name)
            .find(|Holding { claim: other, .. }| {
                other.gateway.is_some() != is_gateway
                    && other.port == claim.port
                    && other.is_on_nodes()
            })
    }

    fn holders(&self, name: &Name) -> std::slice::Iter<'_, Holding> {
        self.holdings
            .get(name)
            .map(Vec::as_slice)
            .unwrap_or_default()
            .iter()
    }

    fn rank_of(&self, namespace: &str, name: &Name) -> Option<i64> {
        self.holders(name)
            .filter(|holding| holding.claimant.namespace == namespace)
            .map(|holding| holding.rank)
            .min()
    }

    fn add_holding(&mut self, claimant: &Claimant, claim: &Claim, rank: i64) {
        self.highest_rank = self.highest_rank.max(rank);
        let holdings = self.holdings.entry(claim.name.clone()).or_default();
        holdings.retain(|holding| holding.claimant.uid != claimant.uid || holding.claim != *claim);
        holdings.push(Holding {
            claimant: claimant.clone(),
            claim: claim.clone(),
            rank,
        });
    }

    /// Returns the holders by *level*: first the holders of the hostname itself, and then the
    /// holders of each matching wildcard, the most specific first.
    fn holders_by_level(&self, hostname: &str) -> Vec<Vec<&Holding>> {
        let exact_holders = self.holders(&Name::Hostname(hostname.to_owned()));
        let mut levels = vec![exact_holders.collect()];

        for (extra_labels, (dot, _)) in hostname.match_indices('.').enumerate() {
            let domain = &hostname[dot + 1..];
            if !domain.contains('.') && !PRIVATE_DOMAINS.contains(&domain) {
                break;
            }
            let holders = self.holders(&Name::Hostname(format!("*.{domain}")));
            // The wildcard of an Ingress stands for one label.
            levels.push(
                holders
                    .filter(|holding| extra_labels == 0 || holding.claim.gateway.is_some())
                    .collect(),
            );
        }
        levels
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Claims a hostname for a Gateway with the address `192.0.2.HOST`, or for an Ingress if `host`
    /// is 0.
    fn claim(
        owners: &mut Owners,
        namespace: &str,
        shared_with: &str,
        hostname: &str,
        host: u8,
    ) -> bool {
        let uid = format!("{namespace}{hostname}{host}");
        let shared_with = shared_with.to_owned();
        let claimant = Claimant {
            uid,
            namespace: namespace.into(),
            shared_with,
            ..Claimant::default()
        };
        let claim = Claim {
            name: Name::Hostname(hostname.into()),
            gateway: (host > 0).then(|| host.to_string()),
            address: if host > 0 {
                Address::Floating([192, 0, 2, host].into())
            } else {
                Address::All
            },
            port: None,
        };
        owners.claim(&claimant, &claim, owners.next_rank()).is_ok()
    }

    #[test]
    fn gateway_on_another_address_gets_no_rights_below_an_older_wildcard() {
        let mut owners = Owners::default();
        assert!(claim(&mut owners, "infra", "guest", "*.example.com", 1));
        for hostname in ["*.a.example.com", "api.example.com"] {
            assert!(claim(&mut owners, "evil", "*", hostname, 2));
        }
        for (namespace, hostname, expected) in [
            ("evil", "x.a.example.com", false),
            ("accomplice", "api.example.com", false),
            ("infra", "api.example.com", true),
            ("guest", "x.a.example.com", true),
        ] {
            let gets_certificate = owners
                .certificate_refusal(namespace, None, hostname)
                .is_none();
            let is_granted = claim(&mut owners, namespace, "", hostname, 0);
            assert_eq!(
                (gets_certificate, is_granted),
                (expected, expected),
                "{namespace} {hostname}"
            );
        }
    }

    #[test]
    fn guest_of_a_wildcard_owns_its_name_against_other_guests() {
        let mut owners = Owners::default();
        assert!(claim(&mut owners, "infra", "*", "*.example.com", 0));
        for (namespace, expected) in [("first", true), ("second", false), ("infra", true)] {
            assert_eq!(
                claim(&mut owners, namespace, "", "a.example.com", 0),
                expected,
                "{namespace}"
            );
        }
    }

    #[test]
    fn wildcard_of_a_public_top_level_domain_owns_only_itself() {
        let mut owners = Owners::default();
        assert!(
            claim(&mut owners, "evil", "", "*.com", 1)
                && claim(&mut owners, "evil", "", "*.internal", 1)
        );
        for (hostname, expected) in [
            ("shop.com", true),
            ("a.b.com", true),
            ("*.com", false),
            ("a.internal", false),
        ] {
            assert_eq!(
                claim(&mut owners, "shop", "", hostname, 0),
                expected,
                "{hostname}"
            );
        }
    }
}
