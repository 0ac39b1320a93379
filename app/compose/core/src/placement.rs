//! Nodes of a workload: constraints, and one node for the services that share files.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use api::component::json::pod_resources;
use api::component::platform::go_arch;
use api::component::resources::{ResourceKind, is_extended};
use api::component::storage::SELECTED_NODE;
use api_typed::annotations::SAME_NODE_AS;
use api_typed::app::{APP_LABEL, Location};
use api_typed::component::amounts;
use api_typed::node::{is_node_ready, taints};
use api_typed::object::Object as _;
use compose_model::Service;
use k8s_openapi::api::core::v1::Node;
use serde_json::json;

use crate::anonymous;
use crate::context::{Context, Key, prune};
use crate::mounts::claim_volume;
use crate::names::object_name;
use crate::storage::CLAIM;
use crate::template::{PREFERRED, REQUIRED, Template};
use crate::workload::{Kind, Workload, Workloads};

/// Label of a pod with claims, whose value is one of them. Pods with the same value are on one
/// node.
const VOLUME_GROUP: &str = "app.orlop.dev/volume-group";
pub(crate) const HOSTNAME: &str = "kubernetes.io/hostname";
const ARCHITECTURE: &str = "kubernetes.io/arch";
const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";
const CHOOSE_NODE: &str = "deploy.placement.constraints: [node.hostname == NAME]";

/// Templates by the names of their main services.
pub(crate) type Templates<'a> = BTreeMap<&'a str, Template>;

/// Condition for a label of a node.
struct Constraint {
    label: String,
    /// `None` stands for any value.
    value: Option<String>,
    is_negated: bool,
}

pub(crate) fn apply<'a>(
    cx: &mut Context<'_>,
    workloads: &Workloads<'_, 'a>,
    templates: &mut Templates<'a>,
) {
    let mut constraints = BTreeMap::new();
    for (name, template) in templates.iter_mut() {
        let Some(workload) = workloads.get(name) else {
            continue;
        };
        let own: Vec<Constraint> = workload
            .members
            .iter()
            .flat_map(|member| constraints_of(cx, member.service))
            .collect();
        for constraint in &own {
            constraint.add_to(cx, &workload.key(), template);
        }
        add_spreading(cx, workload, template);
        check_nodes(cx, workload, &own, template);
        constraints.insert(*name, own);

        if workload.kind == Kind::DaemonSet && !template.claims.is_empty() {
            let message =
                "a claim is on one node, but the service is global; mount an absolute path instead";
            cx.refuse(&workload.key().at("volumes"), message);
        }
    }

    for group in groups(workloads, templates) {
        let members = templates
            .iter_mut()
            .filter(|(name, _)| group.contains(*name));
        let members = members.filter_map(|(name, template)| Some((workloads.get(name)?, template)));
        let constraints: Vec<&Constraint> = group
            .iter()
            .filter_map(|name| constraints.get(name))
            .flatten()
            .collect();
        place_group(cx, members.collect(), &constraints);
    }
}

/// Refuses a workload that no node can run, however few other pods it has.
fn check_nodes(
    cx: &mut Context<'_>,
    workload: &Workload<'_, '_>,
    constraints: &[Constraint],
    template: &Template,
) {
    let pod = template.to_json();
    let mut requests = pod_resources(&pod, ResourceKind::Requests).desired();
    let limits = pod_resources(&pod, ResourceKind::Limits).desired();
    requests.extend(limits.into_iter().filter(|(name, _)| is_extended(name)));

    cx.requirements.needs_nodes |= !constraints.is_empty() || !requests.is_empty();
    let nodes = &cx.inputs.cluster.nodes;
    if nodes.is_empty() || workload.main.service.replicas() == 0 || workload.kind == Kind::DaemonSet
    {
        return;
    }

    let has_room = |node: &Node| {
        let allocatable = amounts(
            node.status
                .as_ref()
                .and_then(|status| status.allocatable.as_ref()),
        );
        // A new node has not reported its resources yet.
        allocatable.is_empty()
            || requests
                .iter()
                .all(|(name, amount)| allocatable.get(*name) >= Some(amount))
    };

    let allowed: Vec<&Node> = nodes
        .iter()
        .filter(|node| {
            constraints
                .iter()
                .all(|constraint| constraint.matches(node))
        })
        .collect();
    if allowed.is_empty() {
        let message = "no node meets its platform and its placement constraints; compare them with: orlop get \
                       nodes --show-labels";
        cx.refuse(&workload.key(), message);
    } else if !allowed.into_iter().any(has_room) {
        let wanted: Vec<String> = requests
            .iter()
            .map(|(name, amount)| format!("{name}={amount}"))
            .collect();
        let has_gpus = requests.keys().any(|name| is_extended(name));
        let note = if has_gpus {
            "; a node has GPUs only while their device plugin runs on it"
        } else {
            ""
        };
        let message = format!(
            "reserves {}, and none of the nodes that it may use has that much; lower its reservations, cpu_shares \
             or gpus, or add a node{note}",
            wanted.join(", ")
        );
        cx.refuse(&workload.key(), message);
    }
}

