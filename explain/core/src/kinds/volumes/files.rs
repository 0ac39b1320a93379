//! The files of local volumes, as their nodes report them: missing, on a lost node, on two nodes, kept by a restore, or
//! without a claim.
//!
//! A node that loses data loses the data of all its claims, so the root cause is about the node.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use admin_types::restore::RestoreLock;
use api_typed::local_volume::{MOVING_FROM, NodeRequests, Space, node_of};
use api_typed::node::is_node_ready;
use api_typed::object::Object as _;
use api_typed::replication::Record;
use api_typed::storage::{claim_key, is_bound_to, volume_phase};
use explain_types::fix::{Fix, Risk};
use explain_types::shell::quote;
use explain_types::{Finding, ObjectId, Verdict};
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim};

use super::replicas::{self, Replicated};
use crate::context::Context;
use crate::kinds::backups::with_restore;
use crate::kinds::pod::duration;
use crate::kinds::scheduling::enumerate;
use crate::kinds::workload::counted;
use crate::observation::NodeStorage;

/// Reason of a claim whose node is unreachable.
pub const UNAVAILABLE: &str = "VolumeUnavailable";
const NODE_GONE: &str = "NodeOfVolumeGone";
const FILE_MISSING: &str = "VolumeFileMissing";
const MOVING: &str = "VolumeMoving";
const MOVE_UNFINISHED: &str = "MoveUnfinished";
/// End of the name that the file of a volume has on its previous node during a move.
const MOVING_SUFFIX: &str = "-moving";
/// Part of the name of a file that a restore has kept, between the name of its volume and its number.
const KEPT_INFIX: &str = "-kept-";
/// Start of the name under which a node lists a replica without an assignment.
const REPLICA_PREFIX: &str = "replicas/";

/// Answers of the nodes that are ready, by their names.
struct Reports(BTreeMap<String, NodeStorage>);

/// Local volumes, by the names of their nodes.
struct VolumesByNode(BTreeMap<String, Vec<Arc<PersistentVolume>>>);

/// Root cause that the claims of one node share.
struct LostData(Option<Finding>);

/// Whether a finding says that the data of a claim is not where pods and backups need it.
pub fn is_about_data(finding: &Finding) -> bool {
    let reason = finding.reason.as_str();
    [
        UNAVAILABLE,
        NODE_GONE,
        FILE_MISSING,
        MOVING,
        MOVE_UNFINISHED,
    ]
    .contains(&reason)
        || replicas::UNUSABLE.contains(&reason)
}

/// Whether a node can be asked about its storage. Hollow nodes have none, and report no space.
pub fn has_storage(node: &Node) -> bool {
    is_node_ready(node) && Space::of(node).is_some()
}

/// Whether a backup, a restore or a move is connected to a node.
pub fn is_any_node_transferring(cx: &Context<'_>) -> bool {
    reports(cx)
        .0
        .values()
        .any(|storage| storage.is_transferring)
}

