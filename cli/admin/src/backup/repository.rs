//! The parts of `orlop backup` that work with a repository, and so with volumes.

pub(super) mod restore_data;

use std::sync::Arc;

use anyhow::Context as _;
use api::time::human_duration;
use api_typed::size::human_size;
use backup::{Backup, FoundDamage, Mode, Restore};
use backup_core::catalog::Wanted;
use backup_core::namespace::StoredObject;
use backup_core::report::Report;
use backup_core::volume_file::Choice;
use clap::Args;
use jiff::Timestamp;
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolume};
use kubectl::client_config::{CliSession, GlobalArgs};
use kubectl::error::{Error, Result};
use kubectl::terminal_text::escape_cell;

use super::{RepositoryArgs, contents};
use crate::plan_output::PlanOutputArgs;
use crate::{blocking, cluster_of, restored_cluster};

/// Start of the message that names the backup of a restore. Its ID follows.
pub(super) const USING_BACKUP: &str = "using backup ";
/// Exit status of a restore that has done everything except for the damaged files.
pub(super) const SKIPPED_DAMAGE: u8 = 3;

#[derive(Args, Clone, Debug)]
pub(super) struct CommonRestoreArgs {
    #[command(flatten)]
    pub source: RepositoryArgs,
    /// ID of the backup. Default: the newest one, unless those of several clusters fit
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    /// Node to restore the volumes on. Default: the node that had them
    #[arg(long, value_name = "NODE")]
    to_node: Option<String>,
    /// Use the backup where a node has other data for a restored volume. `orlop volume recover` has the replaced file
    #[arg(long)]
    overwrite: bool,
    /// Use the newest file that a node has of a restored volume, instead of the backup. With --overwrite, unless it is
    /// older than the backup
    #[arg(long)]
    adopt: bool,
    /// Do not restore the data of this claim. It keeps its present volume, or gets an empty one if it is created. Can be
    /// repeated
    #[arg(long, value_name = "[NAMESPACE/]CLAIM")]
    skip_data: Vec<String>,
    /// Restore the intact files of a damaged backup, and leave out the others. The exit status is 3
    /// if any file is damaged
    #[arg(long)]
    skip_damaged: bool,
    /// Only show what would be restored, kept and left out
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    plan_output: PlanOutputArgs,
    #[command(flatten)]
    pub connection: GlobalArgs,
}

/// Arguments of `orlop backup restore-volumes`.
#[derive(Args, Clone, Debug)]
#[command(mut_arg("to_node", |arg| arg.requires("from_node")))]
pub struct RestoreVolumesArgs {
    /// Lost node. Its volumes are restored on nodes with room, or on --to-node, and their pods are deleted. Default: restore
    /// the volumes that are missing on their own nodes
    #[arg(long, value_name = "NODE")]
    from_node: Option<String>,
    /// After `backup restore`: delete the Nodes that have not reported since, and restore the volumes of all deleted Nodes
    /// on nodes with room
    #[arg(long, conflicts_with_all = ["from_node", "to_node"])]
    replace_nodes: bool,
    #[command(flatten)]
    pub(super) common: CommonRestoreArgs,
}

/// Arguments of `orlop backup restore-namespace`.
#[derive(Args, Clone, Debug)]
pub struct RestoreNamespaceArgs {
    /// Name of the namespace
    name: String,
    #[command(flatten)]
    pub(super) common: CommonRestoreArgs,
}

/// Returns the volumes of a backup as a table with tabs, after an empty line.
pub(super) fn volume_table(backup: &Backup) -> String {
    let mut text = "\nVOLUME\tCLAIM\tCAPACITY\tAGE\n".to_owned();
    for (name, data) in &backup.manifest.volumes {
        text.push_str(&format!(
            "{name}\t{}\t{}\t{}\n",
            data.claim,
            human_size(data.bytes),
            age(data.time)
        ));
    }
    for (name, why) in &backup.manifest.failed {
        text.push_str(&format!("volume {name} could not be read: {why}\n"));
    }
    text
}

/// Like [`volume_table`], for images. It is empty if there are none.
pub(super) fn image_table(Backup { manifest, .. }: &Backup) -> String {
    if manifest.images.is_empty() && manifest.failed_images.is_empty() {
        return String::new();
    }
    let mut text = "\nIMAGE\tTAGS\tSIZE\tAGE\n".to_owned();
    for (name, data) in &manifest.images {
        text.push_str(&format!(
            "{name}\t{}\t{}\t{}\n",
            data.tags,
            human_size(data.bytes),
            age(data.time)
        ));
    }
    for (name, why) in &manifest.failed_images {
        text.push_str(&format!(
            "image {name} could not be read: {}\n",
            escape_cell(why)
        ));
    }
    text
}