/// Returns the sets of workloads that are linked by claims or by paths of a node.
fn groups<'a>(workloads: &Workloads<'_, 'a>, templates: &Templates<'a>) -> Vec<BTreeSet<&'a str>> {
    let are_linked = |a: &Template, b: &Template| {
        let overlap =
            |x: &String, y: &String| Path::new(x).starts_with(y) || Path::new(y).starts_with(x);
        !a.claims.is_disjoint(&b.claims)
            || a.host_paths
                .iter()
                .any(|x| b.host_paths.iter().any(|y| overlap(x, y)))
    };

    let mut groups: Vec<BTreeSet<&str>> = Vec::new();
    for (name, template) in templates {
        let Some(workload) = workloads
            .get(name)
            .filter(|workload| workload.kind != Kind::DaemonSet)
        else {
            continue;
        };
        // Replicas that have only anonymous volumes can be on different nodes.
        let is_spread = anonymous::claims(workload, template).len() != 1;
        if is_spread && template.claims.is_empty() && template.host_paths.is_empty() {
            continue;
        }
        let linked = groups.extract_if(.., |group| {
            group
                .iter()
                .filter_map(|name| templates.get(name))
                .any(|other| are_linked(template, other))
        });
        let merged = linked.flatten().chain([*name]).collect();
        groups.push(merged);
    }
    groups
}

/// Puts the workloads that share files on one node.
///
/// The claims say which node that is, because they can change without a new pod. So a service that
/// joins or leaves the group changes no other pod template.
fn place_group(
    cx: &mut Context<'_>,
    members: Vec<(&Workload<'_, '_>, &mut Template)>,
    constraints: &[&Constraint],
) {
    cx.requirements.needs_nodes = true;
    let with_paths = members
        .iter()
        .find(|(_, template)| !template.host_paths.is_empty());
    let has_paths = with_paths.is_some();
    let Some(key) = with_paths
        .or(members.first())
        .map(|(workload, _)| workload.key().at("volumes"))
    else {
        return;
    };

    let mut claims: BTreeSet<String> = members
        .iter()
        .flat_map(|(_, template)| template.claims.clone())
        .collect();
    claims.extend(
        members
            .iter()
            .flat_map(|(workload, template)| anonymous::claims(workload, template)),
    );

    let fixed: BTreeSet<String> = members
        .iter()
        .filter_map(|(_, template)| fixed_node(cx, template))
        .collect();
    if fixed.len() > 1 {
        let message = format!(
            "the services that share these files are fixed to the nodes {fixed:?}; bring their files to one, and \
             give each {CHOOSE_NODE}"
        );
        return cx.refuse(&key, message);
    }

    let node = fixed
        .first()
        .cloned()
        .or_else(|| choose_node(cx, &claims, constraints));
    if let Some(node) = &node {
        check_claims(cx, &key, &claims, node);
    }
    if has_paths
        && !constraints
            .iter()
            .any(|constraint| constraint.label == HOSTNAME && !constraint.is_negated)
    {
        explain_paths(cx, &key, node.as_deref());
    }

    // Without a fixed node, the scheduler chooses one for the first new claim. An anonymous claim
    // is not among the objects yet, and follows the other volumes of its pod.
    let is_fixed = has_paths || !fixed.is_empty();
    let node = if is_fixed { node } else { None };
    let is_shared = members.len() > 1;
    let peers =
        (is_shared && claims.len() > 1).then(|| Vec::from_iter(claims.iter().cloned()).join(","));
    for claim in &claims {
        if is_shared && let Some((object, _)) = cx.objects.get_mut(&(CLAIM.1, claim.clone())) {
            object["metadata"]["annotations"][SELECTED_NODE] = json!(node);
            object["metadata"]["annotations"][SAME_NODE_AS] = json!(peers);
            prune(object);
        }
    }

    for (_, template) in members {
        let was_there = previous_node(cx, template) == node.as_deref();
        if node.is_some() && (!template.host_paths.is_empty() || (has_paths && was_there)) {
            template.set(cx, &key, &["nodeSelector", HOSTNAME], json!(node));
        }
        join_group(cx, &claims, peers.is_some(), template);
    }
}

