//! `orlop upgrade`: brings all hosts of a cluster to another binary (ADR 050).

use std::collections::BTreeMap;
use std::mem::discriminant;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use api::flag_duration::parse_duration;
use clap::Args;
use client::{Client, unless_missing};
use http::{HeaderValue, Method, header};
use kubectl::client_config::{CliSession, GlobalArgs};
use kubectl::error::{Error, Result, message};
use kubectl::{RunningCommand, report};
use sha2::{Digest as _, Sha256};
use upgrade_core::api::{
    BINARIES, Binary, Build, CHUNK_BYTES, Cluster, PATH, Phase, Request, Rollout, elf_architecture,
};
use upgrade_core::gzip;
use upgrade_core::rollout::STALL_TIME;

use crate::{backup, backup_key, local_error};

/// Interval at which the progress is read.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time limit for reading the progress.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after which a node that has not heard of the rollout counts as off. Nodes ask every 10 seconds.
const SILENCE: Duration = Duration::from_secs(30);

/// Upgrade all servers and nodes, without stopping their pods
#[derive(Args, Debug)]
pub struct UpgradeArgs {
    /// Linux binary to install. Repeat it for each architecture of the hosts. Default: this one
    #[arg(long, value_name = "FILE")]
    binary: Vec<PathBuf>,
    /// Also replace binaries that are newer
    #[arg(long)]
    allow_downgrade: bool,
    /// Node that keeps its binary, and is not checked. Can be repeated
    #[arg(long, value_name = "NAME")]
    skip_node: Vec<String>,
    /// Directory for the backup that is created first. Default: ~/.orlop
    #[arg(long, value_name = "DIR")]
    backup_dir: Option<PathBuf>,
    /// Encryption key file of the backup, created if missing. Default: ~/.orlop/backup.key
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Time without progress after which to stop waiting. The upgrade continues
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Runs `orlop upgrade`.
pub fn run(arguments: &UpgradeArgs) -> RunningCommand<'_> {
    Box::pin(upgrade(arguments))
}

/// Creates the backup that precedes an upgrade.
async fn create_backup(arguments: &UpgradeArgs) -> Result<()> {
    let directory = match &arguments.backup_dir {
        Some(directory) => directory.clone(),
        None => backup_key::default_directory("--backup-dir").map_err(local_error)?,
    };
    let key_file = match &arguments.key_file {
        Some(file) => file.clone(),
        None => backup_key::default_directory("--key-file")
            .map_err(local_error)?
            .join("backup.key"),
    };

    let name = format!(
        "before-upgrade-{}.backup",
        jiff::Timestamp::now().strftime("%Y%m%dT%H%M%S%.3fZ")
    );
    backup::create_file(directory.join(name), key_file, &arguments.connection).await
}

async fn upgrade(arguments: &UpgradeArgs) -> Result<()> {
    let first = arguments
        .binary
        .first()
        .cloned()
        .map_or_else(std::env::current_exe, Ok)?;
    let (binary, content) = read(&first)?;
    let others = arguments
        .binary
        .iter()
        .skip(1)
        .map(|path| read(path))
        .collect::<Result<Vec<_>>>()?;
    let request = new_request(
        arguments,
        binary,
        others.iter().map(|(binary, _)| binary.clone()).collect(),
    );

    let session = CliSession::open(&arguments.connection, "orlop").await?;
    let client = &session.client;
    let cluster: Cluster = client
        .get_path(PATH)
        .await
        .map_err(|error| session.connection_error(error.into()))?;
    check(&cluster, &request)?;

    if cluster
        .hosts
        .values()
        .filter(|host| host.member.is_some())
        .count()
        < 3
    {
        report!(
            "with fewer than three servers, the API is unavailable while one restarts; pods keep running"
        );
    }
    create_backup(arguments).await?;

    // A server has room for one unfinished upload. The start of the rollout ends the last one.
    for (binary, content) in others {
        upload(client, &binary, &content).await?;
        client
            .request_text(Client::new_request(Method::POST, &end_path(&binary))?)
            .await?;
    }
    upload(client, &request.binary, &content).await?;
    drop(content);

    let rollout: Rollout = admin_client::post(client, PATH, &request).await?;
    report!("the upgrade has started, and continues if this command is interrupted");
    wait(client, &request, &rollout, arguments.timeout).await
}

