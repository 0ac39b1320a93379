//! Hosts of `e2e/hosts` in one network without an uplink.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, bail};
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
        Lab::with_site(&format!("{}=public", hosts.join(","))).await
    }

    /// Creates a lab with one site, in the syntax of `e2e/hosts up`. Needs root.
    pub async fn with_site(site: &str) -> Result<Lab> {
        // `/tmp` can be in memory.
        let directory = tempfile::Builder::new()
            .prefix("orlop-bench-")
            .tempdir_in("/var/tmp")?
            .keep();
        let lab = Lab { directory };
        output(
            lab.command()
                .args(["up", "--owner", &std::process::id().to_string(), site]),
        )
        .await?;
        Ok(lab)
    }

    /// Returns a directory that all hosts share, and that is removed with the lab.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the program `e2e/hosts`.
    pub fn command(&self) -> Command {
        let mut command = Command::new(format!("{E2E}/hosts"));
        // A host trusts the certificates in its own `/etc`.
        command
            .env("LAB_DIR", &self.directory)
            .env_remove("SSL_CERT_FILE")
            .stdin(Stdio::null());
        command
    }

    /// Returns a host.
    pub async fn host(&self, name: &str) -> Result<Host> {
        self.hosts()
            .await?
            .into_iter()
            .find(|host| host.name == name)
            .context("the lab lacks a host")
    }

    /// Returns all hosts, in the order of their creation.
    pub async fn hosts(&self) -> Result<Vec<Host>> {
        let host = |row: &str| {
            let [name, _site, address, ..] = row.split_whitespace().collect::<Vec<_>>()[..] else {
                bail!("unexpected row of `e2e/hosts hosts`: {row}");
            };
            let init = std::fs::read_to_string(self.directory.join(name).join("init"))?;
            let init = init
                .split_whitespace()
                .next()
                .context("the host is off")?
                .parse()?;
            Ok(Host {
                name: name.to_owned(),
                address: address.to_owned(),
                init,
            })
        };
        output(self.command().arg("hosts"))
            .await?
            .lines()
            .skip(1)
            .map(host)
            .collect()
    }

    /// Starts a shell script in the background. Its output is in the file `HOST/NAME.log` of the lab.
    pub async fn start(&self, host: &Host, name: &str, script: &str) -> Result<()> {
        output(
            self.command()
                .args(["start", &host.name, name, "sh", "-ec", script]),
        )
        .await
        .map(drop)
    }

    /// Ends all processes, and removes all data.
    pub async fn down(self) -> Result<()> {
        output(self.command().arg("down")).await.map(drop)
    }
}

// === impl Host ===

impl Host {
    /// Runs a shell script, and returns its output. Unlike `e2e/hosts run`, this adds no time worth measuring.
    pub async fn run(&self, script: &str) -> Result<String> {
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--target={}", self.init))
            .args(["--net", "--uts", "--ipc", "--mount", "--pid"]);
        command.args(["sh", "-ec", script]);
        command
            .env_remove("KUBECONFIG")
            .env_remove("SSL_CERT_FILE")
            .env("HOME", "/var/lib/root");
        command.env("PATH", format!("/usr/local/bin:{}", std::env::var("PATH")?));
        output(command.stdin(Stdio::null()).kill_on_drop(true)).await
    }

    /// Returns the path of the network namespace.
    pub fn netns(&self) -> PathBuf {
        format!("/proc/{}/ns/net", self.init).into()
    }

    /// Returns the bytes that the host has received and sent so far, including all headers.
    pub fn traffic(&self) -> Result<(f64, f64)> {
        let devices = std::fs::read_to_string(format!("/proc/{}/net/dev", self.init))?;
        let counters = devices
            .lines()
            .find_map(|line| line.trim_start().strip_prefix("eth0:"));
        let counters: Vec<&str> = counters
            .context("the host lacks eth0")?
            .split_whitespace()
            .collect();
        let counter = |column: usize| -> Result<f64> {
            Ok(counters
                .get(column)
                .context("/proc/net/dev lacks a column")?
                .parse()?)
        };
        Ok((counter(0)?, counter(8)?))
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
        Ok(entries
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            .filter(is_daemon)
            .collect())
    }
}