/// Adds the pod affinity that volumes need which any node can attach, but only one at a time.
/// `has_peers` tells whether the group has several workloads and several claims.
fn join_group(
    cx: &Context<'_>,
    claims: &BTreeSet<String>,
    has_peers: bool,
    template: &mut Template,
) {
    let Some(first) = template.claims.first() else {
        return;
    };
    // Another value would replace the pods.
    let previous = template
        .previous(cx)
        .and_then(|owner| owner.pod_label(VOLUME_GROUP));
    let claim = claims
        .iter()
        .find(|claim| previous == Some(object_name(claim).as_str()))
        .unwrap_or(first)
        .clone();

    let (name, source) = claim_volume(&claim);
    let labels = json!({APP_LABEL: cx.options.name, VOLUME_GROUP: name});
    let term = json!({"labelSelector": {"matchLabels": labels}, "topologyKey": HOSTNAME});
    template.push(&["affinity", "podAffinity", REQUIRED], term);
    template
        .labels
        .insert(VOLUME_GROUP.to_owned(), name.clone());
    template.volumes.insert(name, source);

    // The preference of a running pod also attracts the pods that it selects.
    if has_peers {
        let values: Vec<String> = claims.iter().map(|claim| object_name(claim)).collect();
        let expression = json!({"key": VOLUME_GROUP, "operator": "In", "values": values});
        let term =
            json!({"labelSelector": {"matchExpressions": [expression]}, "topologyKey": HOSTNAME});
        template.push(
            &["affinity", "podAffinity", PREFERRED],
            json!({"weight": 100, "podAffinityTerm": term}),
        );
    }
}

/// Returns the node that a constraint names, or else the node whose paths a workload has had.
fn fixed_node(cx: &Context<'_>, template: &Template) -> Option<String> {
    if let Some(node) = template.spec["nodeSelector"][HOSTNAME].as_str() {
        return Some(node.to_owned());
    }
    if template.host_paths.is_empty() {
        return None;
    }
    previous_node(cx, template).map(str::to_owned)
}

fn previous_node<'a>(cx: &'a Context<'_>, template: &Template) -> Option<&'a str> {
    // A renamed service is recognized by its paths.
    let has_path = |location: &Location| match location {
        Location::Host(path) => template.host_paths.contains(path),
        _ => false,
    };
    let mut owners = cx.previous.pod_owners().iter();
    let owner = match template.previous(cx) {
        Some(owner) => owner,
        None => owners.find(|owner| owner.locations.iter().any(has_path))?,
    };

    let selector = owner.pod_spec()?.node_selector.as_ref()?;
    selector.get(HOSTNAME).map(String::as_str)
}

