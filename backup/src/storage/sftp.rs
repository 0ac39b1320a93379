//! Repository on an SFTP server. Like restic, it connects with `ssh`, so the user's keys, known
//! hosts and settings apply, unless the credentials have a key.

mod access;

use std::io::SeekFrom;
use std::ops::Range;
use std::process::Stdio;
use std::str::FromStr;

use anyhow::{Context as _, Result, bail, ensure};
use atomic_file::{Access, Durability};
use bytes::Bytes;
use russh_sftp::client::error::Error;
use russh_sftp::client::{Config, SftpSession};
use russh_sftp::protocol::StatusCode;
use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt};
use tokio::process::{Child, Command};
use tokio::runtime::Handle;
use tracing::debug;

use super::timeout::{TIMED_OUT, TIMEOUT, is_timeout};
use super::{Credentials, PARTIAL, Storage};

/// Name of the credential with a private key, in the format of OpenSSH.
pub(super) const KEY: &str = "ssh-key";
/// Name of the credential with the public keys of the server: lines `TYPE KEY`.
const HOST_KEYS: &str = "ssh-host-key";
/// Options of a connection with a [`KEY`]. Nothing of this host's configuration applies, and
/// nothing is asked.
const ISOLATED_OPTIONS: &str = "-Fnone -oBatchMode=yes -oIdentitiesOnly=yes -oIdentityAgent=none \
     -oCheckHostIP=no -oStrictHostKeyChecking=yes -oUpdateHostKeys=no \
     -oGlobalKnownHostsFile=/dev/null -oHostKeyAlias=repository";
/// Options of all connections. With `ServerAliveInterval`, `ssh` exits even if this process was
/// killed and the server is gone.
const OPTIONS: [&str; 2] = ["-oConnectTimeout=20", "-oServerAliveInterval=30"];
/// Error of a program of OpenSSH that cannot be started.
const NOT_INSTALLED: &str = "cannot run ssh; install an OpenSSH client";

/// `[USER@]HOST:PATH`, or `//[USER@]HOST[:PORT]/PATH`. A relative path starts in the home
/// directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Address {
    /// `[USER@]HOST`.
    destination: String,
    port: Option<u16>,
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

        // `ssh` can pass user and host to a shell, for example in a ProxyCommand.
        let is_plain = host
            .chars()
            .all(|character| character.is_ascii_alphanumeric() || "-_.+@:[]".contains(character));
        let is_option = host.split('@').any(|part| part.starts_with('-'));
        ensure!(
            !host.is_empty() && is_plain && !is_option && !path.is_empty(),
            EXPECTED
        );

        // A colon before `]` belongs to an IPv6 address, and does not start a port.
        let (host, port) = match host
            .rsplit_once(':')
            .filter(|(_, port)| !port.contains(']'))
        {
            Some((host, port)) => (host, Some(port.parse().context(EXPECTED)?)),
            None => (host, None),
        };
        Ok(Self {
            destination: host.replace(['[', ']'], ""),
            port,
            path: path.trim_end_matches('/').to_owned(),
        })
    }
}

impl Address {
    /// Returns the arguments of `ssh` that name the server. They are not a URL, because the URLs of
    /// `ssh` cannot contain an IPv6 address.
    fn arguments(&self) -> Vec<String> {
        let mut arguments = Vec::new();
        if let Some(port) = self.port {
            arguments.push(format!("-p{port}"));
        }
        arguments.extend(["--".to_owned(), self.destination.clone()]);
        arguments
    }
}

// === impl Sftp ===

impl Sftp {
    pub fn connect(address: &Address, credentials: &Credentials) -> Result<Self> {
        let Some(key) = credentials.get(KEY) else {
            return Self::start(address, &[]);
        };
        let host_keys = credentials
            .get(HOST_KEYS)
            .with_context(|| format!("the credentials lack {HOST_KEYS}"))?;

        // The files exist only until the login has ended.
        let directory = tempfile::tempdir()?;
        let key_file = directory.path().join("key");
        let hosts_file = directory.path().join("known_hosts");
        atomic_file::write(
            &key_file,
            format!("{key}\n").as_bytes(),
            Access::Owner,
            Durability::Unsynced,
        )?;
        // `ISOLATED_OPTIONS` makes `ssh` look up the server under the alias `repository`.
        let hosts: String = host_keys
            .lines()
            .map(|line| format!("repository {line}\n"))
            .collect();
        std::fs::write(&hosts_file, hosts)?;

        let mut options: Vec<_> = ISOLATED_OPTIONS.split(' ').map(str::to_owned).collect();
        options.push(format!("-i{}", key_file.display()));
        options.push(format!("-oUserKnownHostsFile=\"{}\"", hosts_file.display()));
        Self::start(address, &options)
    }