/// Returns the finding that the node of a claim's volume does not exist, or does not have its file.
pub fn missing(
    cx: &Context<'_>,
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
) -> Option<Finding> {
    let id = ObjectId::of(claim);
    let name = node_of(volume)?;
    // The answer names a permission that is missing.
    let Ok(node) = cx.get::<Node>("", name) else {
        return None;
    };
    let Some(node) = node else {
        let source = volume
            .annotation(MOVING_FROM)
            .filter(|from| matches!(cx.get::<Node>("", from), Ok(Some(_))));
        if let Some(source) = source {
            let message =
                format!("waits for its data: it was being moved to {name}, which does not exist");
            let cancel = Fix::observed("cancel the move").command(move_command(claim, source));
            return Some(Finding::broken(MOVE_UNFINISHED, id, message).fix(cancel));
        }

        let cause = cx.cached(name, || LostData(Some(deleted_node(cx, name))));
        let message = format!("has its data on the node {name}, which does not exist");
        return Some(Finding::broken(NODE_GONE, id, message).because(cause.0.clone()));
    };

    if !is_node_ready(&node) {
        return None;
    }
    let storage = cx
        .storage(name)
        .filter(|storage| lacks(cx, storage, volume))?;
    if let Some(from) = volume.annotation(MOVING_FROM) {
        return Some(moving(claim, from, name, storage.is_transferring));
    }

    let message = format!(
        "has no data: the file of its volume {} is missing on {name}",
        volume.name()
    );
    let finding = Finding::broken(FILE_MISSING, id, message);
    if let Some(other) = replica_node(cx, volume) {
        let summary =
            format!("mount the disk of {name} again; if it is lost, use the replica on {other}");
        let fix = Fix::guess(summary).command(move_command(claim, &other) + " --adopt");
        return Some(finding.fix(fix.risk(Risk::DeletesData)));
    }
    if let Some((other, age)) = file_elsewhere(cx, volume) {
        let summary = format!(
            "mount the disk of {name} again; if it is lost, use the file on {other}, which may be older"
        );
        let fix = Fix::guess(summary)
            .command(adopt_command(claim, volume, &other))
            .risk(Risk::DeletesData);
        let evidence = format!(
            "{other} has a file of the volume, last written {} ago",
            duration(age)
        );
        return Some(finding.evidence(evidence).fix(fix));
    }

    Some(finding.because(lost_on(cx, name, storage)))
}

/// Returns the finding that a node lacks files of its volumes that no other node has either.
pub fn lost_on(cx: &Context<'_>, node: &str, storage: &NodeStorage) -> Option<Finding> {
    let is_lost = |volume: &PersistentVolume| {
        lacks(cx, storage, volume)
            && volume.annotation(MOVING_FROM).is_none()
            && file_elsewhere(cx, volume).is_none()
            && replica_node(cx, volume).is_none()
    };
    let lost = cx.cached(node, || {
        let claims = claims_on(cx, node, &is_lost);
        let message = format!(
            "is missing {} in {}",
            counted(claims.len(), "volume file"),
            storage.directory
        );
        let finding = Finding::broken(
            "VolumeFilesMissing",
            ObjectId::named::<Node>("", node),
            message,
        );
        let advice = "check that the disk with this directory is mounted; if the files are lost";
        LostData((!claims.is_empty()).then(|| with_restore(cx, finding, &claims, advice, "")))
    });
    lost.0.clone()
}

/// Adds to the finding that a node is not ready how its volumes get to other nodes: from replicas, or from backups.
pub fn with_stranded_data(cx: &Context<'_>, finding: Finding) -> Finding {
    if finding.verdict != Verdict::Broken {
        return finding;
    }

    with_recovery(cx, finding, "if the host is lost and switched off")
}

/// Returns the finding that another node has a file of a claim's volume too. A move leaves none behind, so that node was
/// lost when the volume was restored or adopted.
pub fn second_file(
    cx: &Context<'_>,
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
) -> Option<Finding> {
    if volume.annotation(MOVING_FROM).is_some() {
        return None;
    }
    let name = volume.name();
    let node = node_of(volume)?;
    let own_age = *cx.storage(node)?.files.get(name)?;
    let (other, age) = file_elsewhere(cx, volume)?;
    // A former primary has yet to give up its file.
    if Record::of(volume).is_some_and(|record| record.nodes().any(|holder| holder == other)) {
        return None;
    }
    // A restore writes the file before it assigns the volume.
    let storage = cx
        .storage(&other)
        .filter(|storage| !storage.is_transferring)?;

    // The file in use is usually the last one written, also if it has started from an old backup.
    let writes = if age < own_age {
        "has newer writes than"
    } else {
        "may have writes that are missing in"
    };
    let message =
        format!("has a second file of its volume {name} on {other}, which {writes} the one in use");
    let evidence = format!(
        "it was last written {} ago, and that on {node} {} ago",
        duration(age),
        duration(own_age)
    );

    let delete = format!(
        "if its writes are not needed, delete {}/{name}* on {other}",
        storage.directory
    );
    let how = if Record::of(volume).is_some() {
        "list it, and use it with --file"
    } else {
        "the present one can be recovered for a day"
    };
    let adopt = Fix::guess(format!("use the file on {other} instead; {how}"))
        .command(adopt_command(claim, volume, &other))
        .risk(Risk::RestartsPods);
    let finding =
        Finding::notice("SecondVolumeFile", ObjectId::of(claim), message).evidence(evidence);
    Some(
        finding
            .fix(Fix::guess(delete).risk(Risk::DeletesData))
            .fix(adopt.risk(Risk::DeletesData)),
    )
}