/// Returns a node that meets the constraints: the node of a claim, or else the oldest node that
/// takes pods.
fn choose_node(
    cx: &Context<'_>,
    claims: &BTreeSet<String>,
    constraints: &[&Constraint],
) -> Option<String> {
    let cluster = &cx.inputs.cluster;
    let is_allowed = |node: &Node| {
        constraints
            .iter()
            .all(|constraint| constraint.matches(node))
    };
    let mut of_claims = claims
        .iter()
        .filter_map(|claim| cluster.node_of_claim(claim));
    let of_claim = of_claims.find(|name| {
        cluster
            .nodes
            .iter()
            .all(|node| node.name() != *name || is_allowed(node))
    });

    let is_usable = |node: &&Node| {
        let is_open = taints(node)
            .iter()
            .all(|taint| taint.effect == "PreferNoSchedule");
        is_node_ready(node) && is_open && is_allowed(node)
    };
    let oldest = cluster
        .nodes
        .iter()
        .filter(is_usable)
        .min_by_key(|node| (node.creation_timestamp(), node.name()));
    of_claim
        .or(oldest.map(|node| node.label(HOSTNAME).unwrap_or(node.name())))
        .map(str::to_owned)
}

/// Refuses the claims whose volumes are on another node than the one that needs them.
fn check_claims(cx: &mut Context<'_>, key: &Key<'_>, claims: &BTreeSet<String>, node: &str) {
    let cluster = &cx.inputs.cluster;
    let is_elsewhere = |claim: &&String| {
        cluster
            .node_of_claim(claim)
            .is_some_and(|other| other != node)
    };
    let names = Vec::from_iter(claims.iter().filter(is_elsewhere).cloned()).join(" ");
    if names.is_empty() {
        return;
    }

    let problem = format!("the services with these volumes must run on the node {node}");
    let command = format!(
        "orlop volume move {names} -n {} --to-node {node}",
        cx.options.namespace
    );
    if cluster.volumes.is_empty() {
        // The user may not list volumes, which can have been moved since their creation.
        let message = format!(
            "{problem}, but some were created on another one; if pods stay Pending, run: {command}"
        );
        cx.warn(key, message);
    } else {
        cx.refuse(
            key,
            format!("{problem}, but some are on another one; run: {command}"),
        );
    }
}

/// Says which node has the absolute paths, if no constraint names it.
fn explain_paths(cx: &mut Context<'_>, key: &Key<'_>, node: Option<&str>) {
    let remedy = format!("choose one with {CHOOSE_NODE}");
    match node {
        Some(node) => cx.warn(
            key,
            format!("absolute paths are those of the node {node}, so the service runs only there"),
        ),
        None if cx.inputs.cluster.claims.is_some() => cx.refuse(
            key,
            format!("absolute paths are those of a node, and none was found; {remedy}"),
        ),
        None if cx.options.plain => cx.warn(
            key,
            format!("absolute paths are those of any node that gets the pod; {remedy}"),
        ),
        None => {}
    }
}

fn constraints_of(cx: &mut Context<'_>, service: &Service) -> Vec<Constraint> {
    let key = Key::of(service);
    let mut constraints = Vec::new();

    let built_for = match &service.build {
        Some(build) if build.platforms.len() == 1 => build.platforms.first(),
        _ => None,
    };
    if let Some(platform) = service.platform.as_ref().or(built_for) {
        let without_os = if platform == "linux" {
            ""
        } else {
            platform.as_str()
        };
        let (os, rest) = platform.split_once('/').unwrap_or(("linux", without_os));
        if os != "linux" {
            cx.refuse(
                &key.at("platform"),
                "nodes run Linux; write linux/amd64 or linux/arm64",
            );
        }
        let name = rest.split('/').next().filter(|name| !name.is_empty());
        constraints
            .extend(name.map(|name| Constraint::new(ARCHITECTURE, Some(go_arch(name)), false)));
    }

    for (index, text) in service
        .deploy
        .iter()
        .flat_map(|deploy| &deploy.placement.constraints)
        .enumerate()
    {
        let key = key.at("deploy").at("placement").at("constraints").at(index);
        let Some(constraint) = Constraint::parse(text) else {
            let message = "must compare node.hostname, node.role, node.platform.os, \
                node.platform.arch or node.labels.NAME with == or !=";
            cx.refuse(&key, message);
            continue;
        };
        if constraint.label == CONTROL_PLANE {
            let message = format!(
                "a manager is a node with the label {CONTROL_PLANE}; set it with orlop label node"
            );
            cx.warn(&key, message);
        }
        constraints.push(constraint);
    }
    constraints
}

