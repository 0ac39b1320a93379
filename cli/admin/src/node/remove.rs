//! `orlop node remove`: drains a node, copies its images, removes its server, cleans its host, and deletes the Node.
//!
//! The Node is deleted last: it has the SSH destination, with which an interrupted command continues.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use admin_types::{MEMBERS, MemberInfo};
use api::flag_duration::parse_duration;
use api_typed::node::is_node_ready;
use api_typed::object::Object as _;
use clap::Args;
use client::Client;
use client::params::{DeleteOptions, ListParams};
use command_plan::{Action, Object, Plan};
use http::Method;
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use kubectl::client_config::{CliSession, refresh_servers};
use kubectl::drain::DrainArgs;
use kubectl::error::{Error, Result, message};
use kubectl::help::examples;
use kubectl::printers::print_line;
use kubectl::report;
use registry_core::{Image, Outcome};

use super::cluster::{Cluster, ClusterArgs, describe};
use super::destination::{self, Destination};
use super::host::{HostFacts, Installation};
use super::host_config::UserConfig;
use super::remove_plan::Removal;
use super::ssh::{HostKey, Shell, SshArgs};
use super::{probe, remove_plan};
use crate::plan_output::PlanOutputArgs;
use crate::{blocking, cluster_of};

/// Time for the copies of images. The server gives up on a transfer that stalls.
const COPY_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// Time to wait for a server that restarts. The last one does when its address changes with the removal of the others.
const RESTART_TIMEOUT: Duration = Duration::from_secs(90);
/// Time between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Arguments of `orlop node remove`.
#[derive(Args, Debug)]
#[command(after_help = examples(&[
    ("Remove a node that `orlop node add` has added", "orlop node remove host-2"),
    ("Remove a node whose host no longer exists", "orlop node remove host-2 --dead"),
    ("Remove the last host, and the cluster with it", "orlop node remove host-1 --delete-cluster"),
]))]
pub struct NodeRemoveArgs {
    /// Name of the node
    #[arg(value_name = "NODE")]
    name: String,
    /// Host to log in to: [USER@]HOST[:PORT]. Default: the one through which the node was added
    #[arg(long = "ssh", value_name = "DESTINATION")]
    destination: Option<Destination>,
    /// The host is permanently off: do not drain the node, and do not log in to it
    #[arg(long, conflicts_with = "destination")]
    dead: bool,
    /// Remove the last host, and delete the cluster. The files of volumes and backups stay
    #[arg(long, conflicts_with = "dead")]
    delete_cluster: bool,
    /// Remove the node although only it has volumes of claims, or kept files. These files stay on the host
    #[arg(long)]
    abandon_volumes: bool,
    /// Also evict pods without a controller; they are not re-created
    #[arg(long)]
    force: bool,
    /// Also evict pods with emptyDir volumes; their data is deleted
    #[arg(long)]
    delete_emptydir_data: bool,
    /// Switch replicated volumes over without first checking their replicas for damage
    #[arg(long)]
    skip_check: bool,
    /// Time to wait until the pods are evicted, and again until new replicas are current; 0 waits forever
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_duration)]
    timeout: Duration,
    /// Make all checks, and only show what would be done
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    plan_output: PlanOutputArgs,
    #[command(flatten)]
    ssh: SshArgs,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// Host that is known to run the node.
struct Host {
    shell: Shell,
    installation: Option<Installation>,
    /// Its configuration file without the settings of `node add`.
    config: String,
    /// IP addresses at which this machine reaches it.
    addresses: Vec<IpAddr>,
}

