//! Control plane of Kubernetes on the loopback device, as a peer in comparisons.
//!
//! It has TLS, RBAC, an identity for each component, and etcd with fsync. Its rate limits are raised. Unlike Orlop, it
//! has no leader election and no encryption at rest, and etcd has no TLS: these differences favour Kubernetes.

use std::fs::File;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result};
use bytes::Bytes;
use http::Method;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair,
};
use serde_json::json;
use tokio::process::{Child, Command};

use crate::report::Row;
use crate::retry;
use crate::server::{CLUSTER_CIDR, SERVICE_CIDR, START_TIMEOUT, Server, output};
use crate::target::Target;

/// Client-side rate limit of the scheduler and the controllers, which no load reaches. The defaults are 50 and 20.
const QPS: u32 = 100_000;

/// Paths of the programs.
#[derive(Clone, Debug)]
pub struct Kubernetes {
    etcd: PathBuf,
    apiserver: PathBuf,
    controller_manager: PathBuf,
    scheduler: PathBuf,
}

impl Kubernetes {
    /// Finds each program in the first of the directories that has it.
    pub fn find(directories: &[PathBuf]) -> Result<Kubernetes> {
        let find = |name: &str| -> Result<PathBuf> {
            let path = directories
                .iter()
                .map(|directory| directory.join(name))
                .find(|path| path.is_file());
            Ok(std::path::absolute(
                path.with_context(|| format!("cannot find {name}"))?,
            )?)
        };
        Ok(Kubernetes {
            apiserver: find("kube-apiserver")?,
            controller_manager: find("kube-controller-manager")?,
            scheduler: find("kube-scheduler")?,
            etcd: find("etcd")?,
        })
    }

    /// Returns notes with the versions.
    pub async fn versions(&self) -> Result<Vec<Row>> {
        let version = async |program: &Path| -> Result<String> {
            let text = output(Command::new(program).arg("--version")).await?;
            let last_word = text
                .lines()
                .next()
                .and_then(|line| line.split_whitespace().last());
            Ok(last_word.unwrap_or("unknown").to_owned())
        };
        let mut etcd = version(&self.etcd).await?;
        if !has_watch_progress(&etcd) {
            etcd.push_str(", too old for consistent lists from the watch cache");
        }
        Ok(vec![
            Row::note("Kubernetes", version(&self.apiserver).await?),
            Row::note("etcd", etcd),
        ])
    }

    /// Starts all four programs with their files in `folder`, and waits until the API server is ready.
    pub async fn start(&self, folder: &Path, port: u16) -> Result<Server> {
        write_credentials(folder, port)?;
        let etcd = {
            let client = TcpListener::bind("127.0.0.1:0")?;
            let peer = TcpListener::bind("127.0.0.1:0")?;
            [client.local_addr()?, peer.local_addr()?].map(|address| format!("http://{address}"))
        };
        let mut processes = vec![spawn(&self.etcd, folder, &etcd_flags(&etcd[0], &etcd[1]))?];
        let mut apiserver = spawn(&self.apiserver, folder, &apiserver_flags(&etcd[0], port))?;
        let pid = apiserver
            .id()
            .context("kube-apiserver exited immediately")?;
        let read = |name: &str| std::fs::read(folder.join(name));
        let certificate = read("admin.crt")?;
        let key = read("admin.key")?;
        let target = Target::new(
            format!("127.0.0.1:{port}"),
            pid,
            &read("ca.crt")?,
            Some((&certificate, &key)),
        )?;
        let ready = retry::within(START_TIMEOUT, async || {
            target
                .connect()
                .await?
                .send(&Method::GET, "/readyz", Bytes::new())
                .await
        });
        let ready = tokio::select! {
            ready = ready => ready,
            status = apiserver.wait() => Err(anyhow::anyhow!("it exited with {}", status?)),
        };
        ready.with_context(|| {
            format!(
                "kube-apiserver is not ready; the logs end with:\n{}",
                logs(folder)
            )
        })?;
        processes.push(apiserver);
        processes.push(spawn(
            &self.controller_manager,
            folder,
            &controller_manager_flags(),
        )?);
        processes.push(spawn(
            &self.scheduler,
            folder,
            "--config=scheduler.json --secure-port=0",
        )?);
        Ok(Server::new(target, processes))
    }
}

/// Whether kube-apiserver serves consistent lists from its cache with this version of etcd (KEP-2340).
fn has_watch_progress(version: &str) -> bool {
    let numbers: Vec<u32> = version
        .split('.')
        .map_while(|number| number.parse().ok())
        .collect();
    match numbers[..] {
        [3, 4, patch] => patch >= 31,
        [major, minor, patch] => (major, minor, patch) >= (3, 5, 13),
        _ => true,
    }
}

