//! `orlop status`: shows a summary of the cluster's health.

use std::io::{IsTerminal as _, Write as _};
use std::time::Duration;

use apiserver_core::admin_api;
use clap::Args;
use client::Client;
use client::core::object::RestMapping;
use client::params::ListParams;
use http::Method;
use jiff::Timestamp;
use serde_json::Value;

use kubectl::client_config::{CliSession, GlobalArgs};
use kubectl::error::Result;

mod summary;

use summary::ClusterSummary;

/// Refresh interval of `--watch`.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Show a summary of the cluster's health
#[derive(Args, Debug)]
pub struct StatusArgs {
    /// Refresh continuously
    #[arg(short, long)]
    watch: bool,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Runs `orlop status`.
pub async fn run(arguments: &StatusArgs) -> Result<()> {
    let session = CliSession::open(&arguments.connection, "kubectl").await?;
    let own_certificate = arguments.connection.client_certificate().await?;
    let own_certificate = own_certificate.and_then(|pem| certificate_expiry(&pem));
    let terminal = std::io::stdout().is_terminal();
    let mut last_text = String::new();
    loop {
        let cluster = fetch(&session, own_certificate).await?;
        let text = summary::format(&cluster, Timestamp::now(), terminal);
        if text != last_text {
            let mut out = std::io::stdout().lock();
            if terminal && arguments.watch {
                // Move the cursor home and clear the screen.
                write!(out, "\x1b[H\x1b[2J")?;
            }
            out.write_all(text.as_bytes())?;
            out.flush()?;
            last_text = text;
        }
        if !arguments.watch {
            return Ok(());
        }
        tokio::time::sleep(REFRESH_INTERVAL).await;
    }
}

/// Returns when a certificate (PEM) expires.
fn certificate_expiry(pem: &str) -> Option<Timestamp> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).ok()?;
    Timestamp::from_second(pem.parse_x509().ok()?.validity().not_after.timestamp()).ok()
}

async fn fetch(session: &CliSession, own_certificate: Option<Timestamp>) -> Result<ClusterSummary> {
    let version: Value =
        session.client.get_path("/version").await.map_err(|error| session.connection_error(error.into()))?;
    let readyz = session.client.request_text(Client::new_request(Method::GET, "/readyz?verbose")?).await;
    // Ignore errors: other Kubernetes clusters do not have these paths, and the user may not have access.
    let members = session.client.get_path(admin_api::MEMBERS).await.unwrap_or_default();
    let ca = session.client.request_text(Client::new_request(Method::GET, admin_api::CA)?).await.ok();
    let ca = ca.and_then(|pem| certificate_expiry(&pem));
    let keys = session.client.get_path(admin_api::KEYRING).await.unwrap_or_default();
    let certificates = [("CA", ca), ("your certificate", own_certificate)];
    let list = |group: &'static str, kind: &'static str, plural: &'static str| async move {
        let resource = RestMapping::new(group, "v1", kind, plural, true);
        // Ignore errors: show what the user may read.
        match session.client.list_page(&resource, None, &ListParams::all()).await {
            Ok(mut page) => match page.get_mut("items").map(Value::take) {
                Some(Value::Array(items)) => items,
                _ => Vec::new(),
            },
            Err(_) => Vec::new(),
        }
    };
    let (nodes, pods, deployments, daemon_sets, stateful_sets, events) = futures::join!(
        list("", "Node", "nodes"),
        list("", "Pod", "pods"),
        list("apps", "Deployment", "deployments"),
        list("apps", "DaemonSet", "daemonsets"),
        list("apps", "StatefulSet", "statefulsets"),
        list("", "Event", "events"),
    );
    Ok(ClusterSummary {
        server: session.client.server_url().unwrap_or_default(),
        version,
        members,
        certificates: certificates.into_iter().filter_map(|(name, expiry)| Some((name, expiry?))).collect(),
        keys,
        readyz: match readyz {
            Ok(text) => text,
            Err(client::ClientError::Status(status)) => status.message.unwrap_or_default(),
            Err(error) => error.to_string(),
        },
        nodes,
        pods,
        deployments,
        daemon_sets,
        stateful_sets,
        events,
    })
}
