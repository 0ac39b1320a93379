//! `orlop kube-proxy`: service proxy and cluster DNS, for a node whose agent runs with `--disable-proxy`.

use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::Args;
use client::InformerFactory;
use futures::future::LocalBoxFuture;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::host_dns;
use config::cluster_network::ClusterNetwork;
use config::component::{connect, stop_on_signal};
use config::host;

/// Arguments of `orlop kube-proxy`.
#[derive(Args, Clone, Debug)]
pub struct ProxyArgs {
    /// Kubeconfig of the proxy (`orlop kubeconfig --client-name system:kube-proxy`)
    #[arg(long, value_name = "FILE", env = "KUBECONFIG")]
    kubeconfig: PathBuf,
    /// Name of this node. Default: host name
    #[arg(long, value_name = "NAME")]
    node_name: Option<String>,
    /// IP address of this node, or one of each family, separated by a comma
    #[arg(long, value_name = "IP", value_delimiter = ',')]
    node_ip: Vec<IpAddr>,
    /// Pod CIDR of the cluster, or one of each family, separated by a comma
    #[arg(long, value_name = "CIDR")]
    cluster_cidr: Option<String>,
    /// Service CIDR of the cluster, or one of each family, separated by a comma
    #[arg(long, value_name = "CIDR")]
    service_cidr: Option<String>,
    /// File with the DNS servers for names outside the cluster. Default: the host's resolver configuration
    #[arg(long, value_name = "FILE")]
    resolv_conf: Option<OsString>,
    /// Address on which /metrics and /healthz are served, with HTTP and without authentication
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:10249")]
    metrics_bind_address: SocketAddr,
}

/// Runs `orlop kube-proxy`.
pub fn run(arguments: ProxyArgs) -> LocalBoxFuture<'static, Result<()>> {
    Box::pin(run_proxy(arguments))
}

async fn run_proxy(arguments: ProxyArgs) -> Result<()> {
    let mut networks = ClusterNetwork::default();
    if let Some(pods) = &arguments.cluster_cidr {
        networks.cluster_cidr.clone_from(pods);
    }
    if let Some(services) = &arguments.service_cidr {
        networks
            .set_service_cidr(services)
            .context("--service-cidr")?;
    }
    networks.validate()?;
    let name = arguments
        .node_name
        .clone()
        .map_or_else(host::hostname, Ok)?;
    let client = connect(&arguments.kubeconfig)
        .await?
        .with_user_agent("kube-proxy");
    tokio::spawn(client.clone().monitor_servers());
    let stopping = CancellationToken::new();
    stop_on_signal(stopping.clone())?;
    let dns = host_dns::follow(arguments.resolv_conf.clone(), networks.dns_ips());
    let version = env!("CARGO_PKG_VERSION");
    let metrics = arguments.metrics_bind_address;
    tokio::spawn(secure_serving::component::serve_insecure(metrics));
    let server = client.server_url();
    tracing::info!(target: "orlop::process", version, node = name, server, %metrics, "kube-proxy started");
    let config = config(name, &networks, arguments.node_ip, None, dns.upstream)?;
    let revisions = config.synced_revision.subscribe();
    proxy::sync_status::publish(client.clone(), config.node_name.clone(), revisions);
    Ok(proxy::run(
        config,
        client.clone(),
        InformerFactory::new(client),
        stopping,
    )
    .await?)
}

/// Returns the addresses of each IP family of the cluster, the primary one first.
///
/// # Errors
/// When a CIDR is invalid.
pub fn cluster_cidrs(networks: &ClusterNetwork) -> Result<Vec<proxy::ClusterCidrs>> {
    let all = networks
        .pod_cidrs()?
        .into_iter()
        .zip(networks.service_cidrs()?)
        .zip(networks.dns_ips());
    Ok(all
        .map(|((pods, services), dns)| proxy::ClusterCidrs {
            pods,
            services,
            dns,
        })
        .collect())
}

/// Returns the configuration of a node's proxy. `upstream` are the DNS servers for names outside the cluster.
///
/// # Errors
/// When a CIDR is invalid.
pub fn config(
    node_name: String,
    networks: &ClusterNetwork,
    node_addresses: Vec<IpAddr>,
    netns: Option<PathBuf>,
    upstream: watch::Receiver<Vec<SocketAddr>>,
) -> Result<proxy::ProxyConfig> {
    Ok(proxy::ProxyConfig {
        node_name,
        netns,
        node_addresses,
        cidrs: cluster_cidrs(networks)?,
        dns_sockets: Vec::new(),
        published_zone: watch::Sender::default(),
        lookups: Default::default(),
        domain: networks.cluster_domain.clone(),
        upstream: (!networks.denies_egress()).then_some(upstream),
        synced_revision: watch::Sender::default(),
        gateway_sockets: watch::channel(None).1,
        gateway_ports: watch::Sender::default().subscribe(),
        lost_gateway_ports: watch::Sender::default(),
        unreachable_nodes: watch::Sender::default().subscribe(),
    })
}