fn etcd_flags(client: &str, peer: &str) -> String {
    format!(
        "--data-dir=etcd --listen-client-urls={client} --advertise-client-urls={client} --listen-peer-urls={peer}
         --initial-advertise-peer-urls={peer} --initial-cluster=default={peer} --logger=zap --log-level=error"
    )
}

fn apiserver_flags(etcd: &str, port: u16) -> String {
    // The Service `kubernetes` cannot have an endpoint on the loopback device.
    format!(
        "--etcd-servers={etcd} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --secure-port={port}
         --endpoint-reconciler-type=none --service-cluster-ip-range={SERVICE_CIDR}
         --tls-cert-file=server.crt --tls-private-key-file=server.key --client-ca-file=ca.crt
         --service-account-key-file=accounts.pub --service-account-signing-key-file=accounts.key
         --service-account-issuer=https://kubernetes.default.svc.cluster.local
         --authorization-mode=Node,RBAC --max-requests-inflight=3000 --max-mutating-requests-inflight=1000"
    )
}

fn controller_manager_flags() -> String {
    format!(
        "--kubeconfig=controller-manager.kubeconfig --kube-api-qps={QPS} --kube-api-burst={QPS}
         --leader-elect=false --secure-port=0 --use-service-account-credentials --root-ca-file=ca.crt
         --service-account-private-key-file=accounts.key --allocate-node-cidrs --cluster-cidr={CLUSTER_CIDR}
         --node-monitor-grace-period=1h --flex-volume-plugin-dir=flex-volumes"
    )
}

/// Starts a program in `folder`, and writes its output to a log there.
fn spawn(program: &Path, folder: &Path, flags: &str) -> Result<Child> {
    let log = File::create(
        folder
            .join(program.file_name().unwrap_or_default())
            .with_extension("log"),
    )?;
    let mut command = Command::new(program);
    command
        .args(flags.split_whitespace())
        .current_dir(folder)
        .kill_on_drop(true);
    command
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log);
    command
        .spawn()
        .with_context(|| format!("cannot start {}", program.display()))
}

/// Returns the last lines of the log of each program.
pub fn logs(folder: &Path) -> String {
    let tail = |name: &str| {
        let text = std::fs::read_to_string(folder.join(format!("{name}.log"))).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(3)..]
            .iter()
            .map(|line| format!("{name}: {line}\n"))
            .collect::<String>()
    };
    [
        "etcd",
        "kube-apiserver",
        "kube-controller-manager",
        "kube-scheduler",
    ]
    .map(tail)
    .concat()
}

/// Writes the CA, the key of service accounts, and a certificate and a configuration for each component.
fn write_credentials(folder: &Path, port: u16) -> Result<()> {
    let write = |name: &str, content: String| std::fs::write(folder.join(name), content);
    let mut params = CertificateParams::new(Vec::new())?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = CertifiedIssuer::self_signed(params, KeyPair::generate()?)?;
    write("ca.crt", ca.pem())?;
    let accounts = KeyPair::generate()?;
    write("accounts.key", accounts.serialize_pem())?;
    write("accounts.pub", accounts.public_key_pem())?;
    for (name, user, group) in [
        ("server", "kube-apiserver", None),
        ("admin", "admin", Some("system:masters")),
        ("controller-manager", "system:kube-controller-manager", None),
        ("scheduler", "system:kube-scheduler", None),
    ] {
        let key = KeyPair::generate()?;
        let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()])?;
        params.distinguished_name.push(DnType::CommonName, user);
        if let Some(group) = group {
            params
                .distinguished_name
                .push(DnType::OrganizationName, group);
        }
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        write(&format!("{name}.crt"), params.signed_by(&key, &ca)?.pem())?;
        write(&format!("{name}.key"), key.serialize_pem())?;
        let cluster = json!({"server": format!("https://127.0.0.1:{port}"), "certificate-authority": "ca.crt"});
        let user = json!({"client-certificate": format!("{name}.crt"), "client-key": format!("{name}.key")});
        let kubeconfig = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "bench",
            "contexts": [{"name": "bench", "context": {"cluster": "bench", "user": "bench"}}],
            "clusters": [{"name": "bench", "cluster": cluster}],
            "users": [{"name": "bench", "user": user}],
        });
        write(&format!("{name}.kubeconfig"), kubeconfig.to_string())?;
    }
    let scheduler = json!({
        "apiVersion": "kubescheduler.config.k8s.io/v1", "kind": "KubeSchedulerConfiguration",
        "clientConnection": {"kubeconfig": "scheduler.kubeconfig", "qps": QPS, "burst": QPS},
        "leaderElection": {"leaderElect": false},
    });
    Ok(write("scheduler.json", scheduler.to_string())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_versions_of_etcd_are_noted() {
        let versions = ["3.3.27", "3.4.16", "3.4.31", "3.5.12", "3.5.13", "3.6.0"];
        assert_eq!(
            versions.map(has_watch_progress),
            [false, false, true, false, true, true]
        );
    }
}
