//! Trial of a new binary: the installed one runs it as a child, and takes over again if it exits or hangs.
//!
//! The watcher keeps the process ID that systemd or another supervisor knows, and forwards signals. After a successful
//! trial it stays until the child exits or restarts, because a second restart would be a second interruption.

use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::os::unix::process::{CommandExt as _, parent_id};
use std::path::{Path, PathBuf};
use std::process::{ExitCode, ExitStatus};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::Child;
use tokio::signal::unix::{self, SignalKind, signal};
use upgrade_core::api::Phase;
use upgrade_core::host::{COMMIT, TRIAL_TIMEOUT};

use crate::installation::{Installation, Marker, RUNNING, Role, has_digest};

/// Exit code with which a watched process asks its watcher to start its binary again. `EX_TEMPFAIL` of sysexits.h.
pub const RESTART_CODE: u8 = 75;
/// Environment variable with the process ID of the watcher.
const VARIABLE: &str = "ORLOP_UPGRADE_WATCHER";
/// Interval at which the watcher looks for the health files.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time for a killed process to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// New binary, with the signals that are forwarded to it.
struct Watched {
    child: Child,
    /// Executable of the child. Its path changes, and may later belong to another binary.
    binary: File,
    terminate: unix::Signal,
    interrupt: unix::Signal,
    /// Whether the watcher was told to stop.
    is_stopping: bool,
}

/// What a watcher does when its child has exited.
enum Outcome {
    /// Exit with this code.
    Exit(ExitCode),
    /// Start the binary of the watcher again.
    Rollback,
    /// Start this binary, which has passed its trial.
    Successor(File),
}

/// Whether the parent of this process is a watcher.
pub fn is_watched() -> bool {
    std::env::var(VARIABLE).is_ok_and(|pid| pid == parent_id().to_string())
}

/// Tries a new binary if one is due. Returns `None` if this process is to run the server or agent itself, and otherwise
/// the code with which it must exit. Must be called on the main thread, before it has any other.
///
/// # Errors
/// If no binary can be started after a trial.
pub fn before_start(data_dir: &Path, role: Role) -> Result<Option<ExitCode>> {
    if is_watched() {
        return Ok(None);
    }
    // A host must start even if its upgrade cannot continue.
    let begun = begin(data_dir, role)
        .inspect_err(|error| eprintln!("warning: cannot continue the upgrade: {error:#}"));
    let Ok(Some((installation, marker, lock))) = begun else {
        return Ok(None);
    };
    // The child dies with the watcher. It reports a failure itself, if the host has pods.
    let _ = config::oom_score::lower();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    // The installed file may be an untried binary: a package manager, or another process on this host, can replace it.
    match runtime.block_on(watch(&installation, &marker, lock)) {
        Outcome::Exit(code) => Ok(Some(code)),
        Outcome::Rollback => Err(config::restart::exec()),
        Outcome::Successor(binary) => {
            let link = PathBuf::from(format!("/proc/self/fd/{}", binary.as_raw_fd()));
            // The path keeps the name of the process. The path of a replaced file does not exist.
            let program = std::fs::read_link(&link)
                .ok()
                .filter(|path| path.exists())
                .unwrap_or(link);
            let error = config::restart::command(&program).exec();
            Err(error).with_context(|| format!("cannot start {}", program.display()))
        }
    }
}

/// Returns what a trial needs, if one begins.
fn begin(data_dir: &Path, role: Role) -> Result<Option<(Installation, Marker, File)>> {
    let installation = Installation::new(data_dir, role)?;
    let Some(marker) = installation.marker()? else {
        return Ok(None);
    };
    // A second process, started by mistake, must not end the trial of the first.
    let Some(lock) = config::lock_file::take(&installation.lock())? else {
        return Ok(None);
    };
    Ok(installation
        .resume(&marker, Path::new(RUNNING))?
        .then_some((installation, marker, lock)))
}

/// Runs the new binary, and installs it if it passes its trial.
async fn watch(installation: &Installation, marker: &Marker, lock: File) -> Outcome {
    let mut watched = match Watched::spawn(&installation.candidate()) {
        Ok(watched) => watched,
        Err(error) => {
            record_failure(
                installation,
                marker,
                &error.context("cannot start the new binary"),
            );
            return Outcome::Rollback;
        }
    };
    let passed = watched.trial(installation, marker).await;
    let has_passed = passed.is_ok();
    if let Err(error) = passed.and_then(|()| {
        COMMIT
            .iter()
            .try_for_each(|step| installation.commit_step(marker, *step))
    }) {
        watched.kill().await;
        // If this watcher has replaced the binary before the error, its next start records that.
        let is_replaced = has_passed && installation.is_replaced(marker, &installation.installed);
        if !is_replaced {
            record_failure(installation, marker, &error);
        }
        return if watched.is_stopping {
            Outcome::Exit(ExitCode::SUCCESS)
        } else if is_replaced {
            Outcome::Successor(watched.binary)
        } else {
            Outcome::Rollback
        };
    }
    drop(lock);

    let code = match watched.exit().await {
        Ok(status) => status
            .code()
            .and_then(|code| u8::try_from(code).ok())
            .unwrap_or(1),
        Err(error) => {
            eprintln!("warning: cannot wait for the new binary, assuming that it failed: {error}");
            1
        }
    };
    match code {
        RESTART_CODE if watched.is_stopping => Outcome::Exit(ExitCode::SUCCESS),
        RESTART_CODE => Outcome::Successor(watched.binary),
        code => Outcome::Exit(ExitCode::from(code)),
    }
}

