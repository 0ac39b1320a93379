//! `orlop node exclude`: ends the access of a host that was broken into, without its help (docs/guides/break-in.md).
//!
//! What the host knew is stored in a ConfigMap before anything is deleted. An interrupted command continues with it.

use std::collections::BTreeSet;
use std::time::Duration;

use admin_types::{bootstrap_token, logins};
use api::flag_duration::parse_duration;
use api::json::fields::items;
use api_typed::object::Object as _;
use clap::Args;
use client::core::writes::PatchType;
use client::params::{DeleteOptions, ListParams, Patch};
use client::{Client, unless_missing};
use command_plan::{Action, Object, Plan, Step};
use gateway_core::fragment;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolume, Secret, ServiceAccount};
use kubectl::client_config::{CliSession, refresh_servers, text_at};
use kubectl::error::{Error, Result, message};
use kubectl::help::examples;
use kubectl::printers::print_line;
use kubectl::{pod_lookup, report};
use serde_json::{Value, json};

use super::cluster::{Cluster, ClusterArgs};
use super::exposure::Exposure;
use super::remove;
use super::remove_plan::{self, Removal};
use crate::key::leaked;
use crate::plan_output::PlanOutputArgs;
use crate::secrets;

/// Namespace of the join tokens, and of the ConfigMap with the [`Exposure`].
const NAMESPACE: &str = "kube-system";
/// Key of the [`Exposure`] in its ConfigMap.
const RECORD_KEY: &str = "exposure.json";

/// Path that tells the caller who it is.
const SELF_REVIEW: &str = "/apis/authentication.k8s.io/v1/selfsubjectreviews";

/// What the exclusion of a server leaves to the user.
const SERVER_WARNINGS: [&str; 3] = [
    "all other logins, and all kubeconfigs and tokens of service accounts end; log in again with `orlop login USER@HOST`, and restart pods that read their token only once",
    "the host could change every object; check `orlop member list`, `orlop get nodes`, `orlop token list`, `orlop login list`, RBAC and all workloads",
    "the host knew the key and the credentials of the backups; move them to a new repository with a new key, as docs/guides/break-in.md describes",
];

