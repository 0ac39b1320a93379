//! Task of a server or an agent that reports its version, and follows the rollout in the store.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use client::Client;
use futures::future::BoxFuture;
use tracing::{debug, info, warn};
use upgrade_core::api::{Build, Instruction, Order, Phase, Progress, REPORT, Report, is_digest};
use upgrade_core::host::{self, Action, STABLE_TIME};

use crate::download::{self, DownloadError, Source};
use crate::installation::{Installation, Marker, RUNNING, Role, has_digest};
use crate::watcher::is_watched;

/// Interval of reports without a rollout. A report that has not changed causes no write.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// Interval of reports during a rollout.
const ACTIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Time limit of a report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(8);
/// Time for a new binary to print its version.
const EXEC_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum length of an error in a report, in characters.
const MAX_ERROR_CHARS: usize = 500;

/// Returns a client for the server at `HOST:PORT`.
pub type Connect = Box<dyn Fn(&str) -> Result<Client> + Send + Sync>;

/// Follower of rollouts.
pub struct Follower {
    /// Data directory of the process.
    pub data_dir: PathBuf,
    /// Kind of the process.
    pub role: Role,
    /// Name of the server, if this is one.
    pub server: Option<String>,
    /// Whether this is a server that starts an agent.
    pub has_agent: bool,
    /// Client with the identity of the node, or of an administrator.
    pub client: Client,
    /// Clients with the same permissions for particular servers.
    pub connect: Connect,
}

/// What a [`Follower`] does after a report.
enum Next {
    Report(Duration),
    Restart,
}

// === impl Follower ===

