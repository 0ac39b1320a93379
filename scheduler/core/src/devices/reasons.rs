//! Reasons why a pod gets no devices.

use crate::diagnosis::{ClusterEvents, Rule};

/// Returns a rule that preemption cannot resolve, as in Kubernetes. A change of a node's capacity
/// can resolve it, because a node with a device plugin needs no claim.
const fn rule(message: &'static str) -> Rule {
    let nodes = ClusterEvents::NODE_LABELS.with(ClusterEvents::NODE_CAPACITY);
    Rule::new(
        "DynamicResources",
        message,
        ClusterEvents::DEVICES.with(nodes),
    )
}

pub(super) static NOT_LISTED: Rule = rule("waiting for the list of resourceclaims and devices");
pub(super) static NOT_GENERATED: Rule =
    rule("waiting for the resourceclaim of \"{}\" to be created from its template");
pub(super) static CLAIM_MISSING: Rule = rule("could not find ResourceClaim \"{}\"");
pub(super) static CLAIM_DELETED: Rule = rule("resourceclaim \"{}\" is being deleted");
pub(super) static CLAIM_NOT_OWNED: Rule =
    rule("resourceclaim \"{}\" was not created for this pod (pod is not owner)");
pub(super) static CLAIM_IN_USE: Rule =
    rule("resourceclaim \"{}\" is reserved for the maximum number of pods");
pub(super) static STALE_CLAIM: Rule =
    rule("waiting for resourceclaim \"{}\" of an earlier attempt to be deleted");
pub(super) static CLASS_MISSING: Rule = rule("device class {} does not exist");
pub(super) static SELECTOR_FAILED: Rule = rule("{}");
pub(super) static TOO_MANY_DEVICES: Rule = rule("more devices requested than the limit of {}");
pub(crate) static CLAIM_UNAVAILABLE: Rule = rule("resourceclaim not available on the node");
pub(super) static NO_DEVICES: Rule = rule("cannot allocate all claims");
pub(super) static POOL_UNUSABLE: Rule = rule("cannot allocate all claims, and resource pool {}");
pub(super) static BINDING_CONDITIONS: Rule =
    rule("cannot allocate all claims, and devices with bindingConditions are not supported");
pub(super) static SEARCH_LIMIT: Rule =
    rule("gave up the search for devices; simplify the selectors and constraints of the claims");
