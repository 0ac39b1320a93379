//! Hosts of `e2e/networks/lab` in one network without an uplink.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result};
use tokio::process::Command;

use crate::server::output;

/// Directory `e2e` of the sources.
pub const E2E: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Running lab. Without [`Lab::down`], it is removed when this process exits.
pub struct Lab {
    directory: PathBuf,
}

/// Host of a lab.
pub struct Host {
    /// Host name.
    pub name: String,
    /// IPv4 address.
    pub address: String,
    /// Process 1 of the host, as this process sees it.
    init: u32,
}

// === impl Lab ===

impl Lab {
    /// Creates a lab with these hosts. Needs root.
    pub async fn up(hosts: &[&str]) -> Result<Lab> {
        // `/tmp` can be in memory.
        let directory = tempfile::Builder::new().prefix("orlop-bench-").tempdir_in("/var/tmp")?.keep();
        let lab = Lab { directory };
        let site = format!("{}=public", hosts.join(","));
        output(lab.command().args(["up", "--owner", &std::process::id().to_string(), &site])).await?;
        Ok(lab)
    }

    /// Returns a directory that all hosts share, and that is removed with the lab.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the program `lab`.
    pub fn command(&self) -> Command {
        let mut command = Command::new(format!("{E2E}/networks/lab"));
        // A host trusts the certificates in its own `/etc`.
        command.env("LAB_DIR", &self.directory).env_remove("SSL_CERT_FILE").stdin(Stdio::null());
        command
    }

    /// Returns a host.
    pub async fn host(&self, name: &str) -> Result<Host> {
        let table = output(self.command().arg("hosts")).await?;
        let row = table.lines().find(|row| row.split_whitespace().next() == Some(name));
        let address = row.and_then(|row| row.split_whitespace().nth(2)).context("the lab lacks a host")?;

        let init = std::fs::read_to_string(self.directory.join(name).join("init"))?;
        let init = init.split_whitespace().next().context("the host is off")?.parse()?;
        Ok(Host { name: name.to_owned(), address: address.to_owned(), init })
    }

    /// Starts a shell script in the background. Its output is in the file `HOST/NAME.log` of the lab.
    pub async fn start(&self, host: &Host, name: &str, script: &str) -> Result<()> {
        output(self.command().args(["start", &host.name, name, "sh", "-ec", script])).await.map(drop)
    }

    /// Ends all processes, and removes all data.
    pub async fn down(self) -> Result<()> {
        output(self.command().arg("down")).await.map(drop)
    }
}

// === impl Host ===

impl Host {
    /// Runs a shell script, and returns its output. Unlike `lab run`, this adds no time worth measuring.
    pub async fn run(&self, script: &str) -> Result<String> {
        let mut command = Command::new("nsenter");
        command.arg(format!("--target={}", self.init)).args(["--net", "--uts", "--ipc", "--mount", "--pid"]);
        command.args(["sh", "-ec", script]);
        command.env_remove("KUBECONFIG").env_remove("SSL_CERT_FILE").env("HOME", "/var/lib/root");
        command.env("PATH", format!("/usr/local/bin:{}", std::env::var("PATH")?));
        output(command.stdin(Stdio::null()).kill_on_drop(true)).await
    }

    /// Returns the path of the network namespace.
    pub fn netns(&self) -> PathBuf {
        format!("/proc/{}/ns/net", self.init).into()
    }

    /// Returns the processes of the host, without those of containers and of the lab itself.
    pub fn daemons(&self) -> Result<Vec<u32>> {
        let namespace = std::fs::read_link(format!("/proc/{}/ns/pid", self.init))?;
        // A process can exit at any time.
        let is_daemon = |pid: &u32| {
            std::fs::read_link(format!("/proc/{pid}/ns/pid")).is_ok_and(|it| it == namespace)
                && std::fs::read_to_string(format!("/proc/{pid}/comm"))
                    .is_ok_and(|name| !["sh", "sleep"].contains(&name.trim()))
        };
        let entries = std::fs::read_dir("/proc")?.flatten();
        Ok(entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).filter(is_daemon).collect())
    }
}