/// Returns the request to install these binaries as the flags say.
fn new_request(arguments: &UpgradeArgs, binary: Binary, others: Vec<Binary>) -> Request {
    let skipped = arguments
        .skip_node
        .iter()
        .map(|name| format!("node/{name}"))
        .collect();
    Request {
        binary,
        others,
        skipped,
        allow_downgrade: arguments.allow_downgrade,
    }
}

/// Fails if the rollout must not start. Warns of the nodes that it leaves out.
fn check(cluster: &Cluster, request: &Request) -> Result<()> {
    let obstacles: String = cluster
        .obstacles(request)
        .iter()
        .map(|obstacle| format!("\n  {obstacle}"))
        .collect();
    if !obstacles.is_empty() {
        let can_skip = obstacles.contains("\n  node/");
        let advice = if can_skip {
            "\nTo upgrade without a node, add --skip-node NAME"
        } else {
            ""
        };
        return message(format!(
            "cannot upgrade; nothing was changed:{obstacles}{advice}"
        ));
    }

    for reason in cluster
        .hosts
        .keys()
        .filter_map(|name| cluster.left_out(name, request))
    {
        report!("warning: a node keeps its binary: {reason}");
    }
    Ok(())
}

/// Returns the path of the empty chunk at the end of a binary.
fn end_path(binary: &Binary) -> String {
    format!("{BINARIES}{}/{}", binary.digest, binary.size)
}

/// Sends a binary to the server, unless that has it from an earlier attempt. The other hosts fetch it from there.
async fn upload(client: &Client, binary: &Binary, content: &[u8]) -> Result<()> {
    let stored = client
        .request_text(Client::new_request(Method::GET, &end_path(binary))?)
        .await;
    if unless_missing(stored)?.is_some() {
        return Ok(());
    }

    let Build {
        release,
        protocol,
        architecture,
    } = &binary.build;
    report!(
        "uploading {release} for {architecture} (protocol version {protocol}, sha256:{})",
        binary.digest
    );
    for (index, chunk) in content.chunks(CHUNK_BYTES).enumerate() {
        let path = format!("{BINARIES}{}/{}", binary.digest, index * CHUNK_BYTES);
        let body = gzip::compress(chunk)?;
        let mut request =
            Client::new_request_with_body(Method::PUT, &path, "application/octet-stream", body)?;
        request.headers_mut().insert(
            header::CONTENT_ENCODING,
            HeaderValue::from_static(gzip::ENCODING),
        );
        client.request_text(request).await?;
    }
    Ok(())
}

/// Returns the description and the content of a binary.
fn read(path: &Path) -> Result<(Binary, Vec<u8>)> {
    let content = std::fs::read(path)
        .map_err(|error| Error::Message(format!("cannot read {}: {error}", path.display())))?;
    Ok((describe(path, &content)?, content))
}

fn describe(path: &Path, content: &[u8]) -> Result<Binary> {
    let Some((architecture, version)) = elf_architecture(content).zip(version::find(content))
    else {
        return message(format!(
            "{} is not a Linux binary of Orlop; select one with --binary",
            path.display()
        ));
    };
    if elf_length(content).is_none_or(|length| length > content.len() as u64) {
        return message(format!(
            "{} is shorter than its header says; download it again",
            path.display()
        ));
    }
    let build = Build::new(version, architecture);
    Ok(Binary {
        digest: hex::encode(Sha256::digest(content)),
        size: content.len() as u64,
        build,
    })
}

/// Returns the minimum length in bytes of a little-endian 64-bit ELF file: the end of its section headers, which linkers
/// write last (`e_shoff`, `e_shentsize` and `e_shnum` in the System V ABI).
fn elf_length(file: &[u8]) -> Option<u64> {
    let number = |at: usize| {
        Some(u64::from(u16::from_le_bytes(
            *file.get(at..)?.first_chunk()?,
        )))
    };
    u64::from_le_bytes(*file.get(40..)?.first_chunk()?).checked_add(number(58)? * number(60)?)
}

/// Returns the state of a host that is not done. `has_stopped`: whether the upgrade has failed on any host.
pub(crate) fn state(phase: Option<&Phase>, has_stopped: bool) -> String {
    match phase {
        None | Some(Phase::Prepared) if has_stopped => {
            "keeps its binary, because the upgrade has stopped".to_owned()
        }
        None => "has not answered yet".to_owned(),
        Some(phase) => phase.to_string(),
    }
}

