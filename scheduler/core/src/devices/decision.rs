//! Decides on which nodes a pod's claims can be satisfied, and allocates them for the selected
//! node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::json::fields::items;
use api_typed::devices::{accepts_consumer, is_reserved_for, pod_consumer};
use api_typed::object::{Object as _, ObjectKey};
use rand::RngCore;
use serde_json::Value;

use super::allocation::allocation;
use super::inventory::{Inventory, NodeSelection, Usage};
use super::reasons::{
    BINDING_CONDITIONS, CLAIM_DELETED, CLAIM_IN_USE, CLAIM_MISSING, CLAIM_NOT_OWNED,
    CLAIM_UNAVAILABLE, NO_DEVICES, NOT_GENERATED, NOT_LISTED, POOL_UNUSABLE, SEARCH_LIMIT,
    TOO_MANY_DEVICES,
};
use super::request::{Match, Matcher, Request};
use super::reservation::{ClaimPatch, Reservation, has_same_devices};
use super::search::{Choice, LimitExceeded, MAX_DEVICES_PER_POD, Search, Solution};
use super::{AssumedAllocation, CachedClaim, DeviceCache, ExtendedClaim};
use crate::diagnosis::Reason;
use crate::node::NodeInfo;
use crate::pod::PodInfo;

/// Maximum number of search steps of one decision. The nodes that have devices get equal parts.
const MAX_STEPS: usize = 1_000_000;
/// Number of search steps that a node gets at least.
const MIN_STEPS_PER_NODE: usize = 2_000;

/// Index of a node in the scheduler's cache.
type NodeIndex = usize;

/// Distance of an allocation from the pod's first choices in `firstAvailable`. The best rank is 0.
type Rank = usize;

/// For each searched node, the rank of its allocation, or the reason why it has no allocation.
pub(crate) type RanksByNode = BTreeMap<NodeIndex, Result<Rank, Reason>>;

/// Result of the search for a pod's devices. The error rules out all nodes.
pub(crate) type DeviceDecision = Result<RanksByNode, Reason>;

/// Claims of one pod, and the state to allocate them.
struct Allocator<'a> {
    inventory: &'a Inventory,
    /// For each claim that is allocated already, the nodes that can use it.
    allocated: Vec<NodeSelection>,
    /// Claims that still need an allocation.
    pending: Vec<&'a CachedClaim>,
    requests: Vec<Request<'a>>,
    usage: Usage,
}

// === impl DeviceCache ===

impl DeviceCache {
    /// Sets [`DeviceCache::decision`] for a pod and these nodes with their indexes.
    pub(crate) fn decide<'n>(
        &mut self,
        pod: &PodInfo,
        nodes: impl Iterator<Item = (usize, &'n NodeInfo)>,
    ) {
        self.decision = None;
        if pod.may_use_claims() {
            self.decision = Some(self.search_all_nodes(pod, nodes));
        }
    }

    /// Nodes with different device plugins need different claims for extended resources, so each
    /// group is searched separately. Nodes on which the pod needs no claim are left out.
    fn search_all_nodes<'n>(
        &mut self,
        pod: &PodInfo,
        nodes: impl Iterator<Item = (usize, &'n NodeInfo)>,
    ) -> DeviceDecision {
        self.check_no_stale_claim(pod)?;
        let has_claims = !self.claims_of(pod)?.is_empty();

        let mut groups: BTreeMap<BTreeSet<&str>, Vec<(usize, &NodeInfo)>> = BTreeMap::new();
        for (index, node) in nodes {
            groups
                .entry(self.claimed_resources(pod, node))
                .or_default()
                .push((index, node));
        }

        let mut by_node = BTreeMap::new();
        for (resources, nodes) in groups {
            // This claim is only searched for and never created, so it needs no name.
            if let Some((claim, _)) = self.extended_claim(pod, &resources, "") {
                // A claim that is too large does not keep the pod from nodes with a device plugin.
                match self.search_nodes(pod, Some(&claim), &nodes) {
                    Ok(ranks) => by_node.extend(ranks),
                    Err(reason) => {
                        for (index, _) in &nodes {
                            by_node.insert(*index, Err(reason.clone()));
                        }
                    }
                }
            } else if has_claims {
                by_node.extend(self.search_nodes(pod, None, &nodes)?);
            }
        }
        Ok(by_node)
    }

    fn search_nodes(
        &mut self,
        pod: &PodInfo,
        extended: Option<&CachedClaim>,
        nodes: &[(usize, &NodeInfo)],
    ) -> DeviceDecision {
        self.with_allocator(pod, extended, |allocator, matcher| {
            let with_devices = nodes
                .iter()
                .filter(|(_, node)| !allocator.inventory.devices_of(node).is_empty());
            let steps = (MAX_STEPS / with_devices.count().max(1)).max(MIN_STEPS_PER_NODE);

            let mut by_node = BTreeMap::new();
            for (index, node) in nodes {
                let rank = allocator.solve(matcher, node, steps, |solution| solution.rank)?;
                by_node.insert(*index, rank);
            }
            Ok(by_node)
        })
    }

