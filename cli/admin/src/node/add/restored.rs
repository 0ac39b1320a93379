//! Installs the hosts of `orlop backup restore-cluster`, with the steps of `node add`.

mod abandon;

use std::path::PathBuf;
use std::time::Duration;

use admin_client::is_same_cluster;
use api::flag_duration::parse_duration;
use api_typed::object::Object as _;
use backup::{Target, is_unreported};
use clap::Args;
use client::Client;
use client::params::DeleteOptions;
use k8s_openapi::api::core::v1::Node;
use kubectl::error::{Error, Result, message};
use kubectl::report;
use tokio::time::Instant;

use super::{Addition, GET_CA, NodeAddArgs, existing_cluster, log_in};
use crate::backup_key::TARGET_VARIABLE;
use crate::local_error;
use crate::node::add_plan::{self, Plan, Request};
use crate::node::cidrs::CidrArgs;
use crate::node::cluster::{Cluster, ClusterArgs};
use crate::node::destination::Destination;
use crate::node::host::{EXECUTABLE, HostFacts, Role};
use crate::node::probe::POLL_INTERVAL;
use crate::node::ssh::SshArgs;
use crate::node::{host_config, kubeconfig};
use crate::restored_cluster::{Description, RestoreModeArgs};

/// Default context of a test. Its hosts may have the names of the original's, whose context must stay.
const TEST_CONTEXT: &str = "orlop-restore-test";
const DIRECTORY_ADVICE: &str = "\nEach server needs this directory: mount it there, or name its path on the hosts with \
    --repository. If only this computer has it, copy it to the first host. If only that host has it, name no other, and add \
    them later with `orlop node add`";

/// Flags for the hosts of a restored cluster.
#[derive(Args, Debug)]
pub struct HostsArgs {
    /// New hosts: [USER@]HOST[:PORT], or aliases in ~/.ssh/config. The first ones become the servers
    #[arg(value_name = "DESTINATION", required = true)]
    destinations: Vec<Destination>,
    /// Executable to install, for Linux and the architecture of the hosts. Default: this one
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Time to wait for each node, and for the applications
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    ssh: SshArgs,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// Backup to restore, with its repository and the mode of the restored cluster.
pub struct Source<'a> {
    /// Repository, as the hosts see it.
    pub target: &'a Target,
    /// ID of the backup, if the user has chosen one.
    pub backup: Option<&'a str>,
    /// What the cluster may do.
    pub mode: &'a RestoreModeArgs,
}

/// Cluster whose hosts are ready, and which may lack its volumes and images.
pub struct Installed {
    /// Client of its first server.
    pub client: Client,
    /// Backup that it has the objects of.
    pub backup: Description,
    /// Names or IP addresses through which `ssh` reaches the hosts.
    pub addresses: Vec<String>,
}

struct Host<'a> {
    addition: Addition<'a>,
    /// Path of the executable and the configuration to install; `None` if the host is installed.
    new: Option<(&'static str, String)>,
}

/// Result of the checks of all hosts.
struct Checked {
    /// Backup to restore. Without `--backup`, an interrupted command has chosen it.
    backup: Description,
    /// Whether an unfinished restore must first be removed from the hosts.
    starts_over: bool,
}

/// Returns the number of servers: as many as before if there are enough hosts, but an odd number.
fn server_count(previous: usize, hosts: usize) -> usize {
    previous.min(hosts).saturating_sub(1) / 2 * 2 + 1
}

/// Checks all hosts, and prints the plan. Unless this is a dry run, then installs those that are not installed yet.
pub async fn install(
    arguments: &HostsArgs,
    source: &Source<'_>,
    dry_run: bool,
) -> Result<Option<Installed>> {
    let all = Vec::from_iter(
        arguments
            .destinations
            .iter()
            .map(|destination| arguments.for_host(destination, source)),
    );
    let mut hosts = Vec::new();
    let result: Result<_> = async {
        let Checked {
            backup,
            starts_over,
        } = check(&all, source, &mut hosts).await?;
        if dry_run {
            return Ok(None);
        }
        if starts_over {
            abandon::uninstall(&mut hosts).await?;
            hosts.clear();
            let chosen = Source {
                backup: Some(&backup.id),
                ..*source
            };
            check(&all, &chosen, &mut hosts).await?;
        }
        start(&mut hosts, source, backup, arguments).await.map(Some)
    }
    .await;

    for host in &mut hosts {
        host.addition.remove_upload().await;
    }
    result
}