/// Whether a host has reached another phase. Another error of its download is no progress.
fn is_progress(previous: Option<&Phase>, phase: &Phase) -> bool {
    previous.map(discriminant) != Some(discriminant(phase))
}

/// Shows the progress until all hosts run the binary, one has failed, or nothing happens any more.
async fn wait(
    client: &Client,
    request: &Request,
    rollout: &Rollout,
    timeout: Duration,
) -> Result<()> {
    let mut shown: BTreeMap<String, Phase> = BTreeMap::new();
    let mut changed_at = Instant::now();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let read = tokio::time::timeout(READ_TIMEOUT, client.get_path::<Cluster>(PATH)).await;
        // The server does not answer while it restarts.
        let cluster = match read.map_err(local_error).and_then(|read| Ok(read?)) {
            Ok(cluster) => cluster,
            Err(_) if changed_at.elapsed() < timeout => continue,
            Err(error) => return message(format!("the result of the upgrade is unknown: {error}")),
        };
        if cluster
            .rollout
            .as_ref()
            .is_none_or(|current| current.id != rollout.id)
        {
            return message("another upgrade has replaced this one; see `orlop status`");
        }
        for (name, host) in cluster
            .hosts
            .iter()
            .filter(|(name, host)| rollout.includes(name, host))
        {
            let Some(phase) = host
                .report
                .as_ref()
                .and_then(|report| report.phase(rollout))
            else {
                continue;
            };
            let previous = shown.insert(name.clone(), phase.clone());
            if previous.as_ref() != Some(phase) {
                report!("{name}: {phase}");
            }
            if is_progress(previous.as_ref(), phase) {
                changed_at = Instant::now();
            }
        }
        if let Some(result) = result(&cluster, request, rollout, changed_at.elapsed(), timeout) {
            result?;
            let hosts = if request.skipped.is_empty() {
                "all hosts"
            } else {
                "all hosts that were not skipped"
            };
            report!(
                "{hosts} run {}; the cluster version is {}",
                rollout.binary.build.release,
                cluster.version
            );
            return Ok(());
        }
    }
}

