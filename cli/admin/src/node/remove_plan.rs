//! Decides whether a node can be removed without losing data or the quorum, and describes the removal.

use std::net::IpAddr;

use admin_client::is_same_cluster;
use admin_types::MemberInfo;
use admin_types::restored_cluster::NOT_REPORTED;
use api_typed::condition::HasConditions as _;
use api_typed::node::is_node_ready;
use api_typed::object::Object as _;
use api_typed::replicated_volume::Replicated;
use api_typed::storage::{claim_key, volume_node_affinity};
use backup_core::move_steps::{self, Start};
use command_plan::{Action, Impact, Object, Plan, Step};
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use kubectl::client_config::text_at;
use kubectl::error::{Result, message};
use registry_core::Image;
use registry_core::image::BlobEntry;
use serde_json::Value;

use super::cluster::{Cluster, is_other_machine, is_voter};
use super::host::{HostFacts, Installation};

/// Removal of a node that has passed the checks.
#[derive(Default)]
pub struct Removal<'a> {
    /// Name of the node.
    pub name: &'a str,
    /// Pods to evict; `None` if the node is not drained.
    pub evicted: Option<&'a [Value]>,
    /// Repositories whose blobs are copied to other nodes.
    pub images: &'a [String],
    /// Server on its host.
    pub server: Option<&'a MemberInfo>,
    /// Whether its host has an installation to remove.
    pub is_installed: bool,
    /// Whether its host is said to be gone.
    pub is_dead: bool,
    /// Claims that lose their volumes, as `NAMESPACE/NAME`.
    pub abandoned: &'a [String],
    /// Repositories that lose the only copy of a blob.
    pub lost_images: &'a [String],
}

/// Returns the installation of a host, after checking that the host is the node `name` of this cluster. `None` if an
/// earlier command has cleaned the host.
pub fn identify(cluster: &Cluster, name: &str, facts: &HostFacts) -> Result<Option<Installation>> {
    let node = cluster.node(name);
    let installation = facts.installation()?;
    let reason = node.and_then(|node| node.condition("Ready")?.reason.as_deref());
    let problem = match &installation {
        Some(_) if reason == Some(NOT_REPORTED) => {
            "it belongs to the original of this restored cluster".to_owned()
        }
        Some(installation) if !is_same_cluster(&installation.ca, &cluster.ca) => {
            "it belongs to another cluster".to_owned()
        }
        Some(installation) if installation.node != name => {
            format!("it is node {}", installation.node)
        }
        _ if node.is_some_and(|node| is_other_machine(node, facts.get("machine-id"))) => {
            "its machine ID is not that of the Node".to_owned()
        }
        _ => return Ok(installation),
    };
    message(format!(
        "the host is not node {name}: {problem}. Name the right one with --ssh, or use --dead if it is gone"
    ))
}

/// Returns the server on the host of the node `name`, as far as the cluster knows.
pub fn server_of<'a>(cluster: &'a Cluster, name: &str) -> Option<&'a MemberInfo> {
    let host = cluster.network.hosts.iter().find(|host| host.name == name);
    let server = host.map_or(Some(name), |host| host.server.as_deref())?;
    cluster.members.iter().find(|member| member.name == server)
}

/// Returns the server to remove with a host. Only the cluster's record selects it. Fails if the host disagrees.
pub fn server_to_remove<'a>(
    cluster: &'a Cluster,
    name: &str,
    installation: &Installation,
) -> Result<Option<&'a MemberInfo>> {
    let recorded = server_of(cluster, name);
    let claimed = installation
        .server
        .as_ref()
        .and_then(|server| cluster.member(server.member));
    if recorded == claimed {
        return Ok(recorded);
    }

    let describe = |server: Option<&MemberInfo>| {
        server.map_or("no server".to_owned(), |server| {
            format!("server {} (id {})", server.name, server.id)
        })
    };
    message(format!(
        "the host says that it runs {}, but the cluster has {} for node {name}; compare with `orlop member list`. If the host was broken into, run `orlop node exclude {name}`",
        describe(claimed),
        describe(recorded)
    ))
}

