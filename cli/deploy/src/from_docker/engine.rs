//! Talks to Docker through its own command, which knows contexts, TLS and SSH.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use explain_types::shell::quote;
use serde::Deserialize;
use serde_json::Value;
use volume_files::archive::{self, Visitor};

const BUFFER_BYTES: usize = 256 * 1024;

/// A Docker daemon.
#[derive(Clone)]
pub struct Engine {
    /// Value for `docker --host`. It is empty for Docker's default.
    pub host: String,
}

/// Output of `docker container inspect`.
#[derive(Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Container {
    pub id: String,
    name: String,
    /// ID of the image.
    pub image: String,
    pub config: Config,
    pub state: State,
    pub mounts: Vec<Mount>,
}

#[derive(Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Config {
    pub hostname: String,
    /// Reference of the image when the container was created.
    pub image: String,
    labels: Option<BTreeMap<String, String>>,
}

#[derive(Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct State {
    /// Also true while the container is paused or restarting.
    pub running: bool,
    pub started_at: String,
}

#[derive(Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Mount {
    /// `volume`, `bind` or `tmpfs`.
    #[serde(rename = "Type")]
    pub kind: String,
    /// Path on Docker's host.
    pub source: PathBuf,
    /// Path in the container.
    pub destination: PathBuf,
    #[serde(rename = "RW")]
    pub is_writable: bool,
}

/// Output of `docker image inspect`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Image {
    pub id: String,
    pub config: Value,
    #[serde(rename = "RootFS")]
    pub root: RootFs,
}

#[derive(Deserialize)]
pub struct RootFs {
    /// Digests of the uncompressed layers.
    #[serde(rename = "Layers", default)]
    pub layers: Vec<String>,
}

// === impl Container ===

impl Container {
    pub fn name(&self) -> &str {
        self.name.trim_start_matches('/')
    }

    /// Returns a label that Compose has set, such as `project`, or an empty string.
    pub fn compose_label(&self, name: &str) -> &str {
        let key = format!("com.docker.compose.{name}");
        let labels = self.config.labels.as_ref();
        labels
            .and_then(|labels| labels.get(&key))
            .map_or("", String::as_str)
    }

    pub fn service(&self) -> &str {
        self.compose_label("service")
    }
}

// === impl Engine ===

impl Engine {
    /// Returns a command for containers, as the user would type it.
    pub fn advice(&self, verb: &str, names: &[&str]) -> String {
        let names = names.join(" ");
        if self.host.is_empty() {
            format!("docker {verb} {names}")
        } else {
            format!("docker --host {} {verb} {names}", quote(&self.host))
        }
    }

    /// Returns all containers, also the stopped containers, ordered by name.
    pub async fn containers(&self) -> Result<Vec<Container>> {
        let ids = self.run(&["ps", "--all", "--quiet", "--no-trunc"]).await?;
        if ids.trim().is_empty() {
            return Ok(Vec::new());
        }

        let mut arguments = vec!["container", "inspect", "--"];
        arguments.extend(ids.split_whitespace());
        let decoded = serde_json::from_str(&self.run(&arguments).await?);
        let mut containers: Vec<Container> =
            decoded.context("cannot decode Docker's containers")?;
        containers.sort_by(|first, second| first.name.cmp(&second.name));
        Ok(containers)
    }

    pub async fn image(&self, id: &str) -> Result<Image> {
        let json = self.run(&["image", "inspect", "--", id]).await?;
        let [image]: [Image; 1] =
            serde_json::from_str(&json).context("cannot decode Docker's image")?;
        Ok(image)
    }

    /// Writes the archive of an image to a file.
    pub async fn save(&self, id: &str, file: File) -> Result<()> {
        self.run_with(&["save", "--", id], file.into())
            .await
            .map(drop)
    }

    /// Stops containers, each with its own signal and grace period.
    pub async fn stop(&self, ids: &[&str]) -> Result<()> {
        self.run(&[&["stop", "--"], ids].concat()).await.map(drop)
    }

    /// Visits the files at a path of a container, which need not run. The path of each entry begins
    /// with the last component of `path`. Blocks.
    pub fn read(&self, id: &str, path: &Path, visit: &mut Visitor<'_>) -> io::Result<()> {
        let source = format!("{id}:{}", path.display());
        let mut command = self.command(&["cp", "--follow-link", "--", &source, "-"]);
        let mut child = command.stdout(Stdio::piped()).spawn()?;
        let stdout = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;

        // After an error, the closed pipe ends the command. It prints its own errors.
        let result = archive::read(&mut BufReader::with_capacity(BUFFER_BYTES, stdout), visit);
        let status = child.wait()?;
        if result.is_ok() && !status.success() {
            return Err(io::Error::other(format!("`docker cp` failed: {status}")));
        }
        result
    }

    async fn run(&self, arguments: &[&str]) -> Result<String> {
        self.run_with(arguments, Stdio::piped()).await
    }

    async fn run_with(&self, arguments: &[&str], stdout: Stdio) -> Result<String> {
        let mut command = tokio::process::Command::from(self.command(arguments));
        let child = command
            .stdout(stdout)
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn();
        let child =
            child.context("cannot run `docker`, which must be installed on this computer")?;
        let output = child.wait_with_output().await?;
        ensure!(
            output.status.success(),
            "`docker {}` failed: {}",
            arguments.first().unwrap_or(&""),
            String::from_utf8_lossy(&output.stderr).trim()
        );
        Ok(String::from_utf8(output.stdout)?)
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("docker");
        if !self.host.is_empty() {
            command.arg(format!("--host={}", self.host));
        }
        command.args(arguments).stdin(Stdio::null());
        command
    }
}