/// Returns the finding that restores or failovers have kept earlier data of a claim. Its commands are about the last one,
/// and name all claims of that restore, or of the group that has failed over.
pub fn kept_data(
    cx: &Context<'_>,
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
) -> Option<Finding> {
    let reports = reports(cx);
    let files = reports.0.values().flat_map(|storage| storage.files.keys());
    let kept: Vec<(&str, u64)> = files.filter_map(|file| split_kept(file)).collect();
    let own: BTreeSet<u64> = kept
        .iter()
        .filter(|file| file.0 == volume.name())
        .map(|file| file.1)
        .collect();
    let last = *own.last()?;

    // A later restore must not hide a file with lost writes.
    let replicated = Replicated::of(cx, claim);
    let restores = api_typed::backup::restore_numbers(&claim.metadata);
    let others = own
        .iter()
        .rev()
        .filter(|number| !restores.contains(&number.to_string().as_str()));
    let mut all_diverged = others.filter_map(|&number| {
        let name = format!("{}{KEPT_INFIX}{number}", volume.name());
        let mut holders = reports
            .0
            .iter()
            .filter(|(_, storage)| storage.files.contains_key(&name));
        let finding = holders.find_map(|(node, _)| {
            replicated
                .as_ref()?
                .diverged(cx, ObjectId::of(claim), node, number)
        })?;
        Some((number, finding))
    });
    let (number, diverged) = all_diverged.next().unzip();
    let number = number.unwrap_or(last);
    let earlier: Vec<String> = all_diverged.map(|(number, _)| number.to_string()).collect();

    // A node gives the same number to the files of unrelated applications that it keeps in the same second.
    let group = |volume: &PersistentVolume| Record::of(volume).map(|record| record.group);

    let mut claims = BTreeSet::new();
    for (name, _) in kept.iter().filter(|file| file.1 == number) {
        // The answer names a permission that is missing.
        if let Ok(Some(other)) = cx.get::<PersistentVolume>("", name)
            && let Some(key) = claim_key(&other).filter(|key| *key.namespace == *claim.namespace())
            && volume_phase(&other) == "Bound"
            && (diverged.is_none() || group(&other) == group(volume))
        {
            claims.insert(key.name.to_string());
        }
    }

    let claims = Vec::from_iter(claims).join(" ");
    let command = format!(
        "orlop volume recover {claims} -n {} --file {number}",
        claim.namespace()
    );
    let delete =
        Fix::guess("if it is no longer needed, delete it").command(format!("{command} --delete"));
    let recover = Fix::guess("use it again; the present data is kept then").command(&command);

    let mut finding = diverged.unwrap_or_else(|| {
        let event = if replicated.is_some() {
            "a restore or failover"
        } else {
            "a restore"
        };
        let message = format!(
            "has {} with its data from before {event}",
            counted(own.len(), "kept file")
        );
        Finding::notice("ReplacedDataKept", ObjectId::of(claim), message)
    });

    // `orlop status` shows only the message.
    finding.message += &format!("; `{command}` uses it again, and `{command} --delete` deletes it");
    if !earlier.is_empty() {
        finding.message += &format!(
            "; earlier files may have lost writes too: {}",
            earlier.join(", ")
        );
    }
    Some(
        finding
            .fix(delete.risk(Risk::DeletesData))
            .fix(recover.risk(Risk::RestartsPods)),
    )
}

/// Returns the number of the newest file of a volume that a node keeps.
pub fn last_kept_file(cx: &Context<'_>, node: &str, volume: &PersistentVolume) -> Option<u64> {
    let reports = reports(cx);
    let files = reports.0.get(node)?.files.keys();
    files
        .filter_map(|file| split_kept(file))
        .filter(|(name, _)| *name == volume.name())
        .map(|(_, number)| number)
        .max()
}