impl Follower {
    /// Runs until the process must restart to try a new binary. Start it when all components have started.
    pub fn run(self) -> BoxFuture<'static, ()> {
        Box::pin(self.report_and_follow())
    }

    async fn report_and_follow(self) {
        let mut healthy_since = None;
        let mut has_warned = false;
        loop {
            let pause = match self.step(&mut healthy_since).await {
                Ok(Next::Restart) => {
                    return info!(target: "orlop::process", "restarting to try a new binary");
                }
                Ok(Next::Report(pause)) => pause,
                Err(error) => {
                    if !std::mem::replace(&mut has_warned, true) {
                        warn!("cannot follow upgrades, will retry: {error:#}");
                    }
                    IDLE_INTERVAL
                }
            };
            tokio::time::sleep(pause).await;
        }
    }

    async fn step(&self, healthy_since: &mut Option<Instant>) -> Result<Next> {
        // The path of a new binary changes when it is installed.
        let installation = Installation::new(&self.data_dir, self.role)?;
        // The parent of a server's agent is the server, also during a trial.
        let marker = if self.role == Role::ServerAgent || is_watched() {
            on_disk(&installation, Installation::marker).await?
        } else {
            on_disk(&installation, end_unwatched_trial).await?
        };
        let available_bytes = on_disk(&installation, |installation| {
            Ok(installation.available_bytes())
        })
        .await?;
        let report = Report {
            available_bytes,
            ..self.report(marker.as_ref())
        };
        let is_on_trial = report.is_on_trial();
        let Some(instruction) = self.send(&report).await else {
            *healthy_since = None;
            return Ok(Next::Report(if is_on_trial {
                ACTIVE_INTERVAL
            } else {
                IDLE_INTERVAL / 2
            }));
        };
        if is_on_trial {
            if healthy_since.get_or_insert_with(Instant::now).elapsed() >= STABLE_TIME {
                let path = installation.health_file(self.role);
                on_disk(&installation, move |_| Ok(std::fs::write(path, "")?)).await?;
            }
            return Ok(Next::Report(ACTIVE_INTERVAL));
        }
        if self.role == Role::Server {
            on_disk(&installation, move |installation| {
                installation.record_cluster_version(instruction.cluster_version)
            })
            .await?;
        }

        match instruction.order {
            Some(order) if self.role != Role::ServerAgent => {
                self.obey(&installation, marker, &order).await
            }
            _ => Ok(Next::Report(IDLE_INTERVAL)),
        }
    }

    fn report(&self, marker: Option<&Marker>) -> Report {
        Report {
            server: self.server.clone(),
            follows_server: self.role == Role::ServerAgent,
            build: Build::new(version::own().clone(), std::env::consts::ARCH),
            available_bytes: None,
            progress: marker.map(|marker| marker.progress.clone()),
        }
    }

    async fn send(&self, report: &Report) -> Option<Instruction> {
        let response = tokio::time::timeout(
            REPORT_TIMEOUT,
            admin_client::post(&self.client, REPORT, report),
        );

        // Other components warn if no server answers.
        let Ok(result) = response.await else {
            debug!("reporting the version timed out; will retry");
            return None;
        };
        result
            .inspect_err(|error| debug!(%error, "cannot report the version"))
            .ok()
    }

    async fn obey(
        &self,
        installation: &Installation,
        marker: Option<Marker>,
        order: &Order,
    ) -> Result<Next> {
        let are_digests = order
            .binaries()
            .iter()
            .all(|binary| is_digest(&binary.digest));
        ensure!(are_digests, "the server has sent an invalid digest");
        let action = host::on_order(marker.as_ref().map(|marker| &marker.progress), order);
        let (phase, next) = match action {
            Action::Wait => return Ok(Next::Report(ACTIVE_INTERVAL)),
            Action::Accept => (
                accept(installation, order).await,
                Next::Report(Duration::ZERO),
            ),
            Action::Restart => (Phase::Restarting, Next::Restart),
            Action::Prepare => {
                let phase = self.prepare(installation, order).await;
                let phase =
                    phase.unwrap_or_else(|error| Phase::Failed(shorten(&format!("{error:#}"))));
                let pause = if matches!(phase, Phase::Downloading(_)) {
                    ACTIVE_INTERVAL * 3
                } else {
                    Duration::ZERO
                };
                (phase, Next::Report(pause))
            }
        };
        // A host that cannot run pods has no node, and its agent would never become healthy.
        let has_node = self.has_agent
            && config::data_dir::DataDir::new(&self.data_dir)
                .nodes()
                .exists();
        let marker = Marker {
            progress: Progress {
                rollout: order.rollout.clone(),
                phase: phase.clone(),
            },
            digest: order.binary.digest.clone(),
            processes: [self.role]
                .into_iter()
                .chain(has_node.then_some(Role::ServerAgent))
                .collect(),
        };
        let mut report = self.report(Some(&marker));
        if let Err(error) = on_disk(installation, move |installation| {
            installation.record(&marker, phase)
        })
        .await
        {
            // With a full disk, the administrator would otherwise wait without a reason.
            let phase = Phase::Failed(shorten(&format!("{error:#}")));
            report.progress = Some(Progress {
                rollout: order.rollout.clone(),
                phase,
            });
            self.send(&report).await;
            return Err(error);
        }
        Ok(next)
    }

    /// Puts the binary next to the installed one, and checks that this host can execute it. Returns the next phase.
    async fn prepare(&self, installation: &Installation, order: &Order) -> Result<Phase> {
        let digest = order.binary.digest.clone();
        let is_installed = move |installation: &Installation| {
            Ok([Path::new(RUNNING), installation.installed.as_path()]
                .iter()
                .all(|path| has_digest(path, &digest)))
        };
        let is_installed = on_disk(installation, is_installed).await?;

        // A node gets its binary from any server, so a server needs the binaries of all
        // architectures.
        let is_server = self.role == Role::Server;
        let mut wanted = if is_server {
            Vec::from_iter(&order.others)
        } else {
            Vec::new()
        };
        wanted.extend((!is_installed).then_some(&order.binary));
        let sources = self.sources(order);
        let dir = installation.binaries();
        for binary in wanted {
            match download::fetch(&sources, binary, &dir).await {
                Ok(()) => {}
                Err(DownloadError::Paused) => return Ok(Phase::Downloading(None)),
                Err(DownloadError::Server(error)) => {
                    return Ok(Phase::Downloading(Some(shorten(&error))));
                }
                Err(DownloadError::Disk(error)) => {
                    // A partial file must not keep the disk full. If it stays, the next upgrade removes it.
                    let path = dir.join(format!("{}.partial", binary.digest));
                    if let Err(error) = std::fs::remove_file(&path) {
                        debug!(%error, ?path, "cannot remove a partial download; leaving it");
                    }
                    return Err(error)
                        .with_context(|| format!("cannot write to {}", dir.display()));
                }
            }
        }
        if is_installed {
            return Ok(Phase::Done);
        }

        let file = dir.join(&order.binary.digest);
        let stage = move |installation: &Installation| {
            installation.stage(&file)?;
            if is_server {
                Ok(())
            } else {
                Ok(std::fs::remove_file(file)?)
            }
        };
        on_disk(installation, stage).await?;
        check_executable(&installation.candidate())
            .await
            .context("cannot execute the new binary")?;
        Ok(Phase::Prepared)
    }

    /// Returns the server that gets the reports, and each address in the order.
    fn sources(&self, order: &Order) -> Vec<Source> {
        let mut sources = vec![Source {
            name: "its own server".to_owned(),
            client: self.client.clone(),
        }];
        for address in &order.sources {
            match (self.connect)(address) {
                Ok(client) => sources.push(Source {
                    name: address.clone(),
                    client,
                }),
                Err(error) => debug!("cannot download from {address}: {error:#}"),
            }
        }
        sources
    }
}