/// Arguments of `orlop node exclude`.
#[derive(Args, Debug)]
#[command(after_help = examples(&[
    ("Show what the host could read, and what would be done", "orlop node exclude host-2 --dry-run"),
    ("Exclude a host that was broken into", "orlop node exclude host-2"),
]))]
pub struct NodeExcludeArgs {
    /// Name of the node, or of a server without a node
    #[arg(value_name = "NODE")]
    name: String,
    /// Exclude the node although claims have their volumes on it. Their files stay on the host
    #[arg(long)]
    abandon_volumes: bool,
    /// Time to wait until all servers and nodes use the new keys
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
    timeout: Duration,
    /// Make all checks, and only show what would be done
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    plan_output: PlanOutputArgs,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// Runs `orlop node exclude`.
pub async fn run(arguments: &NodeExcludeArgs) -> Result<()> {
    let name = &arguments.name;
    let connection = arguments.cluster.global();

    // If the host is cut off and was the server of the kubeconfig, this moves the kubeconfig to another one.
    refresh_servers(&connection, None).await;
    let session = CliSession::open(&connection, "orlop").await?;
    let client = &session.client;
    let cluster = Cluster::read(client)
        .await
        .map_err(|error| session.connection_error(error))?;
    let server = remove_plan::server_of(&cluster, name);

    let mut exposure = read_record(client, &cluster, name).await?;
    if let Some(server) = server {
        remove_plan::check_quorum(&cluster, server)?;
        if let Some((api, _)) = cluster.api_address() {
            remove_plan::check_access(&cluster, server, &remove::resolve(&api).await, &[])?;
        }
        exposure.is_server = true;
    }
    let volumes: Vec<PersistentVolume> = client.list(None, &ListParams::all()).await?.items;
    collect(client, name, &volumes, &mut exposure).await?;
    let mut plan = plan(arguments, client, &cluster, &volumes).await?;
    add_steps(&mut plan, name, exposure.is_server);

    if arguments.dry_run {
        plan.warnings
            .extend(exposed_lines(client, &mut exposure).await?);
        return arguments.plan_output.print(&plan);
    }

    // Tokens are first: with one, the host could join again.
    write_record(client, name, &exposure).await?;
    revoke(client, bootstrap_token::SECRET_TYPE).await?;
    if let Some(server) = server {
        remove::remove_server(client, server).await?;
    }
    remove::delete_node(client, name).await?;

    // Pods can have been scheduled to the node meanwhile.
    let namespaces = collect(client, name, &volumes, &mut exposure).await?;
    write_record(client, name, &exposure).await?;

    // The tokens of a pod end with it.
    let options = DeleteOptions {
        grace_period_seconds: Some(0),
        ..DeleteOptions::default()
    };
    for namespace in &namespaces {
        client
            .delete_collection(
                &pod_lookup::resource(),
                Some(namespace),
                &pods_of(name),
                &options,
            )
            .await?;
    }

    for line in exposed_lines(client, &mut exposure).await? {
        print_line(&line)?;
    }
    for line in (Plan {
        steps: Vec::new(),
        ..plan
    })
    .lines()
    {
        report!("{line}");
    }
    if exposure.is_server {
        // A login could otherwise get a certificate from the new CA.
        revoke(client, logins::SECRET_TYPE).await?;
        let problem = "the leaked keys are still valid; start or remove the hosts that `orlop key list` waits for, and repeat the command";
        let replaced = tokio::time::timeout(arguments.timeout, leaked::replace(&connection)).await;
        replaced.map_err(|_| Error::Message(problem.to_owned()))??;

        // The kubeconfig must no longer trust the leaked CA, or lead to the host.
        refresh_servers(&connection, None).await;
    }
    print_line(&format!(
        "node {name} excluded; replace the exposed Secrets"
    ))
}

/// Returns the plan for the server and the Node. Fails if volumes would be lost without the flag.
async fn plan(
    arguments: &NodeExcludeArgs,
    client: &Client,
    cluster: &Cluster,
    volumes: &[PersistentVolume],
) -> Result<Plan> {
    let name = &arguments.name;
    let abandoned = remove_plan::stranded_claims(cluster, name, volumes);
    // A switchover would need the help of the host, and the user must decide whether to trust what it has written.
    let failover = remove_plan::failover_advice(cluster, name, volumes)
        .map(|advice| format!("afterwards, {advice}"));
    if !abandoned.is_empty() && !arguments.abandon_volumes && cluster.node(name).is_some() {
        return message(format!(
            "only node {name} has the volumes of these claims: {}; add --abandon-volumes, and restore them from a backup afterwards{}",
            abandoned.join(", "),
            failover.map_or(String::new(), |advice| format!(". Or, {advice}"))
        ));
    }

    let lost_images = remove_plan::lost_images(cluster, name, &remove::list_images(client).await?);
    let removal = Removal {
        name,
        server: remove_plan::server_of(cluster, name),
        abandoned: &abandoned,
        lost_images: &lost_images,
        ..Removal::default()
    };
    let mut plan = removal.plan(cluster);
    plan.warnings
        .extend(remove_plan::replica_plan(cluster, name, volumes, false).warnings);
    plan.warnings
        .extend(failover.map(|advice| format!("{advice}, which have what the host has written")));
    Ok(plan)
}

/// Adds the steps that `node remove` does not have.
fn add_steps(plan: &mut Plan, name: &str, is_server: bool) {
    let step = |action, kind, message: &str| {
        Step::new(action, Object::new(kind, "", ""), message.to_owned())
    };
    plan.steps.insert(
        0,
        step(Action::Delete, "JoinToken", "revoke all join tokens"),
    );
    plan.steps.push(step(
        Action::Delete,
        "Pod",
        &format!("delete the pods of node {name}"),
    ));
    if is_server {
        plan.steps.push(step(
            Action::Delete,
            "Login",
            "revoke all logins except yours",
        ));
        plan.steps.push(step(
            Action::Update,
            "Key",
            "replace the encryption, service-account and ca keys",
        ));
        plan.warnings.extend(SERVER_WARNINGS.map(str::to_owned));
    }
}

fn record_name(node: &str) -> String {
    format!("orlop-excluded-{node}")
}

/// Returns what an earlier command has recorded about the same host, or an empty record. Fails if the name is unknown.
async fn read_record(client: &Client, cluster: &Cluster, name: &str) -> Result<Exposure> {
    let record = record_name(name);
    let stored: Option<ConfigMap> = client.get_opt(Some(NAMESPACE), &record).await?;
    let json = stored.and_then(|object| object.data?.remove(RECORD_KEY));
    let stored = json
        .map(|json| serde_json::from_str::<Exposure>(&json))
        .transpose()
        .map_err(|error| {
            Error::Message(format!(
                "cannot read the ConfigMap {NAMESPACE}/{record}: {error}; delete it"
            ))
        })?;

    let node_uid = cluster
        .node(name)
        .and_then(|node| node.metadata.uid.clone());
    match stored {
        Some(stored) if node_uid.is_none() || stored.node_uid == node_uid => Ok(stored),
        None if node_uid.is_none() && remove_plan::server_of(cluster, name).is_none() => message(
            format!("there is no node or server named {name}; see `orlop get nodes`"),
        ),
        _ => Ok(Exposure {
            node_uid,
            ..Exposure::default()
        }),
    }
}

async fn write_record(client: &Client, name: &str, exposure: &Exposure) -> Result<()> {
    let name = record_name(name);
    let data = json!({RECORD_KEY: json!(exposure).to_string()});
    let record =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data});
    let patch = Patch::new(PatchType::ForcedApply("orlop"), record);
    client
        .patch::<ConfigMap>(Some(NAMESPACE), &name, &patch)
        .await?;
    Ok(())
}