fn record_failure(installation: &Installation, marker: &Marker, error: &anyhow::Error) {
    let mut reason = format!("{error:#}");
    if has_digest(&installation.installed, &marker.digest) {
        let path = installation.installed.display();
        reason.push_str(&format!(
            ". {path} already is the new binary, so the next start runs it without a trial"
        ));
    }
    eprintln!("warning: the upgrade has failed, keeping the previous binary: {reason}");
    // Without the record, the next start finds an interrupted trial, which is a failure too.
    if let Err(error) = installation.record(marker, Phase::Failed(reason)) {
        eprintln!("warning: cannot record the failure, leaving that to the next start: {error:#}");
    }
}

// === impl Watched ===

impl Watched {
    fn spawn(program: &Path) -> Result<Watched> {
        let terminate = signal(SignalKind::terminate())?;
        let interrupt = signal(SignalKind::interrupt())?;
        let binary = File::open(program)?;
        let mut command = config::restart::command(program);
        // Ctrl-C must reach the child only once. It dies with the watcher, as the one process that it stands for would.
        command
            .env(VARIABLE, std::process::id().to_string())
            .process_group(0);
        // SAFETY: the closure makes one system call, and does not allocate.
        unsafe { command.pre_exec(|| Ok(nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?)) };
        let child = tokio::process::Command::from(command).spawn()?;
        Ok(Watched {
            child,
            binary,
            terminate,
            interrupt,
            is_stopping: false,
        })
    }

    /// Waits until all processes of the new binary are healthy.
    async fn trial(&mut self, installation: &Installation, marker: &Marker) -> Result<()> {
        let unhealthy = || {
            marker
                .processes
                .iter()
                .find(|role| !installation.health_file(**role).exists())
        };

        // Polls are counted, so that a paused host or a hung disk does not use up the trial.
        let mut watched_time = Duration::ZERO;
        loop {
            watched_time += POLL_INTERVAL;
            if let Ok(status) = tokio::time::timeout(POLL_INTERVAL, self.exit()).await {
                ensure!(
                    !self.is_stopping,
                    "the service was stopped during the trial"
                );
                bail!(
                    "the new binary has exited ({}); see the log of the host",
                    status?
                );
            }
            match unhealthy() {
                // The pods of a host that shuts down may need longer than the trial.
                _ if self.is_stopping => {}
                None => return Ok(()),
                Some(role) if watched_time > TRIAL_TIMEOUT => {
                    let process = if *role == Role::Server {
                        "server"
                    } else {
                        "agent"
                    };
                    bail!(
                        "the new {process} was not healthy after {TRIAL_TIMEOUT:?}; see the log of the host"
                    );
                }
                Some(_) => {}
            }
        }
    }

    /// Forwards signals until the child has exited.
    async fn exit(&mut self) -> std::io::Result<ExitStatus> {
        loop {
            let signal = tokio::select! {
                status = self.child.wait() => return status,
                _ = self.terminate.recv() => Signal::SIGTERM,
                _ = self.interrupt.recv() => Signal::SIGINT,
            };
            self.is_stopping = true;
            if let Some(pid) = self.child.id() {
                send(pid, signal);
            }
        }
    }

    /// Kills the child, and the agent of a server: if that hangs, it would keep the lock of the host.
    async fn kill(&mut self) {
        let Some(pid) = self.child.id() else { return };
        let agents = agents_of(pid);
        [pid]
            .into_iter()
            .chain(agents)
            .for_each(|pid| send(pid, Signal::SIGKILL));
        // It may hang in the kernel. The next process then reports the lock that it still holds.
        let _ = tokio::time::timeout(KILL_TIMEOUT, self.exit()).await;
    }
}

fn send(pid: u32, signal: Signal) {
    // An error means that the process has exited.
    let _ = i32::try_from(pid).map(|pid| kill(Pid::from_raw(pid), signal));
}

/// Returns the children of a server that are its agent.
fn agents_of(server: u32) -> Vec<u32> {
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let read = |pid: &u32, file: &str| {
        std::fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default()
    };
    let parent = format!("\nPPid:\t{server}\n");
    pids.filter(|pid| {
        read(pid, "status").contains(&parent) && read(pid, "cmdline").contains("\0server-agent\0")
    })
    .collect()
}
