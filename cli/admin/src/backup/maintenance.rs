//! `orlop backup list`, `verify`, `check` and `delete`, which need a repository but no cluster.

use anyhow::{Result, ensure};
use backup::{Backup, Check, Mode, Repository};
use clap::Args;
use kubectl::client_config::GlobalArgs;

use super::repository::age;
use super::{RepositoryArgs, contents};

/// Arguments of a command that needs only a repository.
#[derive(Args, Clone, Debug)]
pub struct ListArgs {
    #[command(flatten)]
    pub(super) source: RepositoryArgs,
    #[command(flatten)]
    pub(super) connection: GlobalArgs,
}

/// Arguments of `orlop backup check`. The hidden ones are for `orlop backup enable`.
#[derive(Args, Clone, Debug)]
pub struct CheckArgs {
    /// Write a mark with this ID; the repository need not exist
    #[arg(long, value_name = "ID", hide = true, group = "step")]
    mark: Option<u64>,
    /// Expect the mark with this ID; the repository need not exist
    #[arg(long, value_name = "ID", hide = true, group = "step")]
    expect_mark: Option<u64>,
    /// Create the repository unless it exists, and delete the mark
    #[arg(long, hide = true, group = "step")]
    create: bool,
    #[command(flatten)]
    pub(super) source: RepositoryArgs,
    #[command(flatten)]
    pub(super) connection: GlobalArgs,
}

/// Arguments of `orlop backup delete`.
#[derive(Args, Clone, Debug)]
pub struct DeleteArgs {
    /// IDs of the backups
    #[arg(
        value_name = "ID",
        required_unless_present = "of_cluster",
        conflicts_with = "of_cluster"
    )]
    ids: Vec<String>,
    /// Delete all backups of the cluster with this ID, as shown by `orlop backup list`
    #[arg(long, value_name = "ID")]
    of_cluster: Option<String>,
    /// Also delete the last backup of a cluster, the newest data of a volume or an image, or a backup that cannot be read
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    pub(super) source: RepositoryArgs,
    #[command(flatten)]
    pub(super) connection: GlobalArgs,
}

/// Runs `orlop backup list`. The tab Volumes of the web page reads its first two and last two columns.
pub(super) fn list(ListArgs { source, .. }: ListArgs) -> Result<()> {
    let catalog = source.open(Mode::Read)?.catalog();
    let has_images = catalog.backups.iter().any(|backup| {
        !backup.manifest.images.is_empty() || !backup.manifest.failed_images.is_empty()
    });
    let image_cell = |text: &str| {
        if has_images {
            format!("{text}\t")
        } else {
            String::new()
        }
    };
    let mut text = format!(
        "ID\tCREATED\tAGE\tVOLUMES\t{}FAILED\tCLUSTER\n",
        image_cell("IMAGES")
    );
    for backup in &catalog.backups {
        let Backup {
            id, time, manifest, ..
        } = backup;
        let volumes = manifest.volumes.len();
        let failed = manifest.failed.len() + manifest.failed_images.len();
        let images = image_cell(&manifest.images.len().to_string());
        text.push_str(&format!(
            "{id}\t{time:.0}\t{}\t{volumes}\t{images}{failed}\t{}\n",
            age(*time),
            backup.cluster()
        ));
    }
    crate::print_table(&text)?;
    for damage in &catalog.unreadable {
        kubectl::report!("{damage}");
    }
    ensure!(
        catalog.unreadable.is_empty(),
        "cannot read {} backups",
        catalog.unreadable.len()
    );
    Ok(())
}

/// Runs `orlop backup verify` for all backups.
pub(super) fn verify(ListArgs { source, .. }: ListArgs) -> Result<()> {
    let repository = source.open(Mode::Read)?;
    let damages = repository.verify()?;
    let catalog = repository.catalog();
    let total = catalog.backups.len() + catalog.unreadable.len();
    ensure!(total > 0, "the repository contains no backup");
    for damage in &damages {
        kubectl::report!("{damage}");
    }
    let mut intact = 0;
    for backup in catalog
        .backups
        .iter()
        .filter(|backup| damages.iter().all(|damage| damage.backup != backup.id))
    {
        if let Err(error) = contents::read(&repository, backup) {
            kubectl::report!("backup {} is damaged: {error:#}", backup.id);
            continue;
        }
        intact += 1;
        let failed = match (
            backup.manifest.failed.len(),
            backup.manifest.failed_images.len(),
        ) {
            (0, 0) => String::new(),
            (volumes, 0) => format!(", but could not read {volumes} volumes"),
            (0, images) => format!(", but could not read {images} images"),
            (volumes, images) => {
                format!(", but could not read {volumes} volumes and {images} images")
            }
        };
        kubectl::report!("backup {} is intact{failed}", backup.id);
    }
    ensure!(
        intact == total,
        "{} of {total} backups are damaged. Check the disk of the repository, and create a backup: \
         it stores the damaged data again if the cluster still has it",
        total - intact
    );
    Ok(())
}

/// Runs `orlop backup check`.
pub(super) fn check(arguments: CheckArgs) -> Result<()> {
    let plain = if arguments.create {
        Check::Create
    } else {
        Check::Existing
    };
    let check = arguments
        .mark
        .map(Check::Mark)
        .or(arguments.expect_mark.map(Check::Marked))
        .unwrap_or(plain);
    let target = arguments.source.target()?;
    Repository::check(&target, check)?;

    if check == Check::Existing {
        kubectl::report!("repository {} can be written and read", target.location);
    }
    Ok(())
}

/// Runs `orlop backup delete`.
pub(super) fn delete(
    DeleteArgs {
        mut ids,
        of_cluster,
        force,
        source,
        ..
    }: DeleteArgs,
) -> Result<()> {
    let mut repository = source.open(Mode::Write)?;
    if let Some(cluster) = of_cluster {
        let own = repository
            .catalog()
            .backups
            .into_iter()
            .filter(|backup| backup.cluster() == cluster);
        ids.extend(own.map(|backup| backup.id));
        ensure!(
            !ids.is_empty(),
            "there is no backup of cluster {cluster}; see `orlop backup list`"
        );
    }
    repository.delete_backups(&ids, force)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        check: CheckArgs,
    }

    #[test]
    fn only_the_storage_that_was_marked_has_the_mark() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().display();
        std::fs::write(folder.path().join("key"), "ab".repeat(32)).unwrap();
        let passes = |name: &str, flags: &str| {
            let line = format!("check --repository {root}/{name} --key-file {root}/key {flags}");
            check(Line::parse_from(line.split_whitespace()).check).is_ok()
        };

        assert!(passes("a", "--mark 1") && passes("a", "--expect-mark 1"));
        assert!(!passes("a", "--expect-mark 2") && !passes("a", ""));
        assert!(!passes("b", "--expect-mark 1") && !folder.path().join("b").exists());

        assert!(passes("a", "--create") && folder.path().join("a/config").exists());
        assert!(!folder.path().join("a/orlop/mark-1").exists());
    }
}
