//! Three members of the store or of etcd, as child processes.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, Command};
use tokio::sync::watch;

use super::pki::{self, MtlsConnector};
use super::wire::RangeRequest;
use super::wire::kv_client::KvClient;
use crate::process::cpu_seconds;

/// Path of etcd.
const ETCD: &str = "/usr/bin/etcd";
const READY_TIMEOUT: Duration = Duration::from_secs(90);

/// Implementation that is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Store,
    Etcd,
}

/// Three members and the TLS client for them.
pub struct Servers {
    pub kind: Kind,
    pub members: Vec<Member>,
    pub tls: MtlsConnector,
    folder: tempfile::TempDir,
    ports: u16,
    busy: bool,
}

/// One member process.
pub struct Member {
    pub client: String,
    child: Child,
    stdin: Option<ChildStdin>,
    /// Leader that this member reports, 0 if none. Only for the store, not for etcd.
    pub leader: watch::Receiver<u64>,
    added: watch::Receiver<u64>,
}

/// Whether etcd is installed.
pub fn has_etcd() -> bool {
    Path::new(ETCD).exists()
}

impl Servers {
    /// Starts three members. If `busy`, they write snapshots or checkpoints very often.
    pub async fn start(kind: Kind, ports: u16, busy: bool) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        pki::write(
            folder.path(),
            &["member-1", "member-2", "member-3", "client"],
        )?;
        let tls = MtlsConnector::new(folder.path(), "client")?;
        let mut servers = Self {
            kind,
            members: Vec::new(),
            tls,
            folder,
            ports,
            busy,
        };
        match kind {
            Kind::Etcd => {
                for id in 1..=3 {
                    servers.members.push(servers.etcd(id)?);
                }
            }
            Kind::Store => {
                servers.members.push(servers.member(1)?);
                servers.wait_until_ready(0).await?;
                for id in 2..=3 {
                    servers.add(id).await?;
                    servers.members.push(servers.member(id)?);
                    servers.wait_until_ready(id as usize - 1).await?;
                }
                // Learners are promoted to voters automatically.
                tokio::time::sleep(Duration::from_secs(2)).await;
            }
        }
        for index in 0..3 {
            servers.wait_until_ready(index).await?;
        }
        Ok(servers)
    }

    fn peer_address(&self, id: u64) -> String {
        format!("127.0.0.1:{}", self.ports + id as u16)
    }

    fn client_address(&self, id: u64) -> String {
        format!("127.0.0.1:{}", self.ports + 10 + id as u16)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn member(&self, id: u64) -> Result<Member> {
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args([
                "store-member",
                "--id",
                &id.to_string(),
                "--peer",
                &self.peer_address(id),
            ])
            .args(["--client", &self.client_address(id)])
            .arg("--data")
            .arg(self.path(&format!("data-{id}")))
            .arg("--pki")
            .arg(self.folder.path());
        if self.busy {
            command.args(["--checkpoint-log-bytes", "1000000"]);
        }
        self.spawn(id, command)
    }

    fn etcd(&self, id: u64) -> Result<Member> {
        let url = |address: String| format!("https://{address}");
        let peer = url(self.peer_address(id));
        let client = url(self.client_address(id));
        let cluster: Vec<_> = (1..=3)
            .map(|id| format!("member-{id}={}", url(self.peer_address(id))))
            .collect();
        let file = |name: String| self.path(&name).to_string_lossy().into_owned();
        let ca = file("ca.crt".into());
        let certificate = file(format!("member-{id}.crt"));
        let key = file(format!("member-{id}.key"));
        let mut command = Command::new(ETCD);
        command
            .args([
                "--name",
                &format!("member-{id}"),
                "--data-dir",
                &file(format!("data-{id}")),
            ])
            .args([
                "--listen-peer-urls",
                &peer,
                "--initial-advertise-peer-urls",
                &peer,
            ])
            .args([
                "--listen-client-urls",
                &client,
                "--advertise-client-urls",
                &client,
            ])
            .args([
                "--initial-cluster",
                &cluster.join(","),
                "--initial-cluster-state",
                "new",
            ])
            .args([
                "--cert-file",
                &certificate,
                "--key-file",
                &key,
                "--client-cert-auth",
            ])
            .args([
                "--trusted-ca-file",
                &ca,
                "--peer-trusted-ca-file",
                &ca,
                "--peer-client-cert-auth",
            ])
            .args(["--peer-cert-file", &certificate, "--peer-key-file", &key])
            .args(["--logger", "zap", "--log-level", "error"]);
        if self.busy {
            command.args(["--snapshot-count", "5000"]);
        }
        self.spawn(id, command)
    }

    fn spawn(&self, id: u64, mut command: Command) -> Result<Member> {
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .context("starting a server")?;
        let stdout = child.stdout.take().context("no standard output")?;
        let (leader_sender, leader) = watch::channel(0);
        let (added_sender, added) = watch::channel(0);
        tokio::spawn(async move {
            let mut lines = BufReader::new(stdout).lines();
            while let Ok(Some(line)) = lines.next_line().await {
                let number_after = |word: &str| {
                    line.strip_prefix(word)
                        .and_then(|number| number.parse::<u64>().ok())
                };
                if let Some(leader) = number_after("leader ") {
                    leader_sender.send_replace(leader);
                }
                if let Some(id) = number_after("added ") {
                    added_sender.send_replace(id);
                }
            }
        });
        let stdin = child.stdin.take();
        Ok(Member {
            client: self.client_address(id),
            child,
            stdin,
            leader,
            added,
        })
    }

    async fn add(&mut self, id: u64) -> Result<()> {
        let line = format!("member-{id} {}\n", self.peer_address(id));
        let first = self.members.first_mut().context("no first member")?;
        first
            .stdin
            .as_mut()
            .context("no standard input")?
            .write_all(line.as_bytes())
            .await?;
        let added = first.added.wait_for(|added| *added == id);
        tokio::time::timeout(READY_TIMEOUT, added)
            .await
            .context("the member was not added")??;
        Ok(())
    }

    /// Client of one member, with a new connection.
    pub fn client(&self, index: usize) -> Result<KvClient<tonic::transport::Channel>> {
        Ok(KvClient::new(self.tls.client(&self.members[index].client)?))
    }

    /// Waits until a member serves a linearizable read.
    pub async fn wait_until_ready(&self, index: usize) -> Result<()> {
        let deadline = tokio::time::Instant::now() + READY_TIMEOUT;
        while tokio::time::Instant::now() < deadline {
            let mut client = self.client(index)?;
            let read = client.range(RangeRequest {
                key: "k".into(),
                ..RangeRequest::default()
            });
            if matches!(
                tokio::time::timeout(Duration::from_secs(2), read).await,
                Ok(Ok(_))
            ) {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        bail!(
            "{:?} member {} was not ready within {READY_TIMEOUT:?}",
            self.kind,
            index + 1
        )
    }

    /// CPU seconds of all members so far.
    pub fn cpu_seconds(&self) -> f64 {
        self.members
            .iter()
            .filter_map(|member| member.child.id())
            .map(cpu_seconds)
            .sum()
    }

    /// Kills a member with SIGKILL.
    pub async fn kill(&mut self, index: usize) -> Result<()> {
        self.members[index].child.kill().await.context("kill -9")
    }

    /// PID of a member.
    pub fn pid(&self, index: usize) -> u32 {
        self.members[index].child.id().unwrap_or(0)
    }

    /// Starts a stopped member and waits until it serves a linearizable read.
    pub async fn restart(&mut self, index: usize) -> Result<()> {
        self.spawn_stopped(index)?;
        self.wait_until_ready(index).await
    }

    /// Starts a stopped member.
    pub fn spawn_stopped(&mut self, index: usize) -> Result<()> {
        let id = index as u64 + 1;
        self.members[index] = match self.kind {
            Kind::Store => self.member(id)?,
            Kind::Etcd => self.etcd(id)?,
        };
        Ok(())
    }
}
