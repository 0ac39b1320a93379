//! Accept rules in the chains of other firewalls, such as the chains of Docker, ufw and firewalld.
//!
//! A packet must pass every base chain of a hook: an accept in our own table does not help if a chain of another
//! program drops forwarded packets. So [`FirewallExceptions`] inserts rules at the head of these chains, and restores
//! them when the other program reloads its rules. Each rule has a comment with the name of its owner.

mod legacy;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::future::BoxFuture;
use parking_lot::Mutex;

use crate::ndp::ICMPV6;
use crate::nfnetlink::{NetlinkError, Socket};
use crate::nftables::{
    self, BaseChain, FAMILY_INET, FAMILY_IPV4, FAMILY_IPV6, HeaderAddress, NftExpr, NftTransaction,
    REGISTER, RawRule, match_family, match_network, table_family,
};
use crate::{IpFamily, IpNet, NetError, netns};

/// Prefix of the names of our own tables.
const OWN_TABLES: &str = "orlop";
const ICMP: u8 = 1;

/// Chain that a packet must pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum FilterHook {
    /// Packets to this host.
    Input,
    /// Packets that this host forwards.
    Forward,
}

/// Transport protocol of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Transport {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

/// Condition of an accept rule.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Match {
    /// The packet comes from this network device.
    InputLink(String),
    /// The packet leaves through this network device.
    OutputLink(String),
    /// The source address is in this network.
    Source(IpNet),
    /// The destination address is in this network.
    Destination(IpNet),
    /// The packet goes to this port.
    Port(Transport, u16),
    /// The packet is ICMP or ICMPv6.
    Icmp,
    /// The packet mark has these bits.
    Mark(u32),
}

/// Rule that accepts packets which meet all conditions. It is for IPv4, unless a condition has an IPv6 network.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct AcceptRule {
    /// Chains that get the rule.
    pub hook: FilterHook,
    /// Conditions.
    pub matches: Vec<Match>,
}

/// Accept rules that one owner keeps in the chains of other firewalls.
#[derive(Clone, Debug)]
pub struct FirewallExceptions {
    netns: Option<PathBuf>,
    owner: String,
    rules: Vec<AcceptRule>,
    /// Last reported error. A permanent problem is logged only once.
    reported: Arc<Mutex<String>>,
}

// === impl FilterHook ===

impl FilterHook {
    fn number(self) -> u32 {
        match self {
            FilterHook::Input => 1,
            FilterHook::Forward => 2,
        }
    }
}

// === impl Transport ===

impl Transport {
    fn number(self) -> u8 {
        match self {
            Transport::Tcp => 6,
            Transport::Udp => 17,
        }
    }
}

// === impl AcceptRule ===

impl AcceptRule {
    fn family(&self) -> IpFamily {
        let is_ipv6 = |condition: &Match| {
            matches!(
                condition,
                Match::Source(IpNet::V6(_)) | Match::Destination(IpNet::V6(_))
            )
        };
        if self.matches.iter().any(is_ipv6) {
            IpFamily::V6
        } else {
            IpFamily::V4
        }
    }

    fn belongs_in(&self, chain: &BaseChain) -> bool {
        self.hook.number() == chain.hook
            && [FAMILY_INET, table_family(self.family())].contains(&chain.family)
    }
}

// === impl FirewallExceptions ===

impl FirewallExceptions {
    /// Defines the rules of `owner` in the network namespace at `netns` (`None`: the current one). The owner's name
    /// consists of letters, digits and hyphens.
    pub fn new(netns: Option<&Path>, owner: &str, rules: Vec<AcceptRule>) -> FirewallExceptions {
        let netns = netns.map(Path::to_owned);
        let owner = owner.to_owned();
        FirewallExceptions {
            netns,
            owner,
            rules,
            reported: Arc::default(),
        }
    }

    /// Returns whether `other` has the same rules.
    pub fn has_rules_of(&self, other: &FirewallExceptions) -> bool {
        self.rules == other.rules
    }