fn add_spreading(cx: &mut Context<'_>, workload: &Workload<'_, '_>, template: &mut Template) {
    let selector = json!({"matchLabels": workload.selector(cx)});
    for service in workload.members.iter().map(|member| member.service) {
        let Some(placement) = service.deploy.as_ref().map(|deploy| &deploy.placement) else {
            continue;
        };
        let key = Key::of(service).at("deploy").at("placement");
        for (index, preference) in placement.preferences.iter().enumerate() {
            let Some(label) = preference.spread.strip_prefix("node.labels.") else {
                cx.refuse(
                    &key.at("preferences").at(index),
                    "must be spread: node.labels.NAME",
                );
                continue;
            };
            let constraint = json!({
                "maxSkew": 1,
                "topologyKey": label,
                "whenUnsatisfiable": "ScheduleAnyway",
                "labelSelector": selector,
            });
            template.push(&["topologySpreadConstraints"], constraint);
        }

        let key = key.at("max_replicas_per_node");
        match placement.max_replicas_per_node {
            None | Some(0) => {}
            Some(1) if !template.claims.is_empty() && service.replicas() > 1 => {
                cx.refuse(
                    &key,
                    "replicas with a claim run on one node; remove the key",
                );
            }
            Some(1) => {
                let term = json!({"labelSelector": selector, "topologyKey": HOSTNAME});
                template.push(&["affinity", "podAntiAffinity", REQUIRED], term);
            }
            Some(_) => cx.warn(
                &key,
                "is ignored unless it is 1; replicas are spread over the nodes",
            ),
        }
    }
}

// === impl Constraint ===

impl Constraint {
    fn new(label: &str, value: Option<&str>, is_negated: bool) -> Self {
        Self {
            label: label.to_owned(),
            value: value.map(str::to_owned),
            is_negated,
        }
    }

    /// Parses a constraint of Docker Swarm, such as `node.labels.disk == ssd`.
    fn parse(text: &str) -> Option<Self> {
        let is_negated = text.contains("!=");
        let (name, value) = text.split_once(if is_negated { "!=" } else { "==" })?;
        Some(match (name.trim(), value.trim()) {
            ("node.hostname", value) => Self::new(HOSTNAME, Some(value), is_negated),
            ("node.platform.os", value) => Self::new("kubernetes.io/os", Some(value), is_negated),
            ("node.platform.arch", value) => {
                Self::new(ARCHITECTURE, Some(go_arch(value)), is_negated)
            }
            ("node.role", "manager") => Self::new(CONTROL_PLANE, None, is_negated),
            ("node.role", "worker") => Self::new(CONTROL_PLANE, None, !is_negated),
            (name, value) => Self::new(name.strip_prefix("node.labels.")?, Some(value), is_negated),
        })
    }

    fn matches(&self, node: &Node) -> bool {
        let has_value = node
            .label(&self.label)
            .is_some_and(|label| self.value.as_ref().is_none_or(|value| value == label));
        has_value != self.is_negated
    }

    fn add_to(&self, cx: &mut Context<'_>, key: &Key<'_>, template: &mut Template) {
        let operator = match (&self.value, self.is_negated) {
            (Some(value), false) => {
                return template.set(cx, key, &["nodeSelector", &self.label], json!(value));
            }
            (Some(_), true) => "NotIn",
            (None, false) => "Exists",
            (None, true) => "DoesNotExist",
        };

        let required = &mut template.spec["affinity"]["nodeAffinity"][REQUIRED];
        let all = required
            .pointer("/nodeSelectorTerms/0/matchExpressions")
            .and_then(|all| all.as_array());
        let mut all = all.cloned().unwrap_or_default();
        all.push(json!({"key": self.label, "operator": operator, "values": self.value.as_slice()}));
        *required = json!({"nodeSelectorTerms": [{"matchExpressions": all}]});
    }
}