/// Returns the result of the command, or `None` if it waits. `idle` is the time since the last progress.
fn result(
    cluster: &Cluster,
    request: &Request,
    rollout: &Rollout,
    idle: Duration,
    timeout: Duration,
) -> Option<Result<()>> {
    let pending = cluster.pending();
    let why_outside = |name: &str| match cluster.left_out(name, request) {
        Some(reason) => format!("\n  {reason}"),
        None => format!("\n  {name}: is not part of this upgrade; repeat the command"),
    };
    let wanted = cluster
        .hosts
        .iter()
        .filter(|(name, _)| !request.skipped.contains(name));
    let outside = wanted
        .filter(|(name, host)| !rollout.includes(name, host))
        .map(|(name, _)| why_outside(name));
    let hosts: String = pending
        .iter()
        .map(|(name, phase)| format!("\n  {name}: {}", state(*phase, cluster.has_failed())))
        .chain(outside)
        .collect();
    let running = Vec::from_iter(
        pending
            .iter()
            .filter(|(_, phase)| !matches!(phase, Some(Phase::Failed(_)))),
    );
    let are_off = running
        .iter()
        .all(|(name, phase)| name.starts_with("node/") && phase.is_none());

    let summary = if hosts.is_empty() {
        if cluster.version >= rollout.binary.build.protocol {
            return Some(Ok(()));
        }
        let problem = "all hosts run the new binary, but the cluster version has not been raised yet; see `orlop status`";
        if idle < timeout {
            return None;
        }
        return Some(message(problem));
    } else if cluster.has_failed() {
        "the upgrade has stopped. Repeat it to try again, or end it with the previous binary and --allow-downgrade. Not upgraded"
    } else if running.is_empty() {
        "not all hosts run the new binary"
    } else if idle >= timeout.min(STALL_TIME)
        && let Some(stall) = cluster.stall()
    {
        return Some(message(format!(
            "the upgrade cannot go on, because {stall}\nIt continues without this command when the cause is gone. Not upgraded:{hosts}"
        )));
    } else if idle >= timeout || (are_off && idle >= SILENCE) {
        "not all hosts run the new binary yet. The upgrade continues without this command; see `orlop status`"
    } else {
        return None;
    };
    Some(message(format!("{summary}:{hosts}")))
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use upgrade_core::api::{Host, Progress, Report};

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        upgrade: UpgradeArgs,
    }

    fn request_of(line: &str) -> Request {
        new_request(
            &Line::parse_from(line.split(' ')).upgrade,
            Binary::default(),
            Vec::new(),
        )
    }

    #[test]
    fn downgrade_is_allowed_only_with_its_flag() {
        assert!(!request_of("upgrade").allow_downgrade);
        assert!(request_of("upgrade --allow-downgrade").allow_downgrade);
    }

    #[test]
    fn only_named_nodes_are_skipped() {
        assert!(request_of("upgrade").skipped.is_empty());
        assert_eq!(
            request_of("upgrade --skip-node a --skip-node b").skipped,
            ["node/a", "node/b"]
        );
    }

    #[test]
    fn command_succeeds_only_if_every_host_is_done() {
        let timeout = Line::parse_from(["upgrade", "--timeout", "60s"])
            .upgrade
            .timeout;
        for (phase, idle, expected) in [
            (Some(Phase::Done), 0, Some(true)),
            (Some(Phase::Failed("full".to_owned())), 0, Some(false)),
            (Some(Phase::Trying), 59, None),
            (Some(Phase::Trying), 60, Some(false)),
            (
                Some(Phase::Downloading(Some("timeout".to_owned()))),
                59,
                None,
            ),
            (
                Some(Phase::Downloading(Some("timeout".to_owned()))),
                60,
                Some(false),
            ),
            (None, 29, None),
            (None, 30, Some(false)),
        ] {
            let progress = phase.map(|phase| Progress {
                rollout: String::new(),
                phase,
            });
            let host = Host {
                report: Some(Report {
                    progress,
                    ..Report::default()
                }),
                ..Host::default()
            };
            let mut cluster = Cluster {
                hosts: [("node/a".to_owned(), host)].into(),
                ..Cluster::default()
            };
            let rollout = cluster.start(String::new(), &Request::default());
            cluster.rollout = Some(rollout.clone());
            let result = result(
                &cluster,
                &Request::default(),
                &rollout,
                Duration::from_secs(idle),
                timeout,
            );
            assert_eq!(result.as_ref().map(|it| it.is_ok()), expected, "{result:?}");
            assert!(
                result
                    .and_then(|it| it.err())
                    .is_none_or(|error| error.to_string().contains("node/a"))
            );
        }
    }

    #[test]
    fn command_waits_for_the_cluster_version() {
        let mut rollout = Rollout::default();
        rollout.binary.build.protocol = 2;
        for (version, idle, expected) in [(1, 0, None), (1, 60, Some(false)), (2, 0, Some(true))] {
            let cluster = Cluster {
                version,
                ..Cluster::default()
            };
            let result = result(
                &cluster,
                &Request::default(),
                &rollout,
                Duration::from_secs(idle),
                Duration::from_secs(60),
            );
            assert_eq!(result.map(|it| it.is_ok()), expected);
        }
    }

    #[test]
    fn another_error_is_no_progress() {
        let failing = |error: &str| Phase::Downloading(Some(error.to_owned()));
        assert!(!is_progress(
            Some(&failing("timeout")),
            &failing("connection refused")
        ));
        assert!(is_progress(Some(&failing("timeout")), &Phase::Prepared));
        assert!(is_progress(None, &failing("timeout")));
    }

    #[test]
    fn other_files_are_refused() {
        assert!(describe(Path::new("script"), b"#!/bin/sh").is_err());
    }

    #[test]
    fn truncated_binary_is_refused() {
        let mut file = [
            b"\x7fELF\x02\x01".as_slice(),
            &[0; 58],
            b"orlop-version-",
            b"marker:0001:1.0.0;",
        ]
        .concat();
        // x86_64, with one section header of 64 bytes at offset 128.
        (file[18], file[40], file[58], file[60]) = (62, 128, 64, 1);
        file.resize(192, 0);
        assert!(describe(Path::new("orlop"), &file).is_ok());
        let error = describe(Path::new("orlop"), &file[..191])
            .unwrap_err()
            .to_string();
        assert!(error.contains("shorter"), "{error}");
    }
}
