//! `orlop kubeconfig`: creates a kubeconfig with a client certificate, signed by the CA in a server's data directory.

use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use api::flag_duration::parse_duration;
use apiserver::pki::{ADMIN_LIFETIME, CertificateAuthority, kubeconfig};
use clap::Args;
use kubectl::RunningCommand;

use admin_commands::local_error;
use config::data_dir::{self, DataDir};

/// Create a kubeconfig with a client certificate. Run it on a server
#[derive(Args, Clone, Debug)]
pub struct KubeconfigArgs {
    /// User name, such as system:kube-scheduler
    #[arg(long, value_name = "USER")]
    client_name: String,
    /// Group (certificate organization)
    #[arg(long, value_name = "GROUP")]
    org: Option<String>,
    /// Lifetime of the certificate, at most a year
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "8760h")]
    validity_period: Duration,
    /// API server URL. Default: the one in the admin kubeconfig
    #[arg(long, value_name = "URL")]
    server: Option<String>,
    /// Data directory of the server
    #[arg(long, value_name = "DIR", env = data_dir::DATA_DIR_VARIABLE, default_value = data_dir::DATA_DIR)]
    data_dir: PathBuf,
}

/// Runs `orlop kubeconfig`.
pub fn run(arguments: &KubeconfigArgs) -> RunningCommand<'_> {
    Box::pin(async move { create(arguments).map_err(local_error) })
}

fn create(arguments: &KubeconfigArgs) -> Result<()> {
    let layout = DataDir::new(&arguments.data_dir);
    ensure!(
        !arguments.client_name.is_empty(),
        "--client-name must not be empty"
    );
    ensure!(
        arguments.validity_period <= ADMIN_LIFETIME,
        "--validity-period must not be longer than a year (8760h)"
    );
    if !layout.pki().join("ca.crt").exists() {
        bail!(
            "no cluster CA in {}; set --data-dir to the server's data directory",
            layout.pki().display()
        );
    }
    let ca = CertificateAuthority::load_or_create(&layout.pki())?;
    let server = arguments
        .server
        .clone()
        .map_or_else(|| admin_server_url(&layout), Ok)?;
    let certificate = ca.issue_client(
        &arguments.client_name,
        arguments.org.as_deref(),
        arguments.validity_period,
    )?;
    let text = kubeconfig::render(&arguments.client_name, &server, &ca.ca_pem(), &certificate);
    let mut output = std::io::stdout().lock();
    output
        .write_all(text.as_bytes())
        .context("writing the kubeconfig")?;
    output.flush().context("writing the kubeconfig")
}

fn admin_server_url(layout: &DataDir) -> Result<String> {
    let path = layout.kubeconfig();
    let admin = client::kube::config::Kubeconfig::read_from(&path).with_context(|| {
        format!(
            "reading {}; set the API server URL with --server",
            path.display()
        )
    })?;
    let server = admin
        .clusters
        .into_iter()
        .find_map(|cluster| cluster.cluster?.server);
    server.with_context(|| {
        format!(
            "no API server URL in {}; set it with --server",
            path.display()
        )
    })
}