/// Makes room for the binaries of a new rollout. Returns the next phase.
async fn accept(installation: &Installation, order: &Order) -> Phase {
    let order = order.clone();
    let remove = move |installation: &Installation| {
        download::remove_others(&installation.binaries(), &order)
            .context("cannot remove the binaries of earlier upgrades")
    };
    match on_disk(installation, remove).await {
        Ok(()) => Phase::Downloading(None),
        Err(error) => Phase::Failed(shorten(&format!("{error:#}"))),
    }
}

/// Returns the marker of a process without a watcher. A trial in it gets a result, so that the host gives up its turn.
fn end_unwatched_trial(installation: &Installation) -> Result<Option<Marker>> {
    let Some(mut marker) = installation.marker()? else {
        return Ok(None);
    };
    let is_replaced = || installation.is_replaced(&marker, Path::new(RUNNING));
    if let Some(phase) = host::on_unwatched(&marker.progress.phase, is_replaced) {
        // The disk may still be full. The result is reported anyway, and the next step tries to save it again.
        if let Err(error) = installation.record(&marker, phase.clone()) {
            debug!("cannot save the result of the trial: {error:#}");
        }
        marker.progress.phase = phase;
    }
    Ok(Some(marker))
}

async fn check_executable(path: &Path) -> Result<()> {
    let mut command = tokio::process::Command::new(path);
    command
        .arg("--version")
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let output = tokio::time::timeout(EXEC_TIMEOUT, command.output())
        .await
        .context("it does not respond")??;
    let message = format!(
        "{}: {}",
        output.status,
        String::from_utf8_lossy(&output.stderr).trim()
    );
    ensure!(
        output.status.success(),
        "{}",
        message.trim_end_matches(": ")
    );
    Ok(())
}

fn shorten(error: &str) -> String {
    error.chars().take(MAX_ERROR_CHARS).collect()
}

/// Runs work on another thread, so that a disk that stalls does not block the runtime.
async fn on_disk<T: Send + 'static>(
    installation: &Installation,
    work: impl FnOnce(&Installation) -> Result<T> + Send + 'static,
) -> Result<T> {
    let installation = installation.clone();
    tokio::task::spawn_blocking(move || work(&installation)).await?
}
