//! The table `orlop-fence` of nf_tables: drops all packets from and to a guarded pod, unless it has
//! a lease (ADR 076).
//!
//! The set `guarded` has the network devices of these pods. A lease is an element of the set
//! `leased`, with a timeout, so the kernel ends it without an agent. The rules use neither
//! addresses nor conntrack: they also apply to established connections, to both IP families, and to
//! the processes of the node.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use cri::fence::{PodAccess, PodFence};
use hostnet::nfnetlink::{NetlinkError, Socket};
use hostnet::nftables::{
    self, ElementValue, FAMILY_INET, Field, Fingerprint, Hook, MapType, NftExpr, NftTransaction,
    REGISTER,
};
use hostnet::{NetError, netns};
use parking_lot::Mutex;

const TABLE: &str = "orlop-fence";
const FROM_PODS: &str = "from-pods";
const GUARDED: &str = "guarded";
const LEASED: &str = "leased";
/// Shortest timeout. The kernel rounds down to its ticks, and an element with a timeout of zero
/// never expires.
const MIN_TIMEOUT: Duration = Duration::from_millis(100);
/// Duration of a transaction after which it is repeated: its delay has made the leases longer.
const MAX_DELAY: Duration = Duration::from_secs(1);
const FAILED: &str =
    "isolate pods, which needs nf_tables with the family inet and timeouts in sets";

/// End of the lease of each guarded network device, by its key in the sets.
type Deadlines = BTreeMap<Vec<u8>, Option<Instant>>;

/// Guard of the pods in one network namespace. All methods block.
#[derive(Debug)]
pub(crate) struct Fence(Mutex<State>);

#[derive(Debug)]
struct State {
    socket: Socket,
    /// UID of the pod of each network device, by its key.
    links: BTreeMap<Vec<u8>, String>,
    /// Access of the pods by UID. Until they are known, the table of an earlier agent stays as it
    /// is.
    pods: Option<BTreeMap<String, PodAccess>>,
    inherited: Deadlines,
    /// Contents of the table, if they are known.
    written: Option<Deadlines>,
    fingerprint: Option<Fingerprint>,
    is_supported: bool,
}

// === impl Fence ===

impl Fence {
    /// Opens a socket in the network namespace at `netns`. `links` are the existing devices, with
    /// the UIDs of their pods.
    pub(crate) fn open(
        netns: Option<&Path>,
        links: &[(String, String)],
    ) -> Result<Fence, NetError> {
        let opened = netns::run_in(netns, Socket::open)
            .map_err(NetError::of("enter the network namespace"))?;
        Ok(Fence(Mutex::new(State {
            socket: opened.map_err(NetError::of("open a netfilter netlink socket"))?,
            links: links
                .iter()
                .map(|(link, pod)| (key(link), pod.clone()))
                .collect(),
            pods: None,
            inherited: Deadlines::new(),
            written: None,
            fingerprint: None,
            is_supported: false,
        })))
    }

    /// Records the device of a pod. It must not be created unless this succeeds.
    pub(crate) fn add(&self, link: &str, pod: &str) -> Result<(), NetError> {
        let mut state = self.0.lock();
        state.links.insert(key(link), pod.to_owned());
        let is_listed = state
            .pods
            .as_ref()
            .is_some_and(|pods| pods.contains_key(pod));
        if is_listed {
            state.apply().map_err(NetError::of(FAILED))
        } else {
            Ok(())
        }
    }

    /// Forgets a device that no longer exists. The next change removes it from the table.
    pub(crate) fn delete(&self, link: &str) {
        self.0.lock().links.remove(&key(link));
    }

    /// Removes the table. Succeeds if it does not exist.
    pub(crate) fn remove(&self) -> Result<(), NetError> {
        self.0.lock().pods = Some(BTreeMap::new());
        self.restore()
    }

    /// Writes the table again if another program has removed or replaced it.
    pub(crate) fn restore(&self) -> Result<(), NetError> {
        self.0.lock().apply().map_err(NetError::of(FAILED))
    }
}

impl PodFence for Fence {
    fn check(&self) -> io::Result<()> {
        let mut state = self.0.lock();
        if !state.is_supported {
            // The same transaction deletes this table.
            let mut table = NftTransaction::with_family(FAMILY_INET, "orlop-fence-check");
            table.add_table();
            fill(&mut table, &Deadlines::new());
            table.commit_removal(&state.socket).map_err(failed)?;
            state.is_supported = true;
        }
        Ok(())
    }

