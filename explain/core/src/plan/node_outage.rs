//! Scenarios without a node: its drain, and its loss.

use std::sync::Arc;
use std::time::Duration;

use admin_types::MEMBERS;
use api_typed::local_volume;
use api_typed::node::is_node_ready;
use api_typed::object::{Object as _, ObjectKey};
use api_typed::pod::{is_terminal, node_name};
use api_typed::protection::Copies;
use api_typed::replication::{MOVE_REQUEST, MoveRequest, Record};
use api_typed::storage;
use apiserver_core::authz::{self, AuthzAttributes};
use apiserver_core::storage_keys;
use client_core::object::ObjectRef;
use explain_types::plan::{PlanSpec, Quorum, Report};
use explain_types::replica::Replica;
use explain_types::{ObjectId, Permission};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use serde_json::json;

use super::Input;
use crate::simulation::{Cluster, QUIET_PERIOD, Request, SimulationError};
use crate::view::View;

/// Delay before refused evictions are tried again. `orlop drain` is more eager, with the same result.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// Annotation of the static pods of a node.
const MIRROR_POD: &str = "kubernetes.io/config.mirror";

/// Runs the scenario, and reports volumes, quorum and blocked evictions.
pub(super) fn run(
    view: &View<'_>,
    cluster: &mut Cluster<'_>,
    input: Input<'_>,
    spec: &PlanSpec,
    report: &mut Report,
) -> Result<(), SimulationError> {
    let node = spec.node().unwrap_or_default();
    report.stranded_volumes = stranded_volumes(cluster, node);
    let moves = replicated_volumes(view, spec, report)?;
    let attributes = AuthzAttributes {
        verb: "get",
        path: MEMBERS,
        ..AuthzAttributes::default()
    };
    let may_read_voters = authz::authorize(&input.state, input.user, &attributes).allowed();
    let knows_voters = may_read_voters && !input.voters.is_empty();
    if knows_voters && input.voters.iter().any(|voter| voter.name == node) {
        let remaining = input
            .voters
            .iter()
            .filter(|voter| voter.is_reachable && voter.name != node)
            .count();
        report.quorum = Some(Quorum {
            voters: input.voters.len(),
            remaining,
            needed: input.voters.len() / 2 + 1,
        });
    }
    if spec.lose.is_empty() {
        report
            .assumptions
            .push("the drain has --ignore-daemonsets, --delete-emptydir-data and --force".into());
        return drain(cluster, node, report);
    }
    if !knows_voters {
        report.incomplete = "it is unknown whether the servers keep their quorum".to_owned();
        report
            .missing_permissions
            .extend((!may_read_voters).then(|| Permission::new("get", "", MEMBERS, "")));
    }
    for claim in &report.stranded_volumes {
        report.problems.push(format!(
            "the data of {} is only on this node",
            claim.arguments()
        ));
    }
    if report
        .quorum
        .is_some_and(|quorum| quorum.remaining < quorum.needed)
    {
        report.problems.insert(
            0,
            "the servers lose their quorum: no pod is replaced, and the API stops".into(),
        );
        report
            .stranded_volumes
            .extend(report.failovers.drain(..).map(|replica| claim_of(&replica)));
        return Ok(());
    }
    report
        .assumptions
        .push("the node controller has its default thresholds".into());
    cluster.lose_node(node);
    cluster.settle()?;

    if !moves.is_empty() {
        report
            .assumptions
            .push(format!("you run `orlop volume failover {node}`"));
    }
    for request in moves {
        cluster.api.send_as_system(request);
    }
    cluster.settle()
}

/// Reports the replicated volumes of the node. Returns the requests that move those without automatic failover.
///
/// It reads the real state, because the simulation completes each first copy at once.
fn replicated_volumes(
    view: &View<'_>,
    spec: &PlanSpec,
    report: &mut Report,
) -> Result<Vec<Request>, SimulationError> {
    let node = spec.node().unwrap_or_default();
    let mut requests = Vec::new();
    for volume in view.list::<PersistentVolume>("")? {
        if storage::volume_phase(&volume) != "Bound" {
            continue;
        }
        let Some(record) = Record::of(&volume) else {
            continue;
        };
        let Some(replica) = Replica::of(&volume, &record) else {
            continue;
        };
        let Some(target) = record.target() else {
            continue;
        };
        let claim = claim_of(&replica);
        if target == spec.lose {
            let source = record.source();
            let has_source = view
                .get::<Node>("", source)?
                .is_some_and(|node| is_node_ready(&node));
            let holder = view.get::<Node>("", target)?;
            if !has_source
                && holder.is_some_and(|node| record.has_usable_replica(&node, volume.name()))
            {
                let name = claim.arguments();
                report.problems.push(format!(
                    "this node has the last reachable copy of {name}: {source} is not ready"
                ));
            }
            report.lost_replicas.push(claim);
            continue;
        }

        let Some(target) = view
            .get::<Node>("", target)?
            .filter(|node| is_node_ready(node))
        else {
            continue;
        };
        let Some(request) = MoveRequest::failover(&volume, node, &target) else {
            continue;
        };

        // Damage can be in the report of either node.
        let source = view.get::<Node>("", node)?;
        let copies = Copies::new(&volume, &record, |name| {
            if name == node {
                source.as_deref()
            } else {
                Some(target.as_ref())
            }
        });
        if let Some(why) = copies.failover_warning() {
            if !spec.lose.is_empty() {
                report
                    .problems
                    .push(format!("{} is not protected: {why}", claim.arguments()));
            }
            continue;
        }
        report
            .stranded_volumes
            .retain(|stranded| *stranded != claim);
        report
            .failovers
            .extend((!spec.lose.is_empty()).then_some(replica));
        if !record.is_standby {
            let patch = json!({"metadata": {"annotations": {MOVE_REQUEST: local_volume::encode(&request)}}});
            requests.push(Request::merge_patch(
                &ObjectRef::of::<PersistentVolume>(volume.key()),
                &patch,
            ));
        }
    }
    Ok(requests)
}

