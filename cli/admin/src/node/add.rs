//! `orlop node add`: checks a host, installs and starts Orlop, and waits until its pods reach the
//! pods on the other nodes.

mod hosts;
mod promotion;
pub mod restored;
mod unit;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use admin_client::{JoinToken, is_same_cluster};
use api::flag_duration::parse_duration;
use api_typed::node::{CONTROL_PLANE_LABEL, is_node_ready};
use clap::Args;
use client::Client;
use client::core::writes::PatchType;
use client::params::Patch;
use k8s_openapi::api::core::v1::Node;
use kubectl::client_config::{CliSession, refresh_servers};
use kubectl::error::{Error, Result, message};
use kubectl::help::examples;
use kubectl::printers::print_line;
use kubectl::report;
use kubectl::signals::Signals;
use serde_json::json;
use tokio::time::Instant;

pub use self::hosts::run;
use self::unit::UnitWatch;
use super::add_plan::{self, Plan, Request};
use super::binary::Binary;
use super::cidrs::CidrArgs;
use super::cluster::{Cluster, ClusterArgs, describe, is_other_machine, is_voter};
use super::destination::{self, Destination, with_port};
use super::host::{EXECUTABLE, HostFacts, Role};
use super::host_config::{self, UserConfig};
use super::kubeconfig;
use super::login;
use super::probe::{self, POLL_INTERVAL};
use super::reachability;
use super::ssh::{HostKey, Shell, SshArgs};
use crate::token::{TokenOptions, generate_token, revoke_token, store_token};

/// Path of an executable that is uploaded and not installed yet.
const STAGED: &str = "/usr/local/bin/.orlop-upload/orlop";
/// Time for which a token outlives `--timeout`, if this command cannot revoke it.
const TOKEN_MARGIN: Duration = Duration::from_secs(300);
/// Script that prints the CA bundle of the server `$2`, with the executable `$1`. It sends no secret.
const GET_CA: &str = r#"exec "$1" get --raw "$3" --server "https://$2" --kubeconfig /dev/null \
    --insecure-skip-tls-verify --request-timeout 5s"#;