    fn set(&self, pods: &BTreeMap<String, PodAccess>) -> io::Result<()> {
        let mut state = self.0.lock();
        if state.pods.is_none() {
            let now = Instant::now();
            let leases = nftables::recorded_keys(&state.socket, FAMILY_INET, TABLE, LEASED)
                .map_err(failed)?;
            state.inherited = leases
                .into_iter()
                .map(|(link, left)| (link, now.checked_add(left)))
                .collect();
        }
        state.pods = Some(pods.clone());
        state.apply().map_err(failed)
    }
}

fn failed(error: NetlinkError) -> io::Error {
    io::Error::other(NetError::of(FAILED)(error))
}

impl State {
    fn apply(&mut self) -> Result<(), NetlinkError> {
        let Some(pods) = &self.pods else {
            return Ok(());
        };
        let deadline = |(link, pod): (&Vec<u8>, &String)| match pods.get(pod)? {
            PodAccess::Denied => Some((link.clone(), None)),
            PodAccess::Leased(None) => {
                Some((link.clone(), self.inherited.get(link).copied().flatten()))
            }
            PodAccess::Leased(end) => Some((link.clone(), *end)),
            PodAccess::Unlimited => None,
        };
        let wanted: Deadlines = self.links.iter().filter_map(deadline).collect();

        let socket = &self.socket;
        let found = Fingerprint::read(socket, FAMILY_INET, TABLE, FROM_PODS)?;
        let mut written = self.written.take();
        if found.is_none() || found != self.fingerprint {
            // The table is missing or was changed, so its content is unknown.
            written = None;
        }

        let started = Instant::now();
        match written {
            _ if wanted.is_empty() => {
                return nftables::remove_table_if_present(socket, FAMILY_INET, TABLE);
            }
            Some(written) if written == wanted => {}
            // Old kernels do not change the timeout of an element that exists.
            Some(written) if written.keys().eq(wanted.keys()) => {
                let mut table = NftTransaction::with_family(FAMILY_INET, TABLE);
                table.flush_set(LEASED);
                add_leases(&mut table, &wanted);
                table.commit_rules(socket)?;
            }
            _ => {
                nftables::replace_owned_table(socket, FAMILY_INET, TABLE, |table| {
                    fill(table, &wanted)
                })?;
                self.fingerprint = Fingerprint::read(socket, FAMILY_INET, TABLE, FROM_PODS)?;
            }
        }
        self.written = (started.elapsed() < MAX_DELAY).then_some(wanted);
        Ok(())
    }
}

fn fill(table: &mut NftTransaction, deadlines: &Deadlines) {
    table.add_set(GUARDED, &[Field::LinkName], MapType::Set);
    table.add_elements(
        GUARDED,
        deadlines
            .keys()
            .map(|link| (link.clone(), ElementValue::Nothing)),
    );
    table.add_set(LEASED, &[Field::LinkName], MapType::Expiring);

    // Prerouting before conntrack, and postrouting. No other chain can undo a drop.
    let from_pod = (FROM_PODS, 0, NftExpr::InputLink { register: REGISTER });
    let to_pod = ("to-pods", 4, NftExpr::OutputLink { register: REGISTER });
    for (chain, number, link) in [from_pod, to_pod] {
        table.add_chain(
            chain,
            Some(Hook {
                kind: "filter",
                number,
                priority: -300,
            }),
        );
        let is_guarded = NftExpr::Lookup {
            set: GUARDED.to_owned(),
            key: REGISTER,
            into: None,
        };
        let has_no_lease = NftExpr::NotInSet {
            set: LEASED,
            key: REGISTER,
        };
        table.add_rule(chain, &[link, is_guarded, has_no_lease, NftExpr::Drop]);
    }
    add_leases(table, deadlines);
}

fn add_leases(table: &mut NftTransaction, deadlines: &Deadlines) {
    let leases = deadlines.iter().filter_map(|(link, end)| {
        let left = (*end)?.saturating_duration_since(Instant::now());
        (left >= MIN_TIMEOUT).then(|| (link.clone(), ElementValue::Timeout(left)))
    });
    table.add_elements(LEASED, leases);
}

/// Returns the name of a network device as a key of a set.
pub(crate) fn key(link: &str) -> Vec<u8> {
    let mut key = link.as_bytes().to_vec();
    key.resize(nix::libc::IFNAMSIZ, 0);
    key
}