/// Runs `orlop node remove`.
pub async fn run(arguments: &NodeRemoveArgs) -> Result<()> {
    let name = &arguments.name;
    let session = CliSession::open(&arguments.cluster.global(), "orlop").await?;
    let client = &session.client;
    let cluster = Cluster::read(client)
        .await
        .map_err(|error| session.connection_error(error))?;
    let mut host = if arguments.dead {
        None
    } else {
        Some(connect(arguments, &cluster).await?)
    };
    let installation = host.as_ref().and_then(|host| host.installation.clone());
    let needs_drain = installation.is_some() && cluster.node(name).is_some();
    let replicas =
        remove_plan::replica_plan(&cluster, name, &list_volumes(client).await?, needs_drain);
    let (mut server, mut abandoned) = check(arguments, &session, host.as_ref(), &replicas).await?;
    if let (true, Some(host), Some(installation)) =
        (arguments.delete_cluster, &mut host, &installation)
    {
        return delete_cluster(arguments, &session, host, installation).await;
    }

    let drain = DrainArgs::ignoring_daemon_sets(arguments.force, arguments.delete_emptydir_data)
        .with_skip_check(arguments.skip_check);
    let uncopied = if installation.is_some() {
        Vec::new()
    } else {
        list_images(client).await?
    };
    let lost_images = remove_plan::lost_images(&cluster, name, &uncopied);

    if arguments.dry_run {
        let evicted = if needs_drain {
            Some(drain.pods_to_evict(&session, name).await?)
        } else {
            None
        };
        let images = if installation.is_some() {
            copy_images(client, name, true).await?
        } else {
            Vec::new()
        };
        let removal = Removal {
            name,
            evicted: evicted.as_deref(),
            images: &images,
            server: server.as_ref(),
            is_installed: installation.is_some(),
            is_dead: arguments.dead,
            abandoned: &abandoned,
            lost_images: &lost_images,
        };
        return arguments
            .plan_output
            .print(&with_replicas(removal.plan(&cluster), replicas));
    }

    if installation.is_some() {
        report!("copying its images to other nodes");
        copy_images(client, name, false).await?;
    }
    if needs_drain {
        probe::delete_pods(client, name).await?;
        drain.pods_to_evict(&session, name).await?;
        let draining = async {
            drain.drain_node(&session, name, arguments.timeout).await?;
            let volumes = cluster_of(&session);
            let timeout = arguments.timeout;
            let skip_check = arguments.skip_check;
            blocking(name, move |name| {
                backup::move_replicas_off(&volumes, &name, timeout, skip_check)
            })
            .await?;
            // A drain takes long enough for a server or a node to fail, or for a volume or an image to be created.
            copy_images(client, name, false).await?;
            check(arguments, &session, host.as_ref(), &Plan::default()).await
        };
        (server, abandoned) = draining.await.map_err(|error| {
            Error::Message(format!(
                "{}\nNode {name} stays cordoned. Repeat the command, or run `orlop uncordon {name}`",
                describe(&error)
            ))
        })?;
    }
    if let Some(server) = &server {
        remove_server(client, server).await?;
    }
    if let (Some(host), Some(installation)) = (&mut host, installation) {
        uninstall(host, &installation).await?;
    }
    delete_node(client, name).await?;
    if server.is_some() {
        refresh_servers(&arguments.cluster.global(), None).await;
    }
    report_losses(&abandoned, &lost_images);
    if arguments.dead {
        report!(
            "{}",
            remove_plan::uncleaned_host_warning(name, server.is_some())
        );
    }
    print_line(&format!("node {name} removed"))
}

fn report_losses(claims: &[String], images: &[String]) {
    if !claims.is_empty() {
        report!(
            "warning: pods that use these claims cannot start any more: {}",
            claims.join(", ")
        );
    }
    for image in images {
        report!(
            "warning: only this node had some content of the image {image}; build, push or restore it again"
        );
    }
}

/// Removes the last host. Its server stops with it, so nothing is changed through the API.
async fn delete_cluster(
    arguments: &NodeRemoveArgs,
    session: &CliSession,
    host: &mut Host,
    installation: &Installation,
) -> Result<()> {
    let name = &arguments.name;
    if arguments.dry_run {
        return arguments
            .plan_output
            .print(&remove_plan::last_host_plan(name));
    }

    uninstall(host, installation).await.map_err(|error| {
        let advice =
            "Start the unit orlop-server on the host if it has stopped, and repeat the command";
        Error::Message(format!("{}\n{advice}", describe(&error)))
    })?;
    let context = session.cluster().context;
    report!(
        "left in the kubeconfig: context {context}; the next `orlop node add` needs --new-cluster"
    );
    print_line(&format!("node {name} removed, and the cluster deleted"))
}

async fn uninstall(host: &mut Host, installation: &Installation) -> Result<()> {
    report!("uninstalling orlop from the host");
    let script = include_str!("scripts/uninstall.sh");
    let arguments = [
        installation.role.name(),
        installation.role.data_dir(),
        &host.config,
    ];
    let output = host
        .shell
        .check("uninstall orlop", script, &arguments)
        .await?;
    for line in output.lines().filter(|line| !line.is_empty()) {
        report!("{line}");
    }
    Ok(())
}