/// Runs `orlop backup restore-volumes`.
pub(super) async fn restore_volumes(arguments: &RestoreVolumesArgs) -> Result<()> {
    let from_node = arguments.from_node.clone();
    let replaces_nodes = arguments.replace_nodes;
    let work = move |restore: &Restore| {
        backup::restore_volumes(restore, from_node.as_deref(), replaces_nodes)
    };
    arguments.common.run(None, work).await
}

/// Runs `orlop backup restore-namespace`.
pub(super) async fn restore_namespace(arguments: &RestoreNamespaceArgs) -> Result<()> {
    let name = arguments.name.clone();
    let common = arguments.common.continuing(&name).await?;
    let is_default = common.backup.is_none();
    let work = move |restore: &Restore| {
        backup::restore_namespace(restore, objects_for(restore, &name)?, &name, is_default)
    };
    common.run(Some(arguments.name.clone()), work).await
}

/// Returns the objects of a namespace, all Namespaces and all PersistentVolumes.
fn objects_for(restore: &Restore, name: &str) -> anyhow::Result<Vec<StoredObject>> {
    let contents = contents::read(restore.repository, restore.backup)?;

    let mut objects = Vec::new();
    for (key, stored) in contents.state.snapshot.prefix(b"/") {
        let key = String::from_utf8_lossy(key);
        let resource = match key.splitn(5, '/').collect::<Vec<_>>()[..] {
            [
                "",
                "core",
                resource @ (Namespace::URL_PATH_SEGMENT | PersistentVolume::URL_PATH_SEGMENT),
                _,
            ] => resource,
            ["", group, resource, namespace, _] if namespace == name && group != "claims" => {
                resource
            }
            _ => continue,
        };
        let object = serde_json::from_slice(&stored.value())
            .with_context(|| format!("cannot read {key}"))?;
        objects.push(StoredObject {
            resource: resource.to_owned(),
            object,
        });
    }
    Ok(objects)
}

/// Prints the plan or the result of a restore, and fails if it has a failure.
fn print_report(report: &Report, is_plan: bool, output: &PlanOutputArgs) -> anyhow::Result<()> {
    if output.is_json() {
        output.print(&report.plan())?;
    } else {
        let mut text = format!(
            "NAME\t{}\tREASON\n",
            if is_plan { "PLAN" } else { "RESULT" }
        );
        for row in report.rows(is_plan) {
            text.push_str(&format!("{}\n", row.map(escape_cell).join("\t")));
        }
        crate::print_table(&text)?;
    }

    kubectl::report!(
        "{}{}",
        if is_plan { "plan: " } else { "" },
        report.totals(is_plan)
    );
    match report.failures().next() {
        Some((name, reason)) => anyhow::bail!("cannot restore {name}: {reason}"),
        None => Ok(()),
    }
}

pub(super) fn age(time: Timestamp) -> String {
    human_duration(Timestamp::now().duration_since(time))
}

// === impl CommonRestoreArgs ===

impl CommonRestoreArgs {
    async fn run(
        &self,
        namespace: Option<String>,
        work: impl FnOnce(&Restore) -> anyhow::Result<Report> + Send + 'static,
    ) -> Result<()> {
        let session = CliSession::open(&self.connection, "orlop").await?;
        let mode = if restored_cluster::is_test(&session).await? {
            Mode::ReadUnlocked
        } else {
            Mode::Read
        };
        let cluster = cluster_of(&session);
        let damage = Arc::new(FoundDamage::default());
        let found_damage = damage.clone();
        blocking(
            self,
            move |Self {
                      source,
                      backup,
                      to_node,
                      overwrite,
                      adopt,
                      skip_data,
                      skip_damaged,
                      dry_run,
                      plan_output,
                      ..
                  }| {
                let repository = source.open(mode)?;
                let wanted = Wanted {
                    cluster: Some(&cluster.known_identity()?),
                    namespace: namespace.as_deref(),
                };
                let backup = repository.find(backup.as_deref(), wanted)?;
                kubectl::report!(
                    "{USING_BACKUP}{} of {:.0}, {} old",
                    backup.id,
                    backup.time,
                    age(backup.time)
                );
                let report = work(&Restore {
                    cluster: &cluster,
                    repository: &repository,
                    backup: &backup,
                    to_node: to_node.as_deref(),
                    choice: Choice { adopt, overwrite },
                    skip_data: &skip_data,
                    skip_damaged,
                    damage: &found_damage,
                    repository_flags: &source.flags(),
                    dry_run,
                })?;
                print_report(&report, dry_run, &plan_output)
            },
        )
        .await?;

        let count = damage.count();
        if count > 0 {
            kubectl::report!(
                "error: {count} files or directories of the backup are damaged, and are missing \
                 from the data that is restored from it"
            );
            return Err(Error::Exit(SKIPPED_DAMAGE));
        }
        Ok(())
    }
}