/// Logs in to the hosts, checks them, and adds them to `hosts`.
async fn check<'a>(
    all: &'a [NodeAddArgs],
    source: &Source<'_>,
    hosts: &mut Vec<Host<'a>>,
) -> Result<Checked> {
    existing_cluster(&all[0]).await?;
    hosts.push(Host::connect(&all[0], true).await?);
    let previous = hosts[0].restore();
    let previous_id = previous.as_deref().and_then(|name| name.split(' ').next());
    let id = source.backup.or(previous_id);
    let backup = hosts[0].describe(source, id).await?;

    let servers = server_count(backup.servers.len(), all.len());
    for (index, arguments) in all.iter().enumerate().skip(1) {
        hosts.push(Host::connect(arguments, index < servers).await?);
        if index < servers {
            hosts[index]
                .describe(source, Some(backup.id.as_str()))
                .await?;
        }
    }

    // The original and other restores have the same CA, so only the name tells them from this one.
    let name_for = |id: &str| {
        let mut words = vec![id.to_owned()];
        words.extend(source.mode.flags());
        format!("{} on {}", words.join(" "), all[0].destination)
    };
    let name = name_for(&backup.id);
    let previous_name = previous_id.map(name_for);
    for (index, host) in hosts.iter().enumerate() {
        let Addition {
            arguments,
            plan,
            facts,
            ..
        } = &host.addition;
        let is_own = |ca: &str| {
            previous.is_some() && host.restore() == previous_name && is_same_cluster(ca, &backup.ca)
        };
        if facts
            .installation()?
            .is_some_and(|installation| !is_own(&installation.ca))
        {
            return Err(host.in_use());
        }
        if hosts[..index]
            .iter()
            .any(|other| other.addition.plan.node == plan.node)
        {
            return message(format!(
                "two hosts have the name {}; change the host name of {}",
                plan.node, arguments.destination
            ));
        }
        report!(
            "{} becomes {} {}",
            arguments.destination,
            plan.role.name(),
            plan.node
        );
    }

    let starts_over = match previous_id {
        Some(id) => abandon::is_needed(&mut hosts[0], id != backup.id).await?,
        None => false,
    };
    if starts_over {
        report!(
            "the unfinished restore starts over: its objects are deleted, and the files of its \
             volumes are set aside"
        );
    }

    let connection = all[0].cluster.global();
    let configs = kubeconfig::read_all(&connection)?;
    kubeconfig::entry_name(
        &configs,
        connection.context.as_deref(),
        &hosts[0].addition.plan.node,
        &backup.ca,
    )?;
    if previous.is_none() && !source.mode.mode().is_test() {
        hosts[0].warn_about_original(&backup).await?;
    }
    backup.report();

    for (_, config) in hosts.iter_mut().filter_map(|host| host.new.as_mut()) {
        *config = host_config::with_restore(config, &name);
    }
    Ok(Checked {
        backup,
        starts_over,
    })
}