    /// Starts `ssh` with these additional options, and opens an SFTP session through its pipes.
    fn start(address: &Address, options: &[String]) -> Result<Self> {
        let runtime = Handle::current();
        let arguments = address.arguments();
        let log = tempfile::NamedTempFile::new()?;
        let mut command = Command::new("ssh");
        command
            .args(options)
            .args(OPTIONS)
            .arg("-E")
            .arg(log.path());
        command
            .arg("-s")
            .args(&arguments)
            .arg("sftp")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut ssh = command.kill_on_drop(true).spawn().context(NOT_INSTALLED)?;

        let output = ssh.stdout.take().context("ssh has no pipes")?;
        let input = ssh.stdin.take().context("ssh has no pipes")?;
        let stream = tokio::io::join(output, input);
        let config = Config {
            request_timeout_secs: TIMEOUT.as_secs(),
            ..Config::default()
        };
        let session = runtime.block_on(async {
            tokio::select! {
                session = SftpSession::new_with_config(stream, config) => Some(session),
                _ = ssh.wait() => None,
            }
        });

        match session {
            Some(Ok(session)) => Ok(Self {
                session,
                root: address.path.clone(),
                runtime,
                _ssh: ssh,
            }),
            Some(Err(Error::Timeout)) => bail!(TIMED_OUT),
            // The session sees only a closed pipe. The cause is in the log of `ssh`.
            Some(Err(_)) | None => {
                let log = std::fs::read_to_string(log.path())?;
                let reason = log
                    .lines()
                    .last()
                    .unwrap_or("no SFTP session")
                    .trim_end_matches(['.', '\r']);
                bail!(
                    "cannot connect: {reason}; check that `ssh {}` works",
                    arguments.join(" ")
                )
            }
        }
    }

    fn path(&self, relative: &str) -> String {
        format!("{}/{relative}", self.root)
    }
}

impl Storage for Sftp {
    fn list(&self, directory: &str) -> Result<Vec<(String, u64)>> {
        let request = self.session.read_dir(self.path(directory));
        let Some(entries) = if_found(self.runtime.block_on(request))? else {
            return Ok(Vec::new());
        };

        let mut files = Vec::new();
        for entry in entries {
            if entry.file_type().is_dir() {
                files.extend(self.list(&format!("{directory}/{}", entry.file_name()))?);
            } else {
                files.push((entry.file_name(), entry.metadata().len()));
            }
        }
        Ok(files)
    }

    fn size(&self, path: &str) -> Result<Option<u64>> {
        let request = self.session.metadata(self.path(path));
        let metadata = if_found(self.runtime.block_on(request))?;
        Ok(metadata.map(|metadata| metadata.len()))
    }

    fn read(&self, path: &str, range: Option<Range<u64>>) -> Result<Bytes> {
        self.runtime.block_on(async {
            let Some(range) = range else {
                return Ok(self.session.read(self.path(path)).await?.into());
            };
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
                        // Most of the directories exist. If a missing directory cannot be created,
                        // creating the file fails below.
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
            // On a full disk, the partial file would take the remaining space.
            let removed = self.runtime.block_on(self.session.remove_file(&partial));
            if let Err(error) = removed {
                debug!(%error, path = %partial, "cannot delete the partial file; it stays");
            }
        }
        // SFTP has no status for a full disk, so the message names the likely causes.
        written.context("the server has not stored the file; check its free space and permissions")
    }

    fn delete(&self, path: &str) -> Result<()> {
        let request = self.session.remove_file(self.path(path));
        if_found(self.runtime.block_on(request))?;
        Ok(())
    }
}
