//! Restores the data of volumes whose PersistentVolumes exist: after a restore of the cluster, or
//! after a node was lost.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use api_typed::local_volume::node_of;
use api_typed::object::Object as _;
use api_typed::storage;
use backup_core::claim::RESTORED_FROM;
use backup_core::placement::RESTORING_TO;
use backup_core::report::{Outcome, Report, Subject};
use backup_core::selection::{self, is_being_deleted};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};

use crate::cluster::claim_name;
use crate::image_data::add_linked_images;
use crate::node_files::NodeFiles;
use crate::volume_data::{DataPlan, Restore, VolumeRequest};

/// Reason why `--overwrite` is not obeyed for a volume.
const IN_USE: &str = "it has its file, which this command never replaces; use \
     `orlop backup restore-data`, or keep the file with --skip-data";

/// Restores the data of existing PersistentVolumes.
///
/// - With `from_node`, restores the volumes of that lost node on [`Restore::to_node`], or else on a
///   node with room, and deletes their pods so that they start there.
/// - Without `from_node`, restores each volume whose file is missing on its own node, and the
///   content of images that no node has.
/// - `replaces_nodes` adds the volumes of all Nodes that are deleted or
///   [unreported](crate::is_unreported), and deletes those Nodes.
///
/// # Errors
/// When `from_node` is ready, or the API fails. Volumes that fail are in the report, and do not
/// stop the others.
pub fn restore_volumes(
    restore: &Restore,
    from_node: Option<&str>,
    replaces_nodes: bool,
) -> Result<Report> {
    let cluster = restore.cluster;
    let volumes = cluster.list::<PersistentVolume>(None)?;
    let claims = cluster.list::<PersistentVolumeClaim>(None)?;
    if let Some(name) = from_node {
        require_lost(restore, name, &volumes)?;
    }

    let needs_nodes = replaces_nodes || (from_node.is_some() && restore.to_node.is_none());
    let chosen_nodes = if needs_nodes {
        cluster.choose_nodes(&volumes, from_node)?
    } else {
        BTreeMap::new()
    };

    for name in restore.skip_data.iter() {
        let count = claims.iter().filter(|claim| claim.name() == name).count();
        ensure!(
            count <= 1,
            "--skip-data {name}: {count} namespaces have such a claim; use NAMESPACE/{name}"
        );
    }

    let mut report = Report::default();
    let mut plans = Vec::new();
    let mut files = NodeFiles::new(cluster);
    for volume in &volumes {
        let Some(node) = node_of(volume) else {
            continue;
        };
        let subject = Subject::data(volume.name(), &claim_name(volume));
        if let Some(reason) = why_left_out(restore, volume, node, from_node) {
            report.set(subject, Outcome::LeftOut, reason);
            continue;
        }

        let claim = claims
            .iter()
            .find(|claim| storage::is_bound_to(volume, claim));
        let chosen_node = chosen_nodes.get(volume.name()).map(String::as_str);
        let request = VolumeRequest {
            volume,
            source: None,
            target: chosen_node.or(restore.to_node).unwrap_or(node),
            // The file of a volume without a claim is kept too, whatever the flags say.
            is_bound: true,
            is_excluded: claim.is_some_and(selection::is_excluded),
        };
        match plan_volume(restore, &mut files, request) {
            Ok(plan) if from_node.is_none() && ignores_overwrite(restore, &plan) => {
                report.set(subject, Outcome::Failed, IN_USE);
            }
            Ok(plan) => {
                report.set(subject.clone(), plan.outcome, &plan.reason);
                plans.push((subject, plan));
            }
            Err(error) => report.set(subject, Outcome::Failed, format!("{error:#}")),
        }
    }
    report_missing_volumes(restore, from_node.is_some(), &volumes, &claims, &mut report);

    if !restore.dry_run {
        (cluster.report)(&format!("plan: {}", report.totals(true)));
        // Record all chosen nodes before the first volume moves, so that a repeated command chooses
        // the same nodes.
        for (subject, plan) in &plans {
            (cluster.report)(&format!("plan for {}: {}", subject.name, plan.reason));
            if chosen_nodes.contains_key(plan.volume.name()) {
                let node = Some(plan.node.as_str().into());
                cluster.annotate::<PersistentVolume>(
                    None,
                    plan.volume.name(),
                    RESTORING_TO,
                    node,
                )?;
            }
        }
        for (subject, plan) in plans {
            if let Err(error) = execute(restore, &plan) {
                report.set(subject, Outcome::Failed, format!("{error:#}"));
            }
        }
        if report.failures().next().is_none() {
            retire_nodes(restore, from_node, replaces_nodes)?;
        }
    }

    if from_node.is_some() {
        for name in restore.backup.manifest.images.keys() {
            report.set(
                Subject::image(name),
                Outcome::LeftOut,
                "omit --from-node to restore images",
            );
        }
    } else if let Err(error) = add_linked_images(restore, &mut report) {
        report.set(Subject::images(), Outcome::Failed, format!("{error:#}"));
    }
    Ok(report)
}

