//! `cluster-info`: shows the addresses of the control plane and cluster services.

use clap::{Args, Subcommand};
use client::core::object::RestMapping;
use client::params::ListParams;
use serde_json::Value;

use super::client_config::{CliSession, GlobalArgs, text_at};
use super::error::Result;
use super::printers::print_line;

mod dump;

/// Show the addresses of the control plane and cluster services
#[derive(Args, Debug)]
pub struct ClusterInfoArgs {
    #[command(flatten)]
    connection: GlobalArgs,
    #[command(subcommand)]
    action: Option<ClusterInfoCommand>,
}

#[derive(Subcommand, Debug)]
enum ClusterInfoCommand {
    /// Write nodes, workloads, events and logs to stdout or a directory
    Dump(dump::DumpArgs),
}

/// Runs `cluster-info`.
pub async fn run(arguments: &ClusterInfoArgs) -> Result<()> {
    let session = CliSession::open(&arguments.connection, "kubectl").await?;
    if let Some(ClusterInfoCommand::Dump(arguments)) = &arguments.action {
        return dump::run(&session, arguments).await;
    }

    let url = session.client.server_url().unwrap_or_default();
    let url = url.trim_end_matches('/');

    let services = RestMapping::new("", "v1", "Service", "services", true);
    let params = ListParams::all().labels("kubernetes.io/cluster-service=true");
    let list = session
        .client
        .list_page(&services, Some("kube-system"), &params)
        .await;
    let list = list.map_err(|error| session.connection_error(error.into()))?;

    print_line(&format!("Kubernetes control plane is running at {url}"))?;
    for service in list
        .get("items")
        .and_then(Value::as_array)
        .into_iter()
        .flatten()
    {
        let name = match text_at(service, "/metadata/labels/kubernetes.io~1name") {
            "" => text_at(service, "/metadata/name"),
            name => name,
        };
        let port = match text_at(service, "/spec/ports/0/name") {
            "" => String::new(),
            port => format!(":{port}"),
        };
        print_line(&format!(
            "{name} is running at {url}/api/v1/namespaces/kube-system/services/{}{port}/proxy",
            text_at(service, "/metadata/name")
        ))?;
    }
    Ok(())
}