/// Fails unless `--delete-cluster` is given if, and only if, the node `name` with `server` is the last host.
pub fn check_last_host(
    cluster: &Cluster,
    name: &str,
    server: Option<&MemberInfo>,
    deletes_cluster: bool,
) -> Result<()> {
    let is_last = server.is_some()
        && cluster.members.len() == 1
        && cluster.nodes.iter().all(|node| node.name() == name);
    match (is_last, deletes_cluster) {
        (true, false) => message(format!(
            "{name} is the last host, and the cluster would be lost with it; to delete the cluster with all its objects and images, add --delete-cluster"
        )),
        (false, true) => message(format!(
            "--delete-cluster is only for the last host, and {name} is not; first remove the others, which `orlop get nodes` and `orlop member list` show"
        )),
        _ => Ok(()),
    }
}

/// Fails if a host that is said to be gone still works.
pub fn check_dead(cluster: &Cluster, name: &str, server: Option<&MemberInfo>) -> Result<()> {
    let has_key = cluster.network.hosts.iter().any(|host| host.name == name);
    if cluster.node(name).is_none() && server.is_none() && !has_key {
        return message(format!(
            "there is no node or server named {name}; see `orlop get nodes`"
        ));
    }
    if cluster.node(name).is_some_and(is_node_ready)
        || server.is_some_and(|server| server.applied_index.is_some())
    {
        return message(format!(
            "{name} still counts as running; remove it without --dead, or turn it off and wait until it is NotReady. If it was broken into, run `orlop node exclude {name}`"
        ));
    }
    Ok(())
}

/// Fails unless a majority of the other voters is reachable. Returns the one that can lead instead of `server`.
pub fn check_quorum<'a>(cluster: &'a Cluster, server: &MemberInfo) -> Result<&'a MemberInfo> {
    let others: Vec<&MemberInfo> = cluster
        .members
        .iter()
        .filter(|member| member.id != server.id && is_voter(member))
        .collect();
    let (reachable, down): (Vec<&MemberInfo>, Vec<&MemberInfo>) = others
        .iter()
        .partition(|member| member.applied_index.is_some());
    let name = &server.name;
    match reachable.iter().max_by_key(|member| member.applied_index) {
        Some(successor) if reachable.len() > others.len() / 2 => Ok(successor),
        _ if others.is_empty() => message(format!(
            "{name} is the only server, and the cluster would be lost with it; first add another one with `orlop node add --server`, or remove all other hosts"
        )),
        _ => message(format!(
            "without {name}, the cluster would lose its quorum, because these servers do not answer: {}; start them, or remove them first with --dead",
            down.iter()
                .map(|member| member.name.as_str())
                .collect::<Vec<_>>()
                .join(", ")
        )),
    }
}

/// Fails if other hosts need `server` as their relay.
pub fn check_relay(cluster: &Cluster, server: &MemberInfo) -> Result<()> {
    let others = cluster
        .members
        .iter()
        .filter(|member| member.id != server.id && is_voter(member));
    let others: Vec<String> = others.map(|member| member.name.clone()).collect();
    let hosts = explain_types::network::depending_on(&cluster.network, &server.name, &others);
    if hosts.is_empty() {
        return Ok(());
    }
    message(format!(
        "these hosts reach the other servers only through {}: {}; first make the API port of another server reachable for them, and check with `orlop status`",
        server.name,
        hosts.join(", ")
    ))
}

