//! `orlop backup list`, `verify` and `delete`, which need a repository but no cluster.

use std::io::Write as _;

use anyhow::{Result, ensure};
use backup::{Backup, Mode};
use clap::Args;
use kubectl::tabwriter;

use super::repository::{RepositoryArgs, age};

/// Arguments of `orlop backup delete`.
#[derive(Args, Clone, Debug)]
pub struct DeleteArgs {
    /// IDs of the backups
    #[arg(value_name = "ID", required_unless_present = "of_cluster", conflicts_with = "of_cluster")]
    ids: Vec<String>,
    /// Delete all backups of the cluster with this ID, as shown by `orlop backup list`
    #[arg(long, value_name = "ID")]
    of_cluster: Option<String>,
    /// Also delete the last backup of a cluster, the newest data of a volume or an image, or a backup that cannot be read
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    target: RepositoryArgs,
}

/// Runs `orlop backup list`.
pub(super) fn list(arguments: RepositoryArgs) -> Result<()> {
    let catalog = arguments.open(Mode::Read)?.catalog();
    let has_images = catalog
        .backups
        .iter()
        .any(|it| !it.manifest.images.is_empty() || !it.manifest.failed_images.is_empty());
    let image_cell = |text: &str| if has_images { format!("{text}\t") } else { String::new() };
    let mut text = format!("ID\tCREATED\tAGE\tVOLUMES\t{}FAILED\tCLUSTER\n", image_cell("IMAGES"));
    for backup in &catalog.backups {
        let Backup { id, time, manifest, .. } = backup;
        let volumes = manifest.volumes.len();
        let failed = manifest.failed.len() + manifest.failed_images.len();
        let images = image_cell(&manifest.images.len().to_string());
        text.push_str(&format!(
            "{id}\t{time:.0}\t{}\t{volumes}\t{images}{failed}\t{}\n",
            age(*time),
            backup.cluster()
        ));
    }
    std::io::stdout().lock().write_all(tabwriter::align(&text, tabwriter::TABLE).as_bytes())?;
    for damage in &catalog.unreadable {
        kubectl::report!("{damage}");
    }
    ensure!(catalog.unreadable.is_empty(), "cannot read {} backups", catalog.unreadable.len());
    Ok(())
}

/// Runs `orlop backup verify`.
pub(super) fn verify(arguments: RepositoryArgs) -> Result<()> {
    let repository = arguments.open(Mode::Read)?;
    let damages = repository.verify()?;
    let catalog = repository.catalog();
    let total = catalog.backups.len() + catalog.unreadable.len();
    ensure!(total > 0, "the repository contains no backup");
    for damage in &damages {
        kubectl::report!("{damage}");
    }
    let mut intact = 0;
    for backup in catalog.backups.iter().filter(|backup| damages.iter().all(|it| it.backup != backup.id)) {
        if let Err(error) = arguments.read_state(&repository, backup) {
            kubectl::report!("backup {} is damaged: {error:#}", backup.id);
            continue;
        }
        intact += 1;
        let failed = match (backup.manifest.failed.len(), backup.manifest.failed_images.len()) {
            (0, 0) => String::new(),
            (volumes, 0) => format!(", but could not read {volumes} volumes"),
            (0, images) => format!(", but could not read {images} images"),
            (volumes, images) => format!(", but could not read {volumes} volumes and {images} images"),
        };
        kubectl::report!("backup {} is intact{failed}", backup.id);
    }
    ensure!(
        intact == total,
        "{} of {total} backups are damaged, and later ones may reuse their data. Use another repository, or delete the damaged packs and run `restic repair index`",
        total - intact
    );
    Ok(())
}

/// Runs `orlop backup delete`.
pub(super) fn delete(DeleteArgs { mut ids, of_cluster, force, target }: DeleteArgs) -> Result<()> {
    let mut repository = target.open(Mode::Write)?;
    if let Some(cluster) = of_cluster {
        let own = repository.catalog().backups.into_iter().filter(|backup| backup.cluster() == cluster);
        ids.extend(own.map(|backup| backup.id));
        ensure!(!ids.is_empty(), "there is no backup of cluster {cluster}; see `orlop backup list`");
    }
    repository.delete_backups(&ids, force)
}