    /// Allocates the pod's claims for a node, and counts the devices as used until
    /// [`DeviceCache::finish`].
    pub(crate) fn assume(
        &mut self,
        pod: &PodInfo,
        node: &NodeInfo,
        rng: &mut dyn RngCore,
    ) -> Result<(), Reason> {
        if pod.device_claims.is_empty() && !self.may_have_extended_claim(pod) {
            return Ok(());
        }

        // Generate a claim for the extended resources that no device plugin of the node provides.
        let resources = self.claimed_resources(pod, node);
        let name = api::generate_name(&format!("{}-extended-resources-", pod.key.name), &mut *rng);
        let (extended, status) = self.extended_claim(pod, &resources, &name).unzip();
        if let Some(claim) = &extended
            && self.claims.contains_key(&claim.object.key())
        {
            return Err(CLAIM_NOT_OWNED.violated_for(name));
        }

        // Repeat the search for this node, and split the solution by claim.
        let allocations = self.with_allocator(pod, extended.as_ref(), |allocator, matcher| {
            let inventory = allocator.inventory;
            let pending = allocator.pending.clone();
            allocator.solve(matcher, node, MAX_STEPS, |solution| {
                let mut allocations = Vec::new();
                for (index, claim) in pending.iter().enumerate() {
                    let mut choices: Vec<Choice<'_>> = solution.choices.clone();
                    choices.retain(|choice| choice.request.claim == index);
                    let allocation = allocation(inventory, &claim.spec, &choices, &node.name, rng);
                    allocations.push((claim.object.key(), allocation));
                }
                allocations
            })?
        })?;

        // Record the generated claim and the allocations, so that later decisions see them.
        let mut keys: Vec<ObjectKey> = self
            .claims_of(pod)?
            .iter()
            .map(|claim| claim.object.key())
            .collect();
        if self.may_have_extended_claim(pod) {
            let claim = extended.as_ref().map(|claim| Arc::clone(&claim.object));
            self.unwritten_extended
                .insert(pod.key.clone(), ExtendedClaim { status, claim });
        }
        if let Some(claim) = extended {
            keys.push(claim.object.key());
            self.claims.insert(claim.object.key(), claim);
        }
        for (key, allocation) in allocations {
            if let Some(claim) = self.claims.get_mut(&key) {
                claim.assumed = Some(AssumedAllocation {
                    allocation,
                    writers: 0,
                    settled_at: 0,
                });
            }
        }

        self.add_reservations(pod, keys);
        Ok(())
    }

    /// Prepares a reservation for each claim of an assumed pod.
    fn add_reservations(&mut self, pod: &PodInfo, keys: Vec<ObjectKey>) {
        let mut reservations = Vec::new();
        for key in keys {
            let Some(claim) = self.claims.get_mut(&key) else {
                continue;
            };
            let allocates = claim.allocation.is_null();
            if allocates && let Some(assumed) = &mut claim.assumed {
                assumed.writers += 1;
            }

            reservations.push(Reservation {
                claim: key,
                claim_uid: claim.object.uid().to_owned(),
                consumer: pod_consumer(&pod.key.name, &pod.uid),
                allocation: claim.effective_allocation().clone(),
                allocates,
                settled_at: 0,
            });
        }
        self.unwritten_reservations
            .insert(pod.key.clone(), reservations);
    }

    /// Returns patches that deallocate the claims which tie a pod to some nodes, unless another pod
    /// uses them or is about to.
    pub(crate) fn deallocations(&self, pod: &PodInfo) -> Vec<ClaimPatch> {
        let claims = self.claims_of(pod).unwrap_or_default();
        claims
            .into_iter()
            .filter(|claim| claim.assumed.is_none() && claim.allocation["nodeSelector"].is_object())
            .filter_map(|claim| ClaimPatch::deallocation(&claim.object, &pod.uid))
            .collect()
    }

    /// Returns the distinct claims of a pod, or the reason why the pod cannot use one of them.
    fn claims_of(&self, pod: &PodInfo) -> Result<Vec<&CachedClaim>, Reason> {
        if !self.is_synced() && !pod.device_claims.is_empty() {
            return Err(NOT_LISTED.violated());
        }

        let mut claims = BTreeMap::new();
        for claim_use in &pod.device_claims {
            let name = claim_use
                .claim
                .as_deref()
                .ok_or_else(|| NOT_GENERATED.violated_for(claim_use.entry.as_str()))?;
            let key = ObjectKey::new(&*pod.key.namespace, name);
            let claim = self
                .claims
                .get(&key)
                .ok_or_else(|| CLAIM_MISSING.violated_for(key.to_string()))?;

            if claim.object.is_terminating() {
                return Err(CLAIM_DELETED.violated_for(name));
            }
            if claim_use.is_generated && !claim.object.is_controlled_by(&pod.uid) {
                return Err(CLAIM_NOT_OWNED.violated_for(name));
            }
            if !accepts_consumer(&claim.object) && !is_reserved_for(&claim.object, &pod.uid) {
                return Err(CLAIM_IN_USE.violated_for(name));
            }
            claims.insert(name, claim);
        }
        Ok(claims.into_values().collect())
    }