/// Fails if the kubeconfig reaches the cluster through `server`. `api` has the IP addresses of the kubeconfig's server,
/// and `host` further ones of the host of `server`.
pub fn check_access(
    cluster: &Cluster,
    server: &MemberInfo,
    api: &[IpAddr],
    host: &[IpAddr],
) -> Result<()> {
    let own = cluster.addresses_of(server);
    let others = cluster
        .members
        .iter()
        .filter(|member| member.id != server.id);
    let port = cluster.api_address().map(|(_, port)| port);
    let has_port = |member: &MemberInfo| {
        cluster
            .addresses_of(member)
            .iter()
            .any(|address| Some(address.port()) == port)
    };
    // Servers can share an address. A port that none of them has may be forwarded to this one.
    let is_port_of_other = !has_port(server) && others.clone().any(has_port);
    // A name for several servers keeps working.
    let is_own = |ip: &IpAddr| host.contains(ip) || own.iter().any(|address| address.ip() == *ip);
    if is_port_of_other || api.is_empty() || !api.iter().all(is_own) {
        return Ok(());
    }
    message(format!(
        "the kubeconfig reaches the cluster through {}; first point it to another server ({}) with `orlop config set-cluster CLUSTER --server https://ADDRESS`",
        server.name,
        others
            .map(|member| format!("{} at {}", member.name, member.address))
            .collect::<Vec<_>>()
            .join(", ")
    ))
}

/// Returns the claims, as `NAMESPACE/NAME`, whose volumes no other node than `name` can use, or whose only remaining copy it has.
pub fn stranded_claims(cluster: &Cluster, name: &str, volumes: &[PersistentVolume]) -> Vec<String> {
    let is_stranded = |volume: &PersistentVolume| {
        if let Some(state) = Replicated::of(volume, &cluster.nodes)
            && (state.record.source() == name
                || (state.record.target() == Some(name) && !state.has_source()))
        {
            return true;
        }
        if let Some(node) = api_typed::local_volume::node_of(volume) {
            return node == name;
        }
        let affinity = volume_node_affinity(volume);
        let fits = |node: &&Node| affinity.matches(node.name(), &node.metadata.labels);
        affinity.terms.is_some()
            && cluster
                .nodes
                .iter()
                .filter(fits)
                .map(|node| node.name())
                .eq([name])
    };
    let claims = volumes
        .iter()
        .filter(|volume| is_stranded(volume))
        .filter_map(claim_key);
    claims.map(|claim| claim.to_string()).collect()
}

/// Returns the advice for those volumes of the node `name` that can use a replica, if there are any.
pub fn failover_advice(
    cluster: &Cluster,
    name: &str,
    volumes: &[PersistentVolume],
) -> Option<String> {
    let mut all = Replicated::all(volumes, &cluster.nodes);
    all.retain(|volume| volume.record.source() == name && volume.usable_replica().is_some());
    let claims = Vec::from_iter(all.iter().map(Replicated::claim)).join(", ");
    (!all.is_empty())
        .then(|| format!("`orlop volume failover {name}` uses the replicas of {claims}"))
}

/// Returns the plan for the replicated volumes of the node `name`. They move only if it `is_drained`.
pub fn replica_plan(
    cluster: &Cluster,
    name: &str,
    volumes: &[PersistentVolume],
    is_drained: bool,
) -> Plan {
    let mut plan = Plan::default();
    for state in Replicated::all(volumes, &cluster.nodes) {
        let claim = state.claim();
        let target = if is_drained && state.record.source() == name {
            state.switchover_target()
        } else {
            None
        };
        if let Some(to) = target {
            move_steps::add_to_plan(&mut plan, &claim, to, Some(Start::Copy));
        }
        if target.is_some() || state.record.target() == Some(name) {
            plan.warnings.push(format!(
                "{claim} has no replica afterwards, unless another node can take one"
            ));
        }
    }
    plan
}

/// Returns the repositories with a blob that no other node than `name` has.
pub fn lost_images(cluster: &Cluster, name: &str, images: &[Image]) -> Vec<String> {
    let is_other = |holder: &String| holder != name && cluster.node(holder).is_some();
    let is_lost =
        |blob: &BlobEntry| blob.holders.contains(name) && !blob.holders.iter().any(is_other);
    let lost = images
        .iter()
        .filter(|image| image.status.blobs.values().any(is_lost));
    lost.filter_map(Image::name)
        .map(|image| image.to_string())
        .collect()
}

