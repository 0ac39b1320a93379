//! The gateway, nginx and HAProxy in the network namespace of the node, configured alike: one certificate (ECDSA P-256),
//! a worker for each core, keep-alive to the backend, the same forwarding headers, and no access log.

use std::path::Path;

use anyhow::{Context, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustls::pki_types::CertificateDer;
use serde_json::json;
use tokio::process::Child;

use super::backend::DIRECT_PORT;
use super::idle::{Client, Protocol};
use super::testbed::{self, Testbed};
use crate::process::process_tree;

/// Name in the certificate and in requests.
pub const HOST: &str = "bench.example";
/// Maximum number of workers of the gateway.
const MAX_WORKERS: usize = 16;

/// Other proxy.
struct Peer {
    name: &'static str,
    package: &'static str,
    /// Program, and the arguments before the path of its configuration.
    command: &'static [&'static str],
    port: u16,
    configuration: &'static str,
}

const PEERS: [Peer; 2] = [
    Peer {
        name: "nginx",
        package: "nginx-light",
        command: &["/usr/sbin/nginx", "-e", "stderr", "-c"],
        port: 8443,
        configuration: include_str!("nginx.conf"),
    },
    Peer {
        name: "HAProxy",
        package: "haproxy",
        command: &["/usr/sbin/haproxy", "-q", "-db", "-f"],
        port: 9443,
        configuration: include_str!("haproxy.cfg"),
    },
];

/// Proxy that serves requests. Dropping it stops a peer.
pub struct Proxy {
    /// Name in the report.
    pub name: &'static str,
    /// `IP:PORT`.
    pub address: String,
    /// Its first process.
    pub pid: u32,
    child: Option<Child>,
}

/// Returns the name and the package of each peer that is not installed.
pub fn missing() -> impl Iterator<Item = (&'static str, &'static str)> {
    PEERS
        .iter()
        .filter(|peer| !peer.is_installed())
        .map(|peer| (peer.name, peer.package))
}

/// Starts the gateway, which comes first, and the installed peers. Also returns their certificate.
pub async fn start(testbed: &Testbed<'_>) -> Result<(Vec<Proxy>, CertificateDer<'static>)> {
    let issued = rcgen::generate_simple_self_signed([HOST.to_owned()])?;
    let certificate = issued.cert.pem();
    let key = issued.signing_key.serialize_pem();
    std::fs::write(
        testbed.folder.join("tls.pem"),
        format!("{certificate}{key}"),
    )?;
    let mut proxies = vec![start_gateway(testbed, &certificate, &key).await?];
    for peer in PEERS.iter().filter(|peer| peer.is_installed()) {
        proxies.push(peer.start(testbed, proxies[0].pid)?);
    }
    let client = Client::new(HOST, issued.cert.der(), Protocol::Http1)?;
    for Proxy { name, address, .. } in &proxies {
        let served = testbed::eventually(async || client.open(address).await).await;
        served.with_context(|| format!("{name} does not serve requests"))?;
    }
    Ok((proxies, issued.cert.der().clone()))
}

async fn start_gateway(testbed: &Testbed<'_>, certificate: &str, key: &str) -> Result<Proxy> {
    testbed::create_service(testbed.api, DIRECT_PORT).await?;
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"name": "tls"}, "type": "kubernetes.io/tls",
        "stringData": {"tls.crt": certificate, "tls.key": key},
    });
    testbed::create(testbed.api, "secrets", secret).await?;
    let backend = json!({"service": {"name": "backend", "port": {"number": 80}}});
    let ingress = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": "backend"},
        "spec": {
            "tls": [{"hosts": [HOST], "secretName": "tls"}],
            "rules": [{"host": HOST, "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}}],
        },
    });
    testbed::create(testbed.api, "ingresses", ingress).await?;
    // The process has a root directory of its own only after it has entered the network namespace of the node.
    let is_gateway = |pid: &u32| {
        std::fs::read_link(format!("/proc/{pid}/root"))
            .is_ok_and(|root| root.ends_with("gateway/empty"))
    };
    let find = async || {
        process_tree(testbed.api.pid)
            .into_iter()
            .find(is_gateway)
            .context("no gateway has started")
    };
    let pid = testbed::eventually(find).await?;
    Ok(Proxy {
        name: "gateway",
        address: format!("{}:443", testbed.backend.node_ip),
        pid,
        child: None,
    })
}

// === impl Peer ===

impl Peer {
    fn is_installed(&self) -> bool {
        Path::new(self.command[0]).exists()
    }

    fn start(&self, testbed: &Testbed<'_>, gateway: u32) -> Result<Proxy> {
        let workers = std::thread::available_parallelism()?.get().min(MAX_WORKERS);
        let configuration = self
            .configuration
            .replace("@FOLDER@", &testbed.folder.to_string_lossy())
            .replace("@WORKERS@", &workers.to_string())
            .replace("@PORT@", &self.port.to_string())
            .replace(
                "@BACKEND@",
                &format!("{}:{DIRECT_PORT}", testbed.backend.ip),
            );
        let path = testbed.folder.join(self.name);
        std::fs::write(&path, configuration)?;
        let child = testbed::command_beside(gateway, self.command[0])
            .args(&self.command[1..])
            .arg(path)
            .spawn()?;
        let pid = child
            .id()
            .with_context(|| format!("{} exited immediately", self.name))?;
        let address = format!("{}:{}", testbed.backend.node_ip, self.port);
        Ok(Proxy {
            name: self.name,
            address,
            pid,
            child: Some(child),
        })
    }
}

// === impl Proxy ===

impl Drop for Proxy {
    fn drop(&mut self) {
        if self.child.is_some() {
            // SIGKILL would leave the workers of nginx running. Fails if the process has already exited.
            let _ = kill(Pid::from_raw(self.pid.cast_signed()), Signal::SIGTERM);
        }
    }
}
