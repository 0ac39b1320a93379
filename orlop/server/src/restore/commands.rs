//! `orlop backup restore` and `orlop member recover`.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use admin_commands::backup::{RestoreModeArgs, SourceArgs, open, summary};
use admin_commands::{blocking, local_error};
use admin_types::restored_cluster::{RestoreMode, TAKE_OVER};
use apiserver::restored_cluster::mark_unfinished;
use backup::Mode;
use clap::Args;
use config::{data_dir, host};
use jiff::Timestamp;
use kubectl::RunningCommand;
use kubectl::error::{Error, Result};

/// Restore a backup into an empty data directory, as the first server
#[derive(Args, Clone, Debug)]
pub struct BackupRestoreArgs {
    #[command(flatten)]
    source: SourceArgs,
    /// Data directory of the new server
    #[arg(long, value_name = "DIR", env = data_dir::DATA_DIR_VARIABLE, default_value = data_dir::DATA_DIR)]
    data_dir: PathBuf,
    /// Server name. Default: host name
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// IP address announced to other hosts. Default: detected automatically
    #[arg(long, value_name = "IP")]
    advertise_address: Option<IpAddr>,
    /// API server port
    #[arg(long, default_value_t = 6443)]
    port: u16,
    #[command(flatten)]
    mode: RestoreModeArgs,
    /// Make no backups until `orlop backup restore-cluster` has restored the data
    #[arg(long, hide = true)]
    unfinished: bool,
}

/// Disaster recovery after quorum loss: make the (stopped) server on this host the only member
#[derive(Args, Debug)]
pub struct MemberRecoverArgs {
    /// Data directory of the server
    #[arg(long, value_name = "DIR", env = data_dir::DATA_DIR_VARIABLE, default_value = data_dir::DATA_DIR)]
    data_dir: PathBuf,
    /// Confirm that all other servers are lost. Writes this server has not received are lost too
    #[arg(long)]
    force_new_cluster: bool,
}

/// Runs `orlop backup restore`.
pub fn restore(arguments: &BackupRestoreArgs) -> RunningCommand<'_> {
    Box::pin(blocking(arguments, restore_backup))
}

fn restore_backup(arguments: BackupRestoreArgs) -> anyhow::Result<()> {
    let mode = arguments.mode.mode();
    let (mut contents, stored) = open(
        &arguments.source,
        if mode.is_test() {
            Mode::ReadUnlocked
        } else {
            Mode::Read
        },
    )?;
    let name = arguments.name.map_or_else(host::hostname, Ok)?;
    let address = SocketAddr::new(
        host::advertise_address(arguments.advertise_address),
        arguments.port,
    );
    let summary = summary(&contents);
    if arguments.unfinished {
        contents.state.snapshot =
            mark_unfinished(&contents.state.snapshot, Timestamp::now(), &mut rand::rng());
    }
    let file = super::restore(contents, &arguments.data_dir, name, address, mode)?;
    eprintln!(
        "restored {summary}, as server {} (id {}) at {}",
        file.name, file.member, file.address
    );
    if mode.is_test() {
        eprintln!(
            "this is a test restore: it takes over no nodes, and sends no alerts, backups or ACME orders"
        );
    } else if mode == RestoreMode::Separate {
        eprintln!(
            "the nodes of the original stay with it. If it is lost and they have survived, start this server and run `{TAKE_OVER}`. \
             If it still runs, restore with --test instead: this cluster sends alerts and runs CronJobs too"
        );
    }
    println!("orlop server --data-dir {}", arguments.data_dir.display());
    let has_images = |backup: &backup::Backup| {
        !backup.manifest.images.is_empty() || !backup.manifest.failed_images.is_empty()
    };
    if let Some((_, backup)) = stored
        && (has_images(&backup) || !backup.manifest.volumes.is_empty())
    {
        let data = if has_images(&backup) {
            "volumes and images"
        } else {
            "volumes"
        };
        let (effect, flag) = match mode {
            RestoreMode::TakeOver => ("", ""),
            _ => (
                ", and delete the Nodes that have not returned",
                " --replace-nodes",
            ),
        };
        eprintln!(
            "when the nodes are ready, restore the {data}{effect}:\n  \
             orlop backup restore-volumes{flag}{} --backup {}",
            arguments.source.repository.flags(),
            backup.id
        );
    }
    Ok(())
}

/// Runs `orlop member recover`.
pub fn recover(arguments: &MemberRecoverArgs) -> Result<()> {
    if !arguments.force_new_cluster {
        return Err(Error::Message(
            "this discards all other servers and any writes this server has not received. Confirm with --force-new-cluster"
            .to_owned(),
        ));
    }
    let recovered = super::force_new_cluster(&arguments.data_dir).map_err(local_error)?;
    let removed = if recovered.removed.is_empty() {
        "none".to_owned()
    } else {
        recovered.removed.join(", ")
    };
    eprintln!(
        "warning: server {} is now the only member of the cluster; removed members: {removed}",
        recovered.file.name
    );
    eprintln!(
        "warning: it has {} objects; writes that it had not received are lost",
        recovered.objects
    );
    eprintln!(
        "the previous data was moved to {}",
        recovered.previous_data.display()
    );
    println!("orlop server --data-dir {}", arguments.data_dir.display());
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        restore: BackupRestoreArgs,
    }

    #[test]
    fn flags_select_one_mode() {
        for (flags, expected) in [
            ("", Some(RestoreMode::Separate)),
            ("--take-over-nodes", Some(RestoreMode::TakeOver)),
            ("--test --unfinished", Some(RestoreMode::Test)),
            ("--test --allow-egress", Some(RestoreMode::TestWithEgress)),
            ("--test --take-over-nodes", None),
            ("--allow-egress", None),
        ] {
            let line = Line::try_parse_from(
                format!("restore file --key-file key {flags}").split_whitespace(),
            );
            assert_eq!(
                line.ok().map(|line| line.restore.mode.mode()),
                expected,
                "{flags}"
            );
        }
    }
}
