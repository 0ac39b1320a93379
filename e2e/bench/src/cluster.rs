//! The measured `orlop` binary, and local clusters of `orlop up`.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use crate::target::Target;

/// Running `orlop up`.
pub struct Cluster {
    child: Child,
    /// API server.
    pub target: Target,
    /// Time from exec to the first successful response of `/readyz`.
    pub api_ready: Duration,
    /// Time from exec until `up` printed that the cluster is ready.
    pub ready: Duration,
}

/// Binary to measure, and the port for its API server.
#[derive(Clone, Debug)]
pub struct Orlop {
    /// Path of the binary.
    pub binary: PathBuf,
    /// API port.
    pub port: u16,
}

impl Orlop {
    /// Returns a command that runs the binary without input.
    pub fn command(&self) -> Result<Command> {
        if !self.binary.exists() {
            bail!(
                "{} is missing: run `cargo xtask dist` first",
                self.binary.display()
            );
        }
        let mut command = Command::new(&self.binary);
        command.stdin(Stdio::null());
        Ok(command)
    }
}

impl Cluster {
    /// Starts `orlop up` with `arguments` and waits until the cluster is ready.
    pub async fn start(data_dir: &Path, orlop: &Orlop, arguments: &[&str]) -> Result<Cluster> {
        let started = Instant::now();
        let mut child = orlop
            .command()?
            .arg("up")
            .args([
                "--data-dir",
                &data_dir.to_string_lossy(),
                "--port",
                &orlop.port.to_string(),
            ])
            .args(arguments)
            .stdout(Stdio::piped())
            .spawn()
            .context("starting orlop up")?;
        let pid = child.id().context("orlop up exited immediately")?;
        let stdout = child.stdout.take().context("no standard output")?;
        let kubeconfig = data_dir.join("kubeconfig");
        let api_ready = async {
            loop {
                if let Ok(target) = Target::from_kubeconfig(&kubeconfig, pid)
                    && let Ok(mut connection) = target.connect().await
                    && connection
                        .expect(&http::Method::GET, "/readyz", bytes::Bytes::new())
                        .await
                        .is_ok()
                {
                    return (target, started.elapsed());
                }
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        let line = async {
            let mut lines = BufReader::new(stdout).lines();
            let line = lines.next_line().await.ok().flatten();
            (line, lines, started.elapsed())
        };
        let both = async { tokio::join!(api_ready, line) };
        let ((target, api_ready), (line, mut lines, ready)) =
            tokio::time::timeout(Duration::from_secs(120), both)
                .await
                .context("orlop up was not ready within 120 s")?;
        line.context("orlop up exited before it was ready")?;
        tokio::spawn(async move { while let Ok(Some(_)) = lines.next_line().await {} });
        Ok(Cluster {
            child,
            target,
            api_ready,
            ready,
        })
    }

    /// Stops the cluster with SIGINT and waits until it exits.
    pub async fn stop(mut self) -> Result<()> {
        if let Some(pid) = self.child.id() {
            kill(Pid::from_raw(i32::try_from(pid)?), Signal::SIGINT)?;
        }
        let status = tokio::time::timeout(Duration::from_secs(60), self.child.wait())
            .await
            .context("orlop up did not exit within 60 s")??;
        if !status.success() {
            bail!("orlop up exited with {status}");
        }
        Ok(())
    }
}
