//! Delays the eviction of a pod from a cordoned node until the replicas of its volumes are
//! verified. The eviction starts their switchover, so every client that drains waits for the check
//! while the pod still runs.

use api::status::Status;
use api_typed::json::{FromJson, decode};
use api_typed::object::Object as _;
use api_typed::pod::{is_terminal, node_name};
use api_typed::protection::{Copies, Hold, SKIP_CHECK};
use api_typed::reboot::is_cordoned;
use api_typed::replication::Record;
use api_typed::storage;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};

use crate::request_context::RequestContext;
use crate::storage_keys;

/// Refuses an eviction with the status 429 while a volume of the pod has a [`Hold`].
pub(super) fn check(call: &RequestContext<'_>) -> Result<(), Status> {
    let Some(pod) = find::<Pod>(call, "pods", call.namespace(), call.name()) else {
        return Ok(());
    };
    if is_terminal(&pod) || pod.is_terminating() {
        return Ok(());
    }
    let node = node_name(&pod).and_then(|name| find::<Node>(call, "nodes", "", name));
    let Some(node) = node.filter(is_cordoned) else {
        return Ok(());
    };

    for claim in storage::pod_claims(&pod) {
        if let Some(volume) = bound_volume(call, &claim.name)
            && let Some(hold) = hold(call, &volume, &node)
        {
            let message = format!(
                "Cannot evict pod before the claim {} can switch over: {hold}. `kubectl annotate \
                 pv {} {SKIP_CHECK}=true` skips the check.",
                claim.name,
                volume.name()
            );
            return Err(Status::too_many_requests(message, 0));
        }
    }
    Ok(())
}

fn bound_volume(call: &RequestContext<'_>, claim: &str) -> Option<PersistentVolume> {
    let claim: PersistentVolumeClaim =
        find(call, "persistentvolumeclaims", call.namespace(), claim)?;
    find::<PersistentVolume>(call, "persistentvolumes", "", storage::volume_name(&claim)?)
        .filter(|volume| storage::is_bound_to(volume, &claim))
}

/// Returns the hold of a volume, if `node` is its primary.
fn hold(call: &RequestContext<'_>, volume: &PersistentVolume, node: &Node) -> Option<Hold> {
    let record = Record::of(volume).filter(|record| record.primary == node.name())?;
    let replica: Node = find(call, "nodes", "", record.target()?)?;
    let nodes = [node, &replica];
    let copies = Copies::new(volume, &record, |name| {
        nodes.into_iter().find(|node| node.name() == name)
    });
    copies.drain_hold()
}

fn find<T: FromJson>(
    call: &RequestContext<'_>,
    plural: &str,
    namespace: &str,
    name: &str,
) -> Option<T> {
    let key = storage_keys::object("", plural, namespace, name);
    let entry = call.state.snapshot.get(&key)?;
    // Error ignored: the object was validated, and the controller also waits for the check.
    decode(&entry.value()).ok()
}