/// Restores the store on the first host, and lets the others join.
async fn start(
    hosts: &mut [Host<'_>],
    source: &Source<'_>,
    backup: Description,
    arguments: &HostsArgs,
) -> Result<Installed> {
    let names = Vec::from_iter(hosts.iter().map(|host| host.addition.plan.node.clone()));
    let Host {
        addition: first,
        new,
    } = &mut hosts[0];
    first.restore = vec![
        source.target.recovery_file(),
        format!("--backup={}", backup.id),
        "--unfinished".to_owned(),
    ];
    first.restore.extend(source.mode.flags());
    first.start(new.take(), None).await?;
    super::unit::wait_for_first_server(&mut first.shell, arguments.deadline()).await?;
    let client = first.fetch_credentials(arguments.deadline()).await?;
    first.client = Some(client.clone());

    // A host cannot join under the name of a Node. A server is never taken over.
    let is_replaced = |name: &str| {
        names
            .iter()
            .chain(backup.servers.keys())
            .any(|used_name| used_name == name)
    };
    let cluster = wait(&client, arguments.deadline(), &|_| None).await?;
    for node in cluster
        .nodes
        .iter()
        .filter(|node| is_unreported(node) && is_replaced(node.name()))
    {
        client
            .delete::<Node>(None, node.name(), &DeleteOptions::default())
            .await?;
    }
    // The agent of this server may have joined as the Node that was just deleted. It joins again after a restart.
    if backup.nodes.contains(&names[0]) && cluster.node(&names[0]).is_none_or(is_unreported) {
        first
            .shell
            .check(
                "restart orlop",
                "systemctl restart orlop-server.service",
                &[],
            )
            .await?;
    }
    report!("{}", first.verify_or_explain().await?);
    first.clean_up().await?;

    for host in &mut hosts[1..] {
        host.join(&client).await?;
    }
    if source.mode.take_over_nodes {
        report!("waiting for the nodes of the original");
        let missing = |cluster: &Cluster| {
            let name = cluster
                .nodes
                .iter()
                .find(|node| is_unreported(node))?
                .name();
            Some(format!(
                "node {name} has not returned; see `orlop why node/{name}`, or run `orlop delete node {name}` if it is lost. Then repeat this command"
            ))
        };
        wait(&client, arguments.deadline(), &missing).await?;
    }

    let addresses = hosts
        .iter()
        .map(|host| host.addition.address.clone())
        .collect();
    Ok(Installed {
        client,
        backup,
        addresses,
    })
}

/// Waits until the cluster answers, and nothing is `missing`.
async fn wait(
    client: &Client,
    deadline: Instant,
    missing: &dyn Fn(&Cluster) -> Option<String>,
) -> Result<Cluster> {
    loop {
        let result = Cluster::read(client)
            .await
            .and_then(|cluster| missing(&cluster).map_or(Ok(cluster), message));
        if result.is_ok() || Instant::now() >= deadline {
            return result;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

// === impl HostsArgs ===

impl HostsArgs {
    /// Returns the end of a wait that begins now.
    pub fn deadline(&self) -> Instant {
        Instant::now() + self.timeout.min(Duration::from_secs(86_400))
    }

    fn for_host(&self, destination: &Destination, source: &Source<'_>) -> NodeAddArgs {
        let mut cluster = self.cluster.clone();
        cluster.context = cluster.context.or(source
            .mode
            .mode()
            .is_test()
            .then(|| TEST_CONTEXT.to_owned()));
        NodeAddArgs {
            destination: destination.clone(),
            further: Vec::new(),
            server: false,
            new_cluster: true,
            name: None,
            address: None,
            label: Vec::new(),
            cidrs: CidrArgs::default(),
            binary: self.binary.clone(),
            timeout: self.timeout,
            ssh: self.ssh.clone(),
            cluster,
        }
    }
}

// === impl Host ===

impl<'a> Host<'a> {
    /// Logs in, and makes the checks of `node add` that need no cluster.
    async fn connect(arguments: &'a NodeAddArgs, is_server: bool) -> Result<Self> {
        let (address, shell, facts) = log_in(arguments).await?;
        let plan = match facts.installation()? {
            Some(installation) => Plan {
                role: installation.role,
                node: installation.node,
                port: installation.server.map_or(0, |server| server.port),
                is_installed: true,
            },
            None => add_plan::plan(
                Request {
                    is_server,
                    name: None,
                },
                &facts,
                Some(&Cluster::default()),
            )?,
        };
        let addition = Addition {
            arguments,
            shell,
            facts,
            plan,
            address,
            client: None,
            token: None,
            restore: Vec::new(),
            cidrs: Vec::new(),
        };

        let mut host = Host {
            addition,
            new: None,
        };
        if host.addition.plan.is_installed && host.restore().is_none() {
            return Err(host.in_use());
        }
        host.new = host.addition.prepare(None).await?;
        Ok(host)
    }

    /// Returns the name of the restore that has installed the host.
    fn restore(&self) -> Option<String> {
        if !self.addition.plan.is_installed {
            return None;
        }

        let config = self.addition.facts.file("config");
        host_config::restore_of(&config).map(str::to_owned)
    }

    fn in_use(&self) -> Error {
        let Addition {
            arguments, plan, ..
        } = &self.addition;
        let advice = self.restore().map(|name| {
            format!(". To continue its restore, name the same flags and first host: {name}")
        });
        Error::Message(format!(
            "{} is node {} of another cluster, and its data may be newer than the backup; name only hosts without Orlop{}",
            arguments.destination,
            plan.node,
            advice.as_deref().unwrap_or("")
        ))
    }

    fn executable(&self) -> &'static str {
        self.new.as_ref().map_or(EXECUTABLE, |(path, _)| *path)
    }

    /// Reads a backup on the host.
    async fn describe(&mut self, source: &Source<'_>, id: Option<&str>) -> Result<Description> {
        let script = format!(
            r#"{TARGET_VARIABLE}="$2" "$1" backup inspect --describe ${{3:+--backup "$3"}}"#
        );
        let recovery_file = source.target.recovery_file();
        let arguments = [self.executable(), recovery_file.as_str(), id.unwrap_or("")];
        let output = self.addition.shell.run(&script, &arguments).await?;
        if !output.is_success {
            let is_missing =
                source.target.location.is_directory() && output.text.contains("does not exist");
            let advice = if is_missing { DIRECTORY_ADVICE } else { "" };
            let host = &self.addition.arguments.destination;
            return message(format!(
                "cannot read the backup on {host}:\n{}{advice}",
                output.text
            ));
        }
        serde_json::from_str(output.text.lines().last().unwrap_or("")).map_err(local_error)
    }

    async fn warn_about_original(&mut self, backup: &Description) -> Result<()> {
        for (name, address) in &backup.servers {
            let arguments = [self.executable(), address.as_str(), admin_types::CA];
            let output = self.addition.shell.run(GET_CA, &arguments).await?;
            if output.is_success && is_same_cluster(&output.text, &backup.ca) {
                report!(
                    "warning: server {name} of the original still answers at {address}. Both clusters will run CronJobs, and send alerts and backups; for a copy, use --test"
                );
            }
        }
        Ok(())
    }

    /// Adds the host to the cluster, with the checks that need one.
    async fn join(&mut self, client: &Client) -> Result<()> {
        let cluster = Cluster::read(client).await?;
        let addition = &mut self.addition;
        // The unit of an interrupted command may have joined since the first checks.
        addition.facts = HostFacts::read(&mut addition.shell).await?;
        let request = Request {
            is_server: addition.plan.role == Role::Server,
            name: None,
        };
        addition.plan = add_plan::plan(request, &addition.facts, Some(&cluster))?;
        addition.client = Some(client.clone());

        let mut new = self.new.take();
        if addition.plan.is_installed {
            new = None;
        }
        if let Some((executable, config)) = &mut new {
            let joining = addition.check_with(executable, Some(&cluster)).await?;
            *config =
                host_config::with_restore(&joining, host_config::restore_of(config).unwrap_or(""));
        }
        let result = addition.start_and_verify(new, Some(&cluster)).await;
        let cleaned = addition.clean_up().await;
        report!("{}", result?);
        cleaned
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_as_many_as_before_and_never_two() {
        let counts = [
            (0, 1),
            (1, 3),
            (2, 2),
            (3, 2),
            (3, 3),
            (3, 6),
            (5, 4),
            (5, 5),
        ];
        assert_eq!(
            counts.map(|(previous, hosts)| server_count(previous, hosts)),
            [1, 1, 1, 1, 3, 3, 3, 5]
        );
    }
}
