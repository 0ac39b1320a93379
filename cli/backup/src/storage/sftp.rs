//! Repository on an SFTP server. Like restic, it connects with `ssh`, so the user's keys, known hosts and settings apply.

use std::io::SeekFrom;
use std::ops::Range;
use std::process::Stdio;
use std::str::FromStr;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use russh_sftp::client::error::Error;
use russh_sftp::client::{Config, SftpSession};
use russh_sftp::protocol::StatusCode;
use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt};
use tokio::process::{Child, Command};
use tokio::runtime::Handle;

use super::timeout::{TIMED_OUT, TIMEOUT, is_timeout};
use super::{PARTIAL, Storage};

/// Options of all connections. With the second one, `ssh` also ends if this process was killed and the server is gone.
const OPTIONS: [&str; 2] = ["-oConnectTimeout=20", "-oServerAliveInterval=30"];
/// Error of a program of OpenSSH that cannot be started.
const NOT_INSTALLED: &str = "cannot run ssh; install an OpenSSH client";

/// `[USER@]HOST:PATH`, or `//[USER@]HOST[:PORT]/PATH`. A relative path starts in the home directory.
#[derive(Clone, Debug)]
pub(super) struct Address {
    /// Destination for `ssh`.
    destination: String,
    path: String,
}

/// Connection to a server.
pub(super) struct Sftp {
    session: SftpSession,
    root: String,
    runtime: Handle,
    _ssh: Child,
}

/// Converts the error for a missing file to `None`.
fn if_found<T>(result: Result<T, Error>) -> Result<Option<T>> {
    match result {
        Err(Error::Status(status)) if status.status_code == StatusCode::NoSuchFile => Ok(None),
        result => Ok(Some(result?)),
    }
}

// === impl Address ===

impl FromStr for Address {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        const EXPECTED: &str = "expected sftp:[USER@]HOST:PATH or sftp://[USER@]HOST:PORT//PATH";
        let (host, path) = match text.strip_prefix("//") {
            Some(url) => url.split_once('/').context(EXPECTED)?,
            None => text.split_once(':').context(EXPECTED)?,
        };
        ensure!(!host.is_empty() && !host.starts_with('-') && !path.is_empty(), EXPECTED);
        let scheme = if text.starts_with("//") { "ssh://" } else { "" };
        Ok(Self { destination: format!("{scheme}{host}"), path: path.trim_end_matches('/').to_owned() })
    }
}

// === impl Sftp ===

impl Sftp {
    pub fn connect(address: &Address) -> Result<Self> {
        let runtime = Handle::current();
        let Address { destination, path } = address;
        let log = tempfile::NamedTempFile::new()?;
        let mut command = Command::new("ssh");
        command.args(OPTIONS).arg("-E").arg(log.path());
        command.args(["-s", "--", destination, "sftp"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut ssh = command.kill_on_drop(true).spawn().context(NOT_INSTALLED)?;

        let (output, input) = ssh.stdout.take().zip(ssh.stdin.take()).context("ssh has no pipes")?;
        let config = Config { request_timeout_secs: TIMEOUT.as_secs(), ..Config::default() };
        let session = runtime.block_on(async {
            tokio::select! {
                session = SftpSession::new_with_config(tokio::io::join(output, input), config) => Some(session),
                _ = ssh.wait() => None,
            }
        });
        match session {
            Some(Ok(session)) => Ok(Self { session, root: path.clone(), runtime, _ssh: ssh }),
            Some(Err(Error::Timeout)) => bail!(TIMED_OUT),
            Some(Err(_)) | None => {
                let log = std::fs::read_to_string(log.path())?;
                let reason = log.lines().last().unwrap_or("no SFTP session").trim_end_matches(['.', '\r']);
                bail!("cannot connect: {reason}; check that `ssh {destination}` works")
            }
        }
    }

    fn path(&self, relative: &str) -> String {
        format!("{}/{relative}", self.root)
    }
}

impl Storage for Sftp {
    fn list(&self, directory: &str) -> Result<Vec<(String, u64)>> {
        let entries = if_found(self.runtime.block_on(self.session.read_dir(self.path(directory))))?;
        let mut files = Vec::new();
        for entry in entries.into_iter().flatten() {
            match entry.file_type().is_dir() {
                true => files.extend(self.list(&format!("{directory}/{}", entry.file_name()))?),
                false => files.push((entry.file_name(), entry.metadata().len())),
            }
        }
        Ok(files)
    }

    fn size(&self, path: &str) -> Result<Option<u64>> {
        Ok(if_found(self.runtime.block_on(self.session.metadata(self.path(path))))?.map(|it| it.len()))
    }

    fn read(&self, path: &str, range: Option<Range<u64>>) -> Result<Bytes> {
        self.runtime.block_on(async {
            let Some(range) = range else { return Ok(self.session.read(self.path(path)).await?.into()) };
            let mut file = self.session.open(self.path(path)).await?;
            let mut data = vec![0; (range.end - range.start) as usize];
            file.seek(SeekFrom::Start(range.start)).await?;
            file.read_exact(&mut data).await?;
            file.close().await?;
            Ok(data.into())
        })
    }

    fn write(&self, path: &str, data: Bytes) -> Result<()> {
        let path = self.path(path);
        let partial = format!("{path}{PARTIAL}");
        let written: Result<()> = self.runtime.block_on(async {
            let mut file = match if_found(self.session.create(&partial).await)? {
                Some(file) => file,
                None => {
                    for (end, _) in path.match_indices('/') {
                        // Most of them exist. If one cannot be created, neither can the file.
                        let _ = self.session.create_dir(&path[..end]).await;
                    }
                    self.session.create(&partial).await?
                }
            };
            file.write_all(&data).await?;
            file.flush().await?;
            file.sync_all().await?;
            file.close().await?;
            Ok(self.session.rename(&partial, &path).await?)
        });
        if written.as_ref().is_err_and(|error| !is_timeout(error)) {
            // On a full disk, it would take the remaining space. The error of the write is the relevant one.
            let _ = self.runtime.block_on(self.session.remove_file(&partial));
        }
        // SFTP has no status for a full disk.
        written.context("the server has not stored the file; check its free space and permissions")
    }

    fn delete(&self, path: &str) -> Result<()> {
        if_found(self.runtime.block_on(self.session.remove_file(self.path(path)))).map(drop)
    }
}