/// Logs in to the host, and checks that it is the node.
async fn connect(arguments: &NodeRemoveArgs, cluster: &Cluster) -> Result<Host> {
    let name = &arguments.name;
    let advice = "name its host with --ssh, or use --dead if it is gone";
    let (destination, host_key) = match (&arguments.destination, cluster.node(name)) {
        (Some(destination), _) => (destination.clone(), HostKey::Configured),
        (None, None) => {
            return message(format!(
                "there is no node {name}; to clean a host that was one, {advice}"
            ));
        }
        (None, Some(node)) => match node.annotation(destination::ANNOTATION).map(str::parse) {
            Some(Ok(destination)) => (destination, HostKey::MustBeKnown),
            _ => {
                return message(format!(
                    "node {name} has no valid SSH destination; {advice}"
                ));
            }
        },
    };
    report!("checking {destination}");
    let connected = arguments.ssh.connect(&destination, host_key).await;
    let mut shell = connected
        .map_err(|error| Error::Message(format!("{}\nOtherwise, {advice}", describe(&error))))?;
    let facts = HostFacts::read(&mut shell).await?;
    let installation = remove_plan::identify(cluster, name, &facts)?;
    if installation.is_none() {
        report!("the host has no node, so nothing is removed from it");
    }
    let mut addresses = resolve(&arguments.ssh.host_name(&destination).await?).await;
    if std::fs::read_to_string("/etc/machine-id")
        .is_ok_and(|own| own.trim() == facts.get("machine-id"))
    {
        addresses.extend([
            IpAddr::from([127, 0, 0, 1]),
            std::net::Ipv6Addr::LOCALHOST.into(),
        ]);
    }
    let config = UserConfig::parse(&facts.file("config"))?.text;
    Ok(Host {
        shell,
        installation,
        config,
        addresses,
    })
}

/// Returns the IP addresses of a name. One that only a jump host can resolve has none.
pub(super) async fn resolve(host: &str) -> Vec<IpAddr> {
    tokio::net::lookup_host((host, 0))
        .await
        .into_iter()
        .flatten()
        .map(|address| address.ip())
        .collect()
}

/// Checks the present state of the cluster. Returns the server to remove, and the claims that lose their volumes.
/// `replicas` has the volumes that are still going to move.
async fn check(
    arguments: &NodeRemoveArgs,
    session: &CliSession,
    host: Option<&Host>,
    replicas: &Plan,
) -> Result<(Option<MemberInfo>, Vec<String>)> {
    let name = &arguments.name;
    let client = &session.client;
    let cluster = Cluster::read(client).await?;
    let server = match host.and_then(|host| host.installation.as_ref()) {
        Some(installation) => remove_plan::server_to_remove(&cluster, name, installation)?,
        None => {
            let server = remove_plan::server_of(&cluster, name);
            remove_plan::check_dead(&cluster, name, server)?;
            server
        }
    };
    remove_plan::check_last_host(&cluster, name, server, arguments.delete_cluster)?;
    if !arguments.delete_cluster
        && let Some(server) = server
    {
        remove_plan::check_quorum(&cluster, server)?;
        if host.is_some() {
            remove_plan::check_relay(&cluster, server)?;
        }
        if let (Some(host), Some((api, _))) = (host, cluster.api_address())
            && !refresh_servers(&arguments.cluster.global(), None).await
        {
            remove_plan::check_access(&cluster, server, &resolve(&api).await, &host.addresses)?;
        }
    }

    let volumes = list_volumes(client).await?;
    let mut claims = remove_plan::stranded_claims(&cluster, name, &volumes);
    claims.retain(|key| {
        replicas
            .steps
            .iter()
            .all(|step| step.object != Object::with_key(PersistentVolumeClaim::KIND, key))
    });
    let is_abandoned = arguments.abandon_volumes || arguments.delete_cluster;
    if !claims.is_empty() && !is_abandoned {
        if !cluster.node(name).is_some_and(is_node_ready) {
            return message(
                match remove_plan::failover_advice(&cluster, name, &volumes) {
                    Some(advice) => format!(
                        "node {name} is lost, and still has volumes; {advice}. Run that first"
                    ),
                    None => format!(
                        "only node {name} has the volumes of these claims: {}; the node is lost, so \
                     restore them with `orlop backup restore-volumes --from-node {name}` (with \
                     --repository and --key-file unless you ran `orlop backup enable`), delete \
                     them, or use --abandon-volumes",
                        claims.join(", ")
                    ),
                },
            );
        }
        return message(format!(
            "only node {name} has the volumes of these claims: {}; move them with `orlop volume move CLAIM --to-node NODE`, delete them, or use --abandon-volumes",
            claims.join(", ")
        ));
    }

    let files = cluster_of(session);
    if let Err(error) = blocking(name, move |name| backup::check_kept_files(&files, &name)).await {
        if !is_abandoned {
            return message(format!(
                "{}; to leave kept files on the host, use --abandon-volumes",
                describe(&error)
            ));
        }
        report!("warning: {}", describe(&error));
    }
    Ok((server.cloned(), claims))
}