/// Returns the finding that a node has files to which no claim or retained volume refers.
pub fn without_claim(cx: &Context<'_>, node: &Node, storage: &NodeStorage) -> Option<Finding> {
    // The controller and a restore create the PersistentVolume when its file is complete.
    if storage.is_transferring {
        return None;
    }
    let requests = NodeRequests::of(node).requests;
    let is_unclaimed = |file: &&str| {
        // A node that has lost its assignments gets them again.
        if let Some(name) = file.strip_prefix(REPLICA_PREFIX) {
            let Ok(volume) = cx.get::<PersistentVolume>("", name) else {
                return false;
            };
            let record = volume.as_deref().and_then(Record::of);
            return record.is_none_or(|record| record.nodes().all(|holder| holder != node.name()));
        }

        let name = file.strip_suffix(MOVING_SUFFIX).unwrap_or(*file);
        let name = split_kept(name).map_or(name, |(volume, _)| volume);
        match cx.get::<PersistentVolume>("", name) {
            Ok(Some(volume)) => {
                node_of(&volume) != Some(node.name()) && volume_phase(&volume) != "Bound"
            }
            Ok(None) => !requests.contains_key(name),
            // The answer names a permission that is missing.
            Err(_) => false,
        }
    };
    let files: Vec<&str> = storage
        .files
        .keys()
        .map(String::as_str)
        .filter(is_unclaimed)
        .collect();
    if files.is_empty() {
        return None;
    }

    let message = format!(
        "has {} without a claim: {}",
        counted(files.len(), "volume file"),
        enumerate(files)
    );
    let summary = format!(
        "if their data is not needed, delete them in {} on that host; otherwise restore their namespace with --adopt",
        storage.directory
    );
    let finding = Finding::notice("VolumeFileWithoutClaim", ObjectId::of(node), message);
    Some(finding.fix(Fix::guess(summary).risk(Risk::DeletesData)))
}

fn reports(cx: &Context<'_>) -> Rc<Reports> {
    cx.cached("", || {
        let nodes = cx.list_visible::<Node>().items;
        let asked = nodes.iter().filter(|node| has_storage(node));
        Reports(
            asked
                .filter_map(|node| Some((node.name().to_owned(), cx.storage(node.name())?.clone())))
                .collect(),
        )
    })
}

fn lacks(cx: &Context<'_>, storage: &NodeStorage, volume: &PersistentVolume) -> bool {
    !storage.has_more_files
        && !storage.files.contains_key(volume.name())
        && !is_being_restored(cx, volume)
        && Record::of(volume).is_none_or(|record| record.takeover.is_none())
}

/// Returns the node that has a complete replica of a volume, and can take it over.
fn replica_node(cx: &Context<'_>, volume: &PersistentVolume) -> Option<String> {
    Some(replicas::failover(cx, volume, node_of(volume)?)?.to)
}

/// Whether a restore has locked the claim of a volume. A missing file is then a problem of that restore.
fn is_being_restored(cx: &Context<'_>, volume: &PersistentVolume) -> bool {
    let Some(claim) = claim_key(volume) else {
        return false;
    };
    // The answer names a permission that is missing.
    let Ok(Some(namespace)) = cx.get_json(&ObjectId::named::<Namespace>("", &claim.namespace))
    else {
        return false;
    };
    RestoreLock::of(&namespace).is_some_and(|lock| lock.claims.contains(&*claim.name))
}

/// Returns the volume and the number of a file that a restore has kept.
fn split_kept(file: &str) -> Option<(&str, u64)> {
    let (volume, number) = file.rsplit_once(KEPT_INFIX)?;
    Some((volume, number.parse().ok()?))
}