/// Returns a warning if two voters remain without `server`.
pub fn two_servers_warning(cluster: &Cluster, server: &MemberInfo) -> Option<&'static str> {
    let voters = cluster
        .members
        .iter()
        .filter(|member| member.id != server.id && is_voter(member));
    (voters.count() == 2)
        .then_some("a cluster of two servers stops if either fails; add a third one")
}

/// Returns the warning for a node that is removed with `--dead`.
pub fn uncleaned_host_warning(name: &str, is_server: bool) -> String {
    let keys = if is_server {
        ". Its disk has the keys of the cluster: see `orlop key rotate`"
    } else {
        ""
    };
    format!(
        "the host was not cleaned; if it returns, run `orlop node remove {name} --ssh DESTINATION`{keys}"
    )
}

/// Returns the plan for the last host.
pub fn last_host_plan(name: &str) -> Plan {
    let node = Object::new(Node::KIND, "", name);
    let mut plan = Plan::default();
    plan.interruptions.push(Impact::new(&node, "all pods stop"));
    plan.data_loss.push(Impact::new(
        &node,
        "the cluster is deleted, but not the files of volumes",
    ));
    plan.steps.push(Step::new(
        Action::Uninstall,
        node,
        "uninstall orlop from the host".to_owned(),
    ));
    plan
}

// === impl Removal ===

impl Removal<'_> {
    /// Returns the plan, with the steps in the order in which they are taken.
    pub fn plan(&self, cluster: &Cluster) -> Plan {
        let name = self.name;
        let node = Object::new(Node::KIND, "", name);
        let mut plan = Plan::default();

        for image in self.images {
            let message = format!("copy image {image} to other nodes");
            plan.steps.push(Step::new(
                Action::Copy,
                Object::new("Image", "", image),
                message,
            ));
        }
        if let Some(pods) = self.evicted {
            plan.steps.push(Step::new(
                Action::Cordon,
                node.clone(),
                format!("cordon {node}"),
            ));
            for pod in pods {
                let namespace = text_at(pod, "/metadata/namespace");
                let pod = Object::new(Pod::KIND, namespace, text_at(pod, "/metadata/name"));
                let message = format!("evict {pod} in namespace {namespace}");
                plan.steps.push(Step::new(Action::Evict, pod, message));
            }
        }

        if let Some(server) = self.server {
            let object = Object::new("Server", "", &server.name);
            plan.steps.push(Step::new(
                Action::Delete,
                object,
                format!("remove server {}", server.name),
            ));
            plan.warnings
                .extend(two_servers_warning(cluster, server).map(str::to_owned));
        }
        if self.is_installed {
            let message = "uninstall orlop from the host".to_owned();
            plan.steps
                .push(Step::new(Action::Uninstall, node.clone(), message));
        }
        if cluster.node(name).is_some() {
            plan.steps.push(Step::new(
                Action::Delete,
                node.clone(),
                format!("delete {node}"),
            ));
        }

        for key in self.abandoned {
            let claim = Object::with_key(PersistentVolumeClaim::KIND, key);
            plan.interruptions.push(Impact::new(
                &claim,
                "pods that use it cannot start any more",
            ));
            let reason = format!("only node {name} has its volume, whose files stay on the host");
            plan.data_loss.push(Impact::new(&claim, &reason));
        }
        for image in self.lost_images {
            let reason = format!("only node {name} has some of its content");
            plan.data_loss
                .push(Impact::new(&Object::new("Image", "", image), &reason));
        }
        if self.is_dead {
            plan.warnings
                .push(uncleaned_host_warning(name, self.server.is_some()));
        }
        plan
    }
}