    /// Calls `run` with an allocator for the pod. The inventory and the results of selectors stay
    /// cached for the next call.
    fn with_allocator<T>(
        &mut self,
        pod: &PodInfo,
        extended: Option<&CachedClaim>,
        run: impl for<'a> FnOnce(&mut Allocator<'a>, &mut Matcher<'a>) -> Result<T, Reason>,
    ) -> Result<T, Reason> {
        let mut inventory = self
            .inventory
            .take()
            .unwrap_or_else(|| Inventory::new(&self.slices, &self.taint_rules));
        let mut matcher = Matcher::new(std::mem::take(&mut inventory.selector_results));

        let allocator = Allocator::new(self, &inventory, pod, extended);
        let result = allocator.and_then(|mut allocator| run(&mut allocator, &mut matcher));

        inventory.selector_results = matcher.into_results();
        self.inventory = Some(inventory);
        result
    }
}

// === impl Allocator ===

impl<'a> Allocator<'a> {
    fn new(
        cache: &'a DeviceCache,
        inventory: &'a Inventory,
        pod: &PodInfo,
        extended: Option<&'a CachedClaim>,
    ) -> Result<Self, Reason> {
        let mut claims = cache.claims_of(pod)?;
        if let Some(claim) = extended {
            claims.push(claim);
        }
        let (pending, allocated): (Vec<_>, Vec<_>) = claims
            .into_iter()
            .partition(|claim| claim.effective_allocation().is_null());

        let mut requests = Vec::new();
        for (index, claim) in pending.iter().copied().enumerate() {
            for request in items(&claim.spec["requests"]) {
                requests.push(Request::read(index, &claim.spec, request, &cache.classes)?);
            }
        }
        if requests.len() > MAX_DEVICES_PER_POD {
            return Err(TOO_MANY_DEVICES.violated_for(format!("{MAX_DEVICES_PER_POD} per pod")));
        }

        let usage = inventory.usage(cache.claims.values().flat_map(allocations_in_use));
        let allocated = allocated
            .iter()
            .map(|claim| NodeSelection::read(claim.effective_allocation()))
            .collect();
        Ok(Self {
            inventory,
            allocated,
            pending,
            requests,
            usage,
        })
    }

    /// Searches the devices of a node, and passes the solution to `convert`.
    ///
    /// The inner error rejects only this node. The outer error, such as a failed CEL selector,
    /// rejects all nodes: as in Kubernetes, such a pod is not scheduled at all, so that the mistake
    /// is noticed.
    fn solve<T>(
        &mut self,
        matcher: &mut Matcher<'a>,
        node: &NodeInfo,
        steps: usize,
        convert: impl FnOnce(&Solution<'_>) -> T,
    ) -> Result<Result<T, Reason>, Reason> {
        if !self.allocated.iter().all(|nodes| nodes.contains(node)) {
            return Ok(Err(CLAIM_UNAVAILABLE.violated()));
        }

        // Find the devices that match each alternative of each request.
        let devices = self.inventory.devices_of(node);
        let unusable_pool = self.inventory.unusable_pool(node);
        matcher.skipped_binding_conditions = false;
        let mut matches: Vec<Vec<Vec<Match>>> = Vec::new();
        for request in &self.requests {
            let mut request_matches = Vec::new();
            for alternative in &request.alternatives {
                // A request for all devices cannot be satisfied while a pool is incomplete.
                let is_decidable = alternative.count.is_some() || unusable_pool.is_none();
                let devices = if is_decidable {
                    devices.as_slice()
                } else {
                    &[]
                };
                request_matches.push(matcher.matches(alternative, self.inventory, devices)?);
            }
            matches.push(request_matches);
        }

        // Search for a combination of them, and report the most specific reason if there is none.
        let outcome = Search::run(
            self.inventory,
            &self.requests,
            &matches,
            &mut self.usage,
            steps,
        );
        let result = match (outcome, unusable_pool) {
            (Ok(Some(solution)), _) => Ok(convert(&solution)),
            (Err(LimitExceeded), _) => Err(SEARCH_LIMIT.violated()),
            (Ok(None), Some(pool)) => Err(POOL_UNUSABLE.violated_for(pool)),
            (Ok(None), None) if matcher.skipped_binding_conditions => {
                Err(BINDING_CONDITIONS.violated())
            }
            (Ok(None), None) => Err(NO_DEVICES.violated()),
        };
        Ok(result)
    }
}

/// Returns the stored allocation of a claim, and its assumed allocation if that has other devices.
fn allocations_in_use(claim: &CachedClaim) -> impl Iterator<Item = &Value> {
    let assumed = match &claim.assumed {
        Some(assumed) if !has_same_devices(&assumed.allocation, &claim.allocation) => {
            Some(&assumed.allocation)
        }
        _ => None,
    };
    assumed.into_iter().chain([&claim.allocation])
}