fn pods_of(node: &str) -> ListParams {
    ListParams::all().fields(format!("spec.nodeName={node}"))
}

/// Adds what the node can read to `exposure`. Returns the namespaces of its pods.
async fn collect(
    client: &Client,
    name: &str,
    volumes: &[PersistentVolume],
    exposure: &mut Exposure,
) -> Result<BTreeSet<String>> {
    for secret in secrets::of_type(client, fragment::SECRET_TYPE).await? {
        exposure.add_fragment(&secret)?;
    }

    let list = client
        .list_page(&pod_lookup::resource(), None, &pods_of(name))
        .await?;
    let pods = items(&list["items"]);
    for pod in pods {
        exposure.add_pod(pod, volumes);
    }
    Ok(pods
        .iter()
        .map(|pod| text_at(pod, "/metadata/namespace").to_owned())
        .collect())
}

/// Returns the list for the user. For a server it has everything, which could be too much for the record.
async fn exposed_lines(client: &Client, exposure: &mut Exposure) -> Result<Vec<String>> {
    if exposure.is_server {
        let params = ListParams::all().fields(format!("type!={}", fragment::SECRET_TYPE));
        for secret in client.list::<Secret>(None, &params).await?.items {
            exposure.objects.insert(format!("Secret {}", secret.key()));
        }
        for account in client
            .list::<ServiceAccount>(None, &ListParams::all())
            .await?
            .items
        {
            exposure
                .objects
                .insert(format!("ServiceAccount {}", account.key()));
        }
    }
    Ok(exposure
        .objects
        .iter()
        .map(|object| format!("exposed: {object}"))
        .collect())
}

/// Deletes all join tokens or logins, except the login of this command, which has the UID of its Secret.
async fn revoke(client: &Client, secret_type: &str) -> Result<()> {
    let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"});
    let review: Value = admin_client::post(client, SELF_REVIEW, &review).await?;
    let own = text_at(&review, "/status/userInfo/uid");

    for secret in secrets::of_type(client, secret_type)
        .await?
        .iter()
        .filter(|secret| secret.uid() != own)
    {
        let name = secret.name();
        unless_missing(
            client
                .delete::<Secret>(Some(NAMESPACE), name, &DeleteOptions::default())
                .await,
        )?;
        report!("{name} revoked");
    }
    Ok(())
}