/// Arguments of `orlop node add`.
#[derive(Args, Clone, Debug)]
#[command(after_help = examples(&[
    ("Create a cluster, or add a server to that of the kubeconfig", "orlop node add root@203.0.113.7 --server"),
    ("Add a node, as a user who may use sudo", "orlop node add admin@host-2.example.com:2222"),
    ("Add several nodes with a label", "orlop node add root@db-1 root@db-2 --label disk=ssd"),
    ("Create a further cluster from a Mac", "orlop node add root@host-3 --new-cluster --binary linux-amd64/orlop"),
]))]
pub struct NodeAddArgs {
    /// Host to log in to: [USER@]HOST[:PORT], or an alias in ~/.ssh/config
    destination: Destination,
    /// Further hosts, which are added one after the other with the same flags
    #[arg(value_name = "DESTINATIONS")]
    further: Vec<Destination>,
    /// Also run a control plane server on the host, or promote a node to a server. The first host of a cluster always runs one
    #[arg(long)]
    server: bool,
    /// Create a cluster although the kubeconfig has one, and make it the current context
    #[arg(long)]
    new_cluster: bool,
    /// Name of the node. Default: its host name
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// DNS name or IP address at which clients reach this host. Default: the one that ssh connects to
    #[arg(long, value_name = "HOST")]
    address: Option<String>,
    /// Label for the node. Can be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = hosts::parse_label, value_delimiter = ',')]
    label: Vec<(String, String)>,
    /// Executable to install, for Linux and the architecture of the host. Default: this one
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Time to wait after the start until the node works
    #[arg(long, value_name = "DURATION", default_value = "3m", value_parser = parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    cidrs: CidrArgs,
    #[command(flatten)]
    ssh: SshArgs,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// Host that has passed the first checks.
struct Addition<'a> {
    arguments: &'a NodeAddArgs,
    shell: Shell,
    facts: HostFacts,
    plan: Plan,
    /// Name or IP address at which clients reach the host.
    address: String,
    /// Client of the cluster, once there is one.
    client: Option<Client>,
    /// Token that must be revoked.
    token: Option<JoinToken>,
    /// Recovery file and flags of a `backup restore` that runs before the first start. Empty if there is none.
    restore: Vec<String>,
    /// Settings with the CIDRs of the cluster that the host creates.
    cidrs: Vec<(&'static str, String)>,
}

/// Adds the host `arguments.destination` to the `existing` cluster, or creates one with these `cidrs`.
async fn add_host(
    arguments: &NodeAddArgs,
    existing: Option<(Client, Cluster)>,
    (address, shell, facts): (String, Shell, HostFacts),
    cidrs: Vec<(&'static str, String)>,
) -> Result<()> {
    let (client, cluster) = existing.unzip();
    let request = Request {
        is_server: arguments.server,
        name: arguments.name.as_deref(),
    };
    let plan = add_plan::plan(request, &facts, cluster.as_ref())?;
    let mut addition = Addition {
        arguments,
        shell,
        facts,
        plan,
        address,
        client,
        token: None,
        restore: Vec::new(),
        cidrs,
    };
    addition.check_address(cluster.is_none())?;
    if !addition.plan.is_installed {
        reachability::warn_about_ports(&addition.address, &addition.facts, &addition.plan).await;
    }
    let installation = match cluster
        .as_ref()
        .filter(|cluster| addition.is_promotion(Some(*cluster)))
    {
        Some(cluster) => Some(addition.prepare_promotion(cluster).await?),
        None => addition.prepare(cluster.as_ref()).await?,
    };
    let mut signals = Signals::new()?;
    let result = tokio::select! {
        result = addition.start_and_verify(installation, cluster.as_ref()) => result,
        _ = signals.next() => message("interrupted; repeat the command to continue"),
    };
    let cleaned = addition.clean_up().await;
    match result {
        Ok(summary) => cleaned.and_then(|()| print_line(&summary)),
        Err(error) => Error::all(std::iter::once(error).chain(cleaned.err()).collect()),
    }
}

/// Returns the address of the host for clients, a shell on it, and its facts.
async fn log_in(arguments: &NodeAddArgs) -> Result<(String, Shell, HostFacts)> {
    report!("checking {}", arguments.destination);
    let address = match &arguments.address {
        Some(address) => address.trim_matches(['[', ']']).to_ascii_lowercase(),
        None => arguments.ssh.host_name(&arguments.destination).await?,
    };
    let mut shell = arguments
        .ssh
        .connect(&arguments.destination, HostKey::Configured)
        .await?;
    let facts = HostFacts::read(&mut shell).await?;
    Ok((address, shell, facts))
}

/// Returns the cluster to join, or `None` to create one. A cluster that does not answer is no reason for a new one.
async fn existing_cluster(arguments: &NodeAddArgs) -> Result<Option<(Client, Cluster)>> {
    let connection = arguments.cluster.global();
    let configs = kubeconfig::read_all(&connection)?;
    if arguments.new_cluster || (connection.context.is_none() && kubeconfig::is_empty(&configs)) {
        kubeconfig::check_writable(&connection)?;
        return Ok(None);
    }
    let reading = async {
        let client = CliSession::open(&connection, "orlop").await?.client;
        let cluster = Cluster::read(&client).await?;
        Ok(Some((client, cluster)))
    };
    reading.await.map_err(|error: Error| {
        Error::Message(format!(
            "cannot use the cluster of the kubeconfig: {}\nSelect an Orlop cluster with --context, or create one with --new-cluster",
            describe(&error)
        ))
    })
}

// === impl Addition ===

impl Addition<'_> {
    /// Checks what the certificate and the kubeconfig need.
    fn check_address(&self, is_first: bool) -> Result<()> {
        let is_given = self.arguments.address.is_some();
        if is_given && !is_first && self.plan.is_installed {
            return message("--address applies only to a new host; remove the flag");
        }
        if (is_given || is_first) && !add_plan::is_certificate_name(&self.address) {
            return message(format!(
                "{:?} is not a DNS name or an IP address; set --address",
                self.address
            ));
        }
        if is_first {
            let connection = self.arguments.cluster.global();
            let ca = self.facts.file("server-ca");
            let configs = kubeconfig::read_all(&connection)?;
            kubeconfig::entry_name(
                &configs,
                connection.context.as_deref(),
                &self.plan.node,
                &ca,
            )?;
        }
        Ok(())
    }

    /// Uploads the executable, and runs the checks that need it. Returns its path and the configuration to install, or
    /// `None` if the host is installed already. After a failed check, the host is as it was.
    async fn prepare(
        &mut self,
        cluster: Option<&Cluster>,
    ) -> Result<Option<(&'static str, String)>> {
        if self.plan.is_installed {
            report!(
                "the host is already node {}; its executable stays",
                self.plan.node
            );
            return Ok(None);
        }
        let binary = Binary::read(self.arguments.binary.as_deref(), self.facts.get("machine"))?;
        let executable = if self.facts.get("digest") == binary.digest {
            EXECUTABLE
        } else {
            STAGED
        };
        if self.arguments.binary.is_none() {
            Binary::check_not_older(self.client.as_ref(), &mut self.shell).await?;
        }
        if executable == STAGED {
            let size_mib = (binary.content.len() as u64).div_ceil(1 << 20);
            add_plan::check_space(&self.facts, "free-bin", "/usr/local/bin", size_mib)?;
            binary.upload(&mut self.shell, STAGED).await?;
        }
        let config = self.check_with(executable, cluster).await;
        if config.is_err() {
            self.remove_upload().await;
        }
        Ok(Some((executable, config?)))
    }

    async fn remove_upload(&mut self) {
        // Without a connection, the next attempt removes it.
        let _ = self.shell.run(r#"rm -rf "${1%/*}""#, &[STAGED]).await;
    }

    /// Checks the kernel and the way to a server. Returns the configuration file for the host.
    async fn check_with(&mut self, executable: &str, cluster: Option<&Cluster>) -> Result<String> {
        let Plan { role, node, .. } = &self.plan;
        let doctor = r#"exec "$1" doctor --data-dir "$2""#;
        let findings = self
            .shell
            .check("run a node", doctor, &[executable, role.data_dir()])
            .await?;
        for line in findings.lines().filter(|line| !line.starts_with("ok")) {
            report!("{line}");
        }
        let config = UserConfig::parse(&self.facts.file("config"))?;
        let mut settings = vec![(
            if *role == Role::Server {
                "name"
            } else {
                "node-name"
            },
            node.clone(),
        )];
        if *role == Role::Server && add_plan::is_certificate_name(&self.address) {
            if config
                .get("tls-san")
                .is_some_and(|names| !names.contains(&self.address))
            {
                report!(
                    "warning: the host's configuration sets tls-san, so {} is not added to it",
                    self.address
                );
            }
            settings.push(("tls-san", self.address.clone()));
        }
        settings.extend(self.cidrs.iter().cloned());

        let is_chosen = self.arguments.address.is_some();
        let external = reachability::external_ip(&self.address, is_chosen, &self.facts).await;
        settings.extend(external.map(|ip| ("node-external-ip", ip.to_string())));

        if let Some(cluster) = cluster {
            settings.push(("join", self.find_server(executable, cluster).await?));
        }
        config.with_settings(&settings)
    }

    /// Returns the value of `--join`. It begins with an address at which the host reaches a server of this cluster; the
    /// others serve when the host joins again after that server is gone.
    async fn find_server(&mut self, executable: &str, cluster: &Cluster) -> Result<String> {
        let mut failures = String::new();
        let mut addresses = add_plan::addresses_to_try(cluster);
        for (index, address) in addresses.clone().into_iter().enumerate() {
            let output = self
                .shell
                .run(GET_CA, &[executable, &address, admin_types::CA])
                .await?;
            if output.is_success && is_same_cluster(&output.text, &cluster.ca) {
                addresses[..=index].rotate_right(1);
                return Ok(addresses.join(","));
            }
            let reason = if output.is_success {
                "it belongs to another cluster"
            } else {
                &output.text
            };
            failures.push_str(&format!("\n  {address}: {reason}"));
        }
        message(format!(
            "the host reaches no server; open the TCP port of a server's API for it{failures}"
        ))
    }

    /// Returns the configuration file of an installed host with the present addresses of the servers, if that differs.
    async fn updated_config(&mut self, cluster: Option<&Cluster>) -> Option<String> {
        let file = self.facts.file("config");
        let cluster = cluster?;
        let has_join_setting = host_config::with_join(&file, "").is_some();
        if !has_join_setting {
            return None;
        }

        match self.find_server(EXECUTABLE, cluster).await {
            Ok(join) => host_config::with_join(&file, &join).filter(|updated| *updated != file),
            Err(error) => {
                // The only server that this host reaches can be its own, which is stopped.
                report!(
                    "warning: `join` in {} stays as it is: {}",
                    host_config::PATH,
                    describe(&error)
                );
                None
            }
        }
    }

    /// Starts the unit, and waits until the node works. Returns the last line for the user.
    async fn start_and_verify(
        &mut self,
        new: Option<(&str, String)>,
        cluster: Option<&Cluster>,
    ) -> Result<String> {
        self.start(new, cluster).await?;
        self.verify_or_explain().await
    }

    async fn start(
        &mut self,
        new: Option<(&str, String)>,
        cluster: Option<&Cluster>,
    ) -> Result<()> {
        let role = self.plan.role;
        let node = self.plan.node.clone();
        let needs_token = new.is_some()
            || (role == Role::Agent
                && cluster.is_some_and(|cluster| cluster.node(&node).is_none()));
        if needs_token && let Some(client) = &self.client {
            let ttl = self.arguments.timeout.saturating_add(TOKEN_MARGIN);
            // It is recorded first, so that it is also revoked if the response is lost.
            let token = self.token.insert(generate_token(client).await?);
            let options = TokenOptions {
                for_server: role == Role::Server,
                is_single_use: true,
                ttl,
            };
            store_token(client, token, options).await?;
        }
        let token = self
            .token
            .as_ref()
            .map(JoinToken::to_string)
            .unwrap_or_default();
        match cluster {
            Some(cluster) => report!(
                "starting {} {node} in the cluster at {}",
                role.name(),
                cluster.url
            ),
            None if new.is_none() => report!("starting server {node}"),
            None => report!("starting server {node} as the first one of its cluster"),
        }
        if let Some((executable, config)) = new {
            let mut arguments = vec![
                executable,
                role.name(),
                role.unit(),
                config.as_str(),
                token.as_str(),
            ];
            arguments.extend(self.restore.iter().map(String::as_str));
            let script = if self.is_promotion(cluster) {
                promotion::SCRIPT
            } else {
                include_str!("scripts/install.sh")
            };
            self.shell
                .check("install orlop", script, &arguments)
                .await?;
        } else {
            // Error ignored: `updated_config` has printed it, and an empty text leaves the file as it is.
            let config = self.updated_config(cluster).await.unwrap_or_default();
            // A restart of a server can cost the quorum, and a node that is ready does not need the addresses now.
            let is_ready = cluster
                .and_then(|cluster| cluster.node(&node))
                .is_some_and(is_node_ready);
            let restart = if role == Role::Agent && !config.is_empty() && !is_ready {
                "yes"
            } else {
                ""
            };
            let arguments = [role.name(), &token, &config, restart];
            self.shell
                .check("start orlop", include_str!("scripts/resume.sh"), &arguments)
                .await?;
        }
        Ok(())
    }

    /// Waits until the node works. A failure has the end of its log.
    async fn verify_or_explain(&mut self) -> Result<String> {
        let role = self.plan.role;
        let node = self.plan.node.clone();
        match self.verify().await {
            Ok(summary) => Ok(summary),
            Err(error) => {
                let script = r#"journalctl --no-pager -n 15 -u "orlop-$1.service""#;
                let log = self.shell.run(script, &[role.name()]).await;
                message(format!(
                    "{}\nLast lines of the log of orlop-{} on the host:\n{}\nOrlop keeps running there. Repeat this command, or undo it with `orlop node remove {node} --ssh {}`",
                    describe(&error),
                    role.name(),
                    log.map_or_else(|error| describe(&error), |log| log.text),
                    self.arguments.destination,
                ))
            }
        }
    }

    async fn verify(&mut self) -> Result<String> {
        let deadline = Instant::now() + self.arguments.timeout.min(Duration::from_secs(86_400));
        if self.client.is_none() {
            unit::wait_for_first_server(&mut self.shell, deadline).await?;
        }
        let client = match self.client.clone() {
            Some(client) => client,
            None => self.fetch_credentials(deadline).await?,
        };
        self.client = Some(client.clone());
        let role = self.plan.role;
        let node = self.plan.node.clone();
        report!("waiting until node {node} is ready");
        let mut unit = UnitWatch::default();
        let cluster = loop {
            unit.check(&mut self.shell, role).await?;
            let reason = match Cluster::read(&client).await {
                Ok(cluster) => match self.missing(&cluster) {
                    Some(reason) => reason,
                    None => break cluster,
                },
                Err(error) => format!(
                    "cannot reach {} from this machine; check the firewall and --address: {}",
                    client.server_url().unwrap_or_default(),
                    describe(&error)
                ),
            };
            if Instant::now() >= deadline {
                return message(reason);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        let annotations = json!({destination::ANNOTATION: self.arguments.destination.to_string()});
        let mut labels = BTreeMap::from_iter(self.arguments.label.iter().cloned());
        // The API server sets it only when the Node is created.
        labels.extend(
            cluster
                .is_run_by_server(&node)
                .then(|| (CONTROL_PLANE_LABEL.into(), String::new())),
        );
        let patch = Patch::new(
            PatchType::Merge,
            json!({"metadata": {"annotations": annotations, "labels": labels}}),
        );
        client.patch::<Node>(None, &node, &patch).await?;
        if role == Role::Server {
            let address = with_port(&self.address, self.plan.port);
            let added = (address.as_str(), &self.arguments.destination);
            refresh_servers(&self.arguments.cluster.global(), Some(added)).await;
        }
        promotion::finish(&client, &cluster, &node).await?;
        let reached = probe::run(&client, &cluster, &node, deadline).await?;
        let is_active = r#"systemctl is-active "orlop-$1.service""#;
        self.shell
            .check("keep the systemd unit running", is_active, &[role.name()])
            .await?;
        let voters = cluster
            .members
            .iter()
            .filter(|member| is_voter(member))
            .count();
        if role == Role::Server && voters == 2 && self.arguments.further.is_empty() {
            report!("warning: a cluster of two servers stops if either fails; add a third one");
        }
        let kind = if role == Role::Server {
            "server"
        } else {
            "node"
        };
        Ok(format!("{kind} {node} is ready: {reached}"))
    }

    /// Returns what is missing until the host is a ready node, and a voter if it is a server.
    fn missing(&self, cluster: &Cluster) -> Option<String> {
        let name = &self.plan.node;
        let Some(node) = cluster.node(name) else {
            return Some(format!("node {name} has not registered"));
        };
        if is_other_machine(node, self.facts.get("machine-id")) {
            return Some(format!("another machine has registered as node {name}"));
        }
        if !is_node_ready(node) {
            return Some(format!(
                "node {name} is not ready; see `orlop why node/{name}`"
            ));
        }
        let is_promoted =
            self.plan.role == Role::Server && promotion::annotation(cluster, name).is_some();
        if is_promoted && !cluster.is_run_by_server(name) {
            return Some(format!("the server has not taken over node {name}"));
        }
        let id = self
            .facts
            .installation()
            .ok()
            .flatten()
            .and_then(|installation| installation.server)
            .map(|server| server.member);
        let member = cluster
            .members
            .iter()
            .find(|member| id.map_or(member.name == *name, |id| member.id == id));
        let votes = member.is_some_and(|member| is_voter(member) && member.applied_index.is_some());
        (self.plan.role == Role::Server && !votes)
            .then(|| format!("server {name} is not a reachable voter; see `orlop member list`"))
    }

    /// Gets a personal login from the server of the host, and adds it to the kubeconfig.
    async fn fetch_credentials(&mut self, deadline: Instant) -> Result<Client> {
        let server = login::Server {
            shell: &mut self.shell,
            destination: &self.arguments.destination,
            node: &self.plan.node,
            address: with_port(&self.address, self.plan.port),
        };
        server
            .log_in(
                &self.arguments.cluster.global(),
                &login::default_name(),
                deadline,
            )
            .await
    }

    /// Revokes the token unless the join has used it up, and deletes the pods of the probe.
    async fn clean_up(&mut self) -> Result<()> {
        let Some(client) = &self.client else {
            return Ok(());
        };
        let mut errors = Vec::new();
        if let Some(token) = &self.token
            && let Err(error) = revoke_token(client, token.id()).await
            && !error.is_not_found()
        {
            let id = token.id();
            let error = describe(&error);
            errors.push(Error::Message(format!(
                "cannot revoke the join token; run `orlop token delete {id}`: {error}"
            )));
        }
        // A revoked token that stays in the file is harmless.
        let script = r#"sed -i --follow-symlinks '/^ORLOP_TOKEN=/d' "/etc/orlop/$1.env""#;
        let _ = self.shell.run(script, &[self.plan.role.name()]).await;
        errors.extend(probe::delete_pods(client, &self.plan.node).await.err());
        Error::all(errors)
    }
}