async fn list_volumes(client: &Client) -> Result<Vec<PersistentVolume>> {
    Ok(client.list(None, &ListParams::all()).await?.items)
}

/// Adds the plan for replicated volumes. They move after the drain, before anything is removed.
fn with_replicas(mut plan: Plan, replicas: Plan) -> Plan {
    let drained = plan
        .steps
        .iter()
        .rposition(|step| matches!(step.action, Action::Cordon | Action::Evict));
    let index = drained.map_or(0, |last| last + 1);
    plan.steps.splice(index..index, replicas.steps);
    plan.interruptions.extend(replicas.interruptions);
    plan.warnings.extend(replicas.warnings);
    plan
}

pub(super) async fn list_images(client: &Client) -> Result<Vec<Image>> {
    image_repository::list_images(client, None)
        .await
        .map_err(image_commands::command_error)
}

/// Asks the registry to copy the images of a node to others. Returns their repositories, or fails if one would be lost.
async fn copy_images(client: &Client, name: &str, is_dry_run: bool) -> Result<Vec<String>> {
    let request = Client::new_request(
        Method::POST,
        &format!("/v2/_holders/{name}?dryRun={is_dry_run}"),
    )?;
    let problem = match client
        .with_request_timeout(COPY_TIMEOUT)
        .request::<Outcome>(request)
        .await
    {
        Ok(outcome) if outcome.failures.is_empty() => return Ok(outcome.names),
        Ok(outcome) => format!(
            "{}; make another node ready, with free disk space, or give them up with `orlop delete image NAME -n NAMESPACE`",
            outcome.failures.join("; ")
        ),
        Err(error) => describe(&error.into()),
    };
    message(format!(
        "cannot copy the images of node {name} to other nodes: {problem}"
    ))
}

/// Removes a server from the cluster.
pub(super) async fn remove_server(client: &Client, server: &MemberInfo) -> Result<()> {
    let deadline = Instant::now() + RESTART_TIMEOUT;
    while let Err(error) = try_remove_server(client, server).await {
        wait_to_retry(error, deadline).await?;
    }
    report!("server {} removed", server.name);
    Ok(())
}

async fn try_remove_server(client: &Client, server: &MemberInfo) -> Result<()> {
    let request =
        |method, path: String| Client::new_request_with_body(method, &path, "application/json", "");
    let cluster = Cluster::read(client).await?;
    // The response to an earlier attempt can have been lost.
    let Some(server) = cluster.member(server.id) else {
        return Ok(());
    };

    let successor = remove_plan::check_quorum(&cluster, server)?;
    if server.leader {
        client
            .request_bytes(request(
                Method::POST,
                format!("{MEMBERS}/{}/transfer-leader", successor.id),
            )?)
            .await?;
    }
    client
        .request_bytes(request(Method::DELETE, format!("{MEMBERS}/{}", server.id))?)
        .await?;
    if let Some(warning) = remove_plan::two_servers_warning(&cluster, server) {
        report!("warning: {warning}");
    }
    Ok(())
}

/// Deletes a Node, and waits until it is gone.
pub(super) async fn delete_node(client: &Client, name: &str) -> Result<()> {
    let deadline = Instant::now() + RESTART_TIMEOUT;
    loop {
        let remaining = match client
            .delete::<Node>(None, name, &DeleteOptions::default())
            .await
        {
            Ok(()) => client.get::<Node>(None, name).await,
            Err(error) => Err(error),
        };
        match remaining {
            Err(error) if error.is_not_found() => return Ok(()),
            Err(error) => wait_to_retry(error.into(), deadline).await?,
            Ok(_) if Instant::now() < deadline => tokio::time::sleep(RETRY_INTERVAL).await,
            Ok(_) => {
                return message(format!(
                    r#"Node {name} was deleted, but still exists; remove its finalizers with `orlop patch node {name} --type merge -p '{{"metadata":{{"finalizers":null}}}}'`"#
                ));
            }
        }
    }
}

/// Waits before the next attempt, if a restart of a server explains the error. Otherwise returns it.
async fn wait_to_retry(error: Error, deadline: Instant) -> Result<()> {
    if !matches!(&error, Error::Server(cause) if cause.is_transient()) {
        return Err(error);
    }
    if Instant::now() >= deadline {
        return message(format!(
            "{}\nRepeat the command when the cluster answers",
            describe(&error)
        ));
    }
    tokio::time::sleep(RETRY_INTERVAL).await;
    Ok(())
}