/// Returns the node and the age of the newest file of a volume that is not on its own node.
fn file_elsewhere(cx: &Context<'_>, volume: &PersistentVolume) -> Option<(String, u64)> {
    let renamed = format!("{}{MOVING_SUFFIX}", volume.name());
    let reports = reports(cx);
    let others = reports
        .0
        .iter()
        .filter(|(node, _)| node_of(volume) != Some(node.as_str()));
    let files = others.filter_map(|(node, storage)| {
        let age = storage
            .files
            .get(volume.name())
            .or(storage.files.get(&renamed))?;
        Some((node.clone(), *age))
    });
    files.min_by_key(|(_, age)| *age)
}

/// Returns the claims of those volumes of a node that pass `filter`.
fn claims_on(
    cx: &Context<'_>,
    node: &str,
    filter: &dyn Fn(&PersistentVolume) -> bool,
) -> Vec<Arc<PersistentVolumeClaim>> {
    let index = cx.cached("", || {
        let mut index: BTreeMap<String, Vec<Arc<PersistentVolume>>> = BTreeMap::new();
        for volume in cx.list_visible::<PersistentVolume>().items {
            if let Some(node) = node_of(&volume) {
                index
                    .entry(node.to_owned())
                    .or_default()
                    .push(Arc::clone(&volume));
            }
        }
        VolumesByNode(index)
    });

    let mut claims = Vec::new();
    for volume in index.0.get(node).into_iter().flatten() {
        // The answer names a permission that is missing.
        if filter(volume)
            && let Some(key) = claim_key(volume)
            && let Ok(Some(claim)) = cx.get::<PersistentVolumeClaim>(&key.namespace, &key.name)
            && is_bound_to(volume, &claim)
        {
            claims.push(claim);
        }
    }
    claims
}

fn deleted_node(cx: &Context<'_>, name: &str) -> Finding {
    let id = ObjectId::named::<Node>("", name);
    let finding = Finding::broken(
        "NodeWithVolumesDeleted",
        id,
        "was deleted, but claims have their volumes on it",
    );
    let advice = format!("let {name} join again; if its host is lost and switched off");
    with_recovery(cx, finding, &advice)
}

/// Adds to the finding about a lost node the failover of its volumes, and the restore of those without a replica.
fn with_recovery(cx: &Context<'_>, finding: Finding, advice: &str) -> Finding {
    let finding = replicas::with_failover(cx, finding);
    let claims = claims_on(cx, &finding.object.name, &|volume| {
        replica_node(cx, volume).is_none()
    });
    if claims.is_empty() {
        return finding;
    }

    let flag = format!(" --from-node {}", quote(&finding.object.name));
    with_restore(cx, finding, &claims, advice, &flag)
}

/// Returns the finding about a volume whose new node does not have its file yet.
fn moving(claim: &PersistentVolumeClaim, from: &str, to: &str, is_running: bool) -> Finding {
    let id = ObjectId::of(claim);
    if is_running {
        return Finding::starting(MOVING, id, format!("is being moved from {from} to {to}"));
    }

    let message = format!("waits for its data: its move from {from} to {to} was interrupted");
    Finding::broken(MOVE_UNFINISHED, id, message)
        .fix(Fix::observed("finish the move").command(move_command(claim, to)))
        .fix(Fix::observed("cancel the move").command(move_command(claim, from)))
}

/// Returns the command for the use of a plain file on another node. For a replicated volume, `--adopt` means the replica.
fn adopt_command(claim: &PersistentVolumeClaim, volume: &PersistentVolume, node: &str) -> String {
    if Record::of(volume).is_some() {
        format!(
            "orlop volume recover {} -n {}",
            claim.name(),
            claim.namespace()
        )
    } else {
        move_command(claim, node) + " --adopt"
    }
}

/// Returns the command that moves the volume of a claim to a node.
pub fn move_command(claim: &PersistentVolumeClaim, node: &str) -> String {
    format!(
        "orlop volume move {} -n {} --to-node {}",
        claim.name(),
        claim.namespace(),
        quote(node)
    )
}

#[test]
fn fixtures() {
    let claim = include_str!("../testdata/local_claim.txt");
    crate::fixture::check(&[claim, include_str!("../testdata/volume_files.txt")].concat());
}