fn plan_volume(
    restore: &Restore,
    files: &mut NodeFiles,
    request: VolumeRequest,
) -> Result<DataPlan> {
    let mut plan = restore.plan_data(files, request)?;
    // A file that is kept counts too, because an interrupted run may have restored it.
    if restore.skip_damaged {
        plan.reason = restore.check_data(&plan)?;
    }
    Ok(plan)
}

/// Returns why a volume on `node` is not restored, or `None` if it is.
fn why_left_out(
    restore: &Restore,
    volume: &PersistentVolume,
    node: &str,
    from_node: Option<&str>,
) -> Option<String> {
    // An interrupted command may have assigned the volume to its new node already.
    let is_assigned =
        restore.to_node == Some(node) || volume.annotation(RESTORING_TO) == Some(node);
    let is_selected = from_node.is_none_or(|lost| lost == node) || is_assigned;

    if !is_selected {
        Some(format!("it is on node {node}"))
    } else if is_being_deleted(volume) {
        Some("it is being deleted".to_owned())
    } else if restore.skips(&claim_name(volume)) {
        Some("--skip-data names it".to_owned())
    } else {
        None
    }
}

/// Returns whether a plan keeps a file although the user has asked for the data of the backup.
fn ignores_overwrite(restore: &Restore, plan: &DataPlan) -> bool {
    let is_in_backup = restore
        .backup
        .manifest
        .volumes
        .contains_key(plan.volume.name());
    restore.choice.wants_backup() && is_in_backup && plan.outcome == Outcome::Kept
}

fn require_lost(restore: &Restore, name: &str, volumes: &[PersistentVolume]) -> Result<()> {
    let cluster = restore.cluster;
    ensure!(
        cluster.is_lost(name)?,
        "node {name} is ready, and has newer data than the backup; use `orlop volume move`"
    );

    // Pods count too, because an interrupted command may have reassigned all volumes already.
    let is_known =
        volumes.iter().any(|volume| node_of(volume) == Some(name)) || cluster.has_pods_on(name)?;
    ensure!(
        is_known,
        "node {name} has no local volumes; if they were restored already, nothing is left to do"
    );
    Ok(())
}

/// Deletes the Nodes that are replaced. For `from_node`, only tells the user how to remove it,
/// because that node may be a server, or may return.
fn retire_nodes(restore: &Restore, from_node: Option<&str>, replaces_nodes: bool) -> Result<()> {
    let cluster = restore.cluster;
    if let Some(name) = from_node
        && cluster.get::<Node>(None, name)?.is_some()
    {
        (cluster.report)(&format!(
            "if its host will not return, run `orlop node remove {name} --dead`"
        ));
    }
    if replaces_nodes {
        cluster.delete_unreported_nodes()
    } else {
        Ok(())
    }
}

fn execute(restore: &Restore, plan: &DataPlan) -> Result<()> {
    restore.write_data(plan)?;
    restore.assign(plan)?;
    restore.verify_data(plan)?;
    restore
        .cluster
        .annotate::<PersistentVolume>(None, plan.volume.name(), RESTORING_TO, None)
}

/// Reports the volumes of the backup that have no PersistentVolume.
fn report_missing_volumes(
    restore: &Restore,
    is_for_one_node: bool,
    volumes: &[PersistentVolume],
    claims: &[PersistentVolumeClaim],
    report: &mut Report,
) {
    let stored = &restore.backup.manifest.volumes;
    let exists = |name: &str| {
        volumes
            .iter()
            .any(|volume| volume.name() == name || volume.annotation(RESTORED_FROM) == Some(name))
    };
    let is_other_cluster = !stored.keys().any(|name| exists(name));

    for (name, data) in stored.iter().filter(|(name, _)| !exists(name)) {
        let is_replaced = claims
            .iter()
            .any(|claim| claim.key().to_string() == data.claim);
        let state = if is_replaced {
            "the claim has another volume now"
        } else {
            "its claim no longer exists"
        };
        // A claim that was simply deleted is no failure. It is a failure if the user probably
        // expects the data: the claim exists again, or none of the backup's volumes exists.
        let is_failure =
            (is_replaced || is_other_cluster) && !is_for_one_node && !restore.skips(&data.claim);
        let (outcome, advice) = if is_failure {
            (Outcome::Failed, ", or --skip-data")
        } else {
            (Outcome::LeftOut, "")
        };
        let reason = format!("{state}; use `orlop backup restore-namespace`{advice}");
        report.set(Subject::data(name, &data.claim), outcome, reason);
    }
}