fn claim_of(replica: &Replica) -> ObjectId {
    ObjectId::named::<PersistentVolumeClaim>(&replica.namespace, &replica.name)
}

/// Cordons the node and evicts its pods, as the caller. Gives up when no pod has left for a long time.
fn drain(
    cluster: &mut Cluster<'_>,
    node: &str,
    report: &mut Report,
) -> Result<(), SimulationError> {
    let target = ObjectRef::of::<Node>(ObjectKey::cluster(node));
    if let Err(error) = cluster.send(Request::merge_patch(
        &target,
        &json!({"spec": {"unschedulable": true}}),
    )) {
        report
            .problems
            .push(format!("node/{node} cannot be cordoned: {error}"));
        return Ok(());
    }
    let stays = |pod: &Pod| {
        let is_daemon = pod
            .controller()
            .is_some_and(|owner| owner.kind == "DaemonSet")
            && !is_terminal(pod);
        is_daemon || pod.annotation(MIRROR_POD).is_some()
    };
    let pods = cluster
        .nodes
        .pods
        .values()
        .filter(|pod| node_name(pod) == Some(node) && !stays(pod));
    // Each pod has the refusal of its last eviction; `None` once it is evicted.
    let mut left: Vec<(Arc<Pod>, Option<String>)> = pods
        .map(|pod| (Arc::clone(pod), Some(String::new())))
        .collect();
    let mut stalled = Duration::ZERO;
    while !left.is_empty() && stalled < QUIET_PERIOD {
        for (pod, refusal) in left.iter_mut().filter(|(_, refusal)| refusal.is_some()) {
            let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name()}});
            let path = ObjectRef::of::<Pod>(pod.key()).path(Some("eviction"));
            *refusal = cluster
                .send(Request::post(path, &eviction))
                .err()
                .map(|error| error.to_string());
        }
        cluster.run_for(RETRY_INTERVAL)?;
        let before = left.len();
        left.retain(|(pod, _)| {
            cluster
                .nodes
                .pods
                .get(&pod.key())
                .is_some_and(|now| now.uid() == pod.uid())
        });
        stalled = if left.len() < before {
            Duration::ZERO
        } else {
            stalled + RETRY_INTERVAL
        };
    }
    for (pod, refusal) in &left {
        let name = ObjectId::named::<Pod>(pod.namespace(), pod.name()).arguments();
        let reason = refusal.as_deref().unwrap_or("it stays Terminating");
        report.problems.push(format!(
            "the drain does not finish, because of {name}: {reason}"
        ));
    }
    // The report of a blocked drain shows the cluster while the drain still waits.
    if left.is_empty() {
        cluster.settle()
    } else {
        Ok(())
    }
}

/// Returns the claims whose volumes can be used on the node, and on no other ready one.
fn stranded_volumes(cluster: &Cluster<'_>, name: &str) -> Vec<ObjectId> {
    let nodes = &cluster.nodes.nodes;
    let Some(node) = nodes.get(name) else {
        return Vec::new();
    };
    let stranded_claim = |json: &[u8]| {
        // Error ignored: the API server has validated the volume.
        let volume: PersistentVolume = api_typed::json::decode(json).ok()?;
        if storage::volume_phase(&volume) != "Bound" {
            return None;
        }

        let claim = storage::claim_key(&volume)?;
        let affinity = storage::volume_node_affinity(&volume);
        let fits = |node: &Node| affinity.matches(node.name(), &node.metadata.labels);
        // The node affinity of a shared local volume also admits the nodes that it is served to.
        let is_stranded = api_typed::local_volume::node_of(&volume) == Some(name)
            || (affinity.terms.is_some()
                && fits(node)
                && !nodes
                    .values()
                    .any(|other| other.name() != name && is_node_ready(other) && fits(other)));
        is_stranded.then(|| ObjectId::named::<PersistentVolumeClaim>(&claim.namespace, &claim.name))
    };
    let volumes = cluster
        .api
        .state()
        .snapshot
        .prefix(storage_keys::prefix("", "persistentvolumes").as_bytes());
    volumes
        .filter_map(|(_, entry)| stranded_claim(&entry.value()))
        .collect()
}