    /// Inserts the rules where they are missing. A failure is logged; the next call tries again.
    pub fn restore(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let this = self.clone();
            let outcome = tokio::task::spawn_blocking(move || this.apply()).await;
            let text = match outcome {
                Ok(Err(error)) => error.to_string(),
                _ => String::new(),
            };
            let mut reported = self.reported.lock();
            if !text.is_empty() && *reported != text {
                tracing::warn!("another firewall may block traffic of the cluster: {text}");
            }
            *reported = text;
        })
    }

    /// Inserts the rules where they are missing.
    ///
    /// # Errors
    /// If a chain cannot be changed. The others are changed nevertheless.
    pub fn apply(&self) -> Result<(), NetError> {
        self.in_netns(|| self.update_chains(&self.rules))
    }

    /// Removes the rules.
    ///
    /// # Errors
    /// If a chain cannot be changed. The others are changed nevertheless.
    pub fn remove(&self) -> Result<(), NetError> {
        self.in_netns(|| self.update_chains(&[]))
    }

    fn in_netns(&self, work: impl FnOnce() -> Result<(), NetError> + Send) -> Result<(), NetError> {
        netns::run_in(self.netns.as_deref(), work)
            .map_err(NetError::of("enter the network namespace"))?
    }

    fn update_chains(&self, rules: &[AcceptRule]) -> Result<(), NetError> {
        let failed = || NetError::of::<NetlinkError>("read the nf_tables rules");
        let socket = Socket::open().map_err(failed())?;
        let mut outcome = Ok(());
        for family in [FAMILY_IPV4, FAMILY_IPV6, FAMILY_INET] {
            for chain in nftables::base_chains(&socket, family).map_err(failed())? {
                if chain.kind == "filter" && !chain.table.starts_with(OWN_TABLES) {
                    outcome = outcome.and(self.update_chain(&socket, &chain, rules));
                }
            }
        }
        IpFamily::ALL.into_iter().fold(outcome, |outcome, family| {
            outcome.and(legacy::update(family, &self.owner, rules))
        })
    }

    fn update_chain(
        &self,
        socket: &Socket,
        chain: &BaseChain,
        rules: &[AcceptRule],
    ) -> Result<(), NetError> {
        let wanted: Vec<(String, &AcceptRule)> = comments(&self.owner, rules)
            .filter(|(_, rule)| rule.belongs_in(chain))
            .collect();
        let failed = || format!("change chain {} of table {}", chain.name, chain.table);
        let present = nftables::rules(socket, chain.family, &chain.table, &chain.name)
            .map_err(NetError::of(failed()))?;
        let own: Vec<&RawRule> = present
            .iter()
            .filter(|rule| contains(&rule.bytes, &owner_comment(&self.owner)))
            .collect();
        let complete = own.len() == wanted.len()
            && own
                .iter()
                .zip(&wanted)
                .all(|(rule, (comment, _))| contains(&rule.bytes, comment));
        if complete {
            return Ok(());
        }
        let mut transaction = NftTransaction::with_family(chain.family, &chain.table);
        for rule in own {
            transaction.delete_rule(&chain.name, rule.handle);
        }
        for (comment, rule) in wanted.iter().rev() {
            transaction.insert_rule(&chain.name, &expressions(rule, chain.family), comment);
        }
        transaction.commit_rules(socket).map_err(|error| match &error {
            // A table can belong to one process, which firewalld uses since version 2.1.
            NetlinkError::Refused { errno: nix::errno::Errno::EPERM, .. } => NetError::new(
                failed(),
                "its program does not allow changes; set NftablesTableOwner=no in /etc/firewalld/firewalld.conf",
            ),
            _ => NetError::of(failed())(error),
        })
    }
}

/// Returns the start of all comments of an owner.
fn owner_comment(owner: &str) -> String {
    format!("orlop/{owner}/")
}

/// Returns the rules with their comments. These have a hash of the rule, so that a saved or outdated one is replaced.
fn comments<'a>(
    owner: &str,
    rules: &'a [AcceptRule],
) -> impl Iterator<Item = (String, &'a AcceptRule)> {
    let owner = owner_comment(owner);
    rules.iter().enumerate().map(move |(number, rule)| {
        let mut hasher = DefaultHasher::new();
        rule.hash(&mut hasher);
        (
            format!("{owner}{number}/{:08x}", hasher.finish() as u32),
            rule,
        )
    })
}

/// Returns whether an encoded rule contains a comment. `nft` and the versions of `iptables` encode comments
/// differently, and rules that were saved and restored have the other form.
fn contains(rule: &[u8], comment: &str) -> bool {
    rule.windows(comment.len())
        .any(|part| part == comment.as_bytes())
}

/// Encodes a rule. Only expressions that `iptables-nft` can display are used: otherwise it refuses to work with the
/// whole table.
fn expressions(rule: &AcceptRule, family: u8) -> Vec<NftExpr> {
    let register = REGISTER;
    let mut list = Vec::new();
    if family == FAMILY_INET {
        list.extend(match_family(rule.family(), register));
    }
    let link_name = |name: &str| NftExpr::Equal {
        register,
        value: [name.as_bytes(), &[0]].concat(),
    };
    for condition in &rule.matches {
        match condition {
            Match::InputLink(name) => {
                list.extend([NftExpr::InputLink { register }, link_name(name)])
            }
            Match::OutputLink(name) => {
                list.extend([NftExpr::OutputLink { register }, link_name(name)])
            }
            // It only selects the IP family.
            Match::Source(network) if network.prefix_len() == 0 => {}
            Match::Source(network) => list.extend(match_network(
                *network,
                register,
                HeaderAddress::Source,
                true,
            )),
            Match::Destination(network) => list.extend(match_network(
                *network,
                register,
                HeaderAddress::Destination,
                true,
            )),
            Match::Mark(bits) => list.extend(nftables::match_mark(*bits)),
            Match::Icmp => {
                let protocol = if rule.family() == IpFamily::V6 {
                    ICMPV6
                } else {
                    ICMP
                };
                list.extend([
                    NftExpr::Protocol { register },
                    NftExpr::Equal {
                        register,
                        value: vec![protocol],
                    },
                ]);
            }
            Match::Port(transport, port) => {
                list.extend(nftables::match_ports(transport.number(), *port..=*port))
            }
        }
    }
    list.push(NftExpr::Accept);
    list
}
