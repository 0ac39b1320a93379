//! Nodes of a workload: constraints, and one node for the services that share files.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use api::component::platform::go_arch;
use api_typed::app::{APP_LABEL, SERVICE_LABEL};
use api_typed::node::{is_node_ready, taints};
use api_typed::object::Object as _;
use api_typed::storage::selected_node;
use compose_model::Service;
use k8s_openapi::api::core::v1::Node;
use serde_json::json;

use crate::context::{Context, Key};
use crate::mounts::claim_volume;
use crate::names::object_name;
use crate::template::Template;
use crate::workload::{Kind, Workload, Workloads};

/// Label of the pods that must be on one node because of their claims. The value is the first of these claims.
const VOLUME_GROUP: &str = "app.orlop.dev/volume-group";
const HOSTNAME: &str = "kubernetes.io/hostname";
const ARCHITECTURE: &str = "kubernetes.io/arch";
const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";

/// Templates by the names of their main services.
pub(crate) type Templates<'a> = BTreeMap<&'a str, Template>;

/// Condition for a label of a node.
struct Constraint {
    label: String,
    /// `None` stands for any value.
    value: Option<String>,
    is_negated: bool,
}

pub(crate) fn apply<'a>(cx: &mut Context<'_>, workloads: &Workloads<'_, 'a>, templates: &mut Templates<'a>) {
    let mut constraints = BTreeMap::new();
    for (name, template) in templates.iter_mut() {
        let Some(workload) = workloads.get(name) else { continue };
        let own: Vec<Constraint> =
            workload.members.iter().flat_map(|it| constraints_of(cx, it.service)).collect();
        own.iter().for_each(|constraint| constraint.add_to(cx, &workload.key(), template));
        constraints.insert(*name, own);
        add_spreading(cx, workload, template);
        if workload.kind == Kind::DaemonSet && !template.claims.is_empty() {
            let message = "a claim is on one node, but the service is global; mount an absolute path instead";
            cx.refuse(&workload.key().at("volumes"), message);
        }
    }
    for group in groups(workloads, templates) {
        let members = || group.iter().filter_map(|name| templates.get(name));
        let claims: BTreeSet<String> = members().flat_map(|it| it.claims.clone()).collect();
        let first_with_path =
            group.iter().find(|name| templates.get(*name).is_some_and(|it| !it.host_paths.is_empty()));
        let Some(key) = first_with_path
            .or(group.first())
            .and_then(|name| workloads.get(name))
            .map(|it| it.key().at("volumes"))
        else {
            continue;
        };
        let claim_node = claim_node(cx, &key, &claims);
        let node = first_with_path.and_then(|_| {
            let constraints: Vec<&Constraint> =
                group.iter().filter_map(|name| constraints.get(name)).flatten().collect();
            let labels: Vec<&String> = members().filter_map(|it| it.labels.get(SERVICE_LABEL)).collect();
            fixed_node(cx, &key, &constraints, &labels, claim_node)
        });
        for (_, template) in templates.iter_mut().filter(|(name, _)| group.contains(*name)) {
            if let Some(node) = &node {
                template.set(cx, &key, &["nodeSelector", HOSTNAME], json!(node));
            }
            if let Some(claim) = claims.first() {
                join_group(cx, claim, template);
            }
        }
    }
}

/// Returns the sets of workloads that are linked by claims or by paths of a node.
fn groups<'a>(workloads: &Workloads<'_, 'a>, templates: &Templates<'a>) -> Vec<BTreeSet<&'a str>> {
    let are_linked = |a: &Template, b: &Template| {
        let overlap = |x: &String, y: &String| Path::new(x).starts_with(y) || Path::new(y).starts_with(x);
        !a.claims.is_disjoint(&b.claims)
            || a.host_paths.iter().any(|x| b.host_paths.iter().any(|y| overlap(x, y)))
    };
    let mut groups: Vec<BTreeSet<&str>> = Vec::new();
    for (name, template) in templates {
        let is_global = workloads.get(name).is_some_and(|it| it.kind == Kind::DaemonSet);
        if is_global || (template.claims.is_empty() && template.host_paths.is_empty()) {
            continue;
        }
        let linked = groups.extract_if(.., |group| {
            group.iter().filter_map(|name| templates.get(name)).any(|other| are_linked(template, other))
        });
        let merged = linked.flatten().chain([*name]).collect();
        groups.push(merged);
    }
    groups
}

/// Keeps a pod on the node of its group.
///
/// Pod affinity alone is not enough: while no pod of the group runs, as after a Job has ended, the next one could bind its
/// new claim on another node, and a pod that needs both would never start. So all have one claim, even if they do not
/// mount it. The affinity is for volumes that any node can attach, but only one at a time.
fn join_group(cx: &Context<'_>, claim: &str, template: &mut Template) {
    let (name, source) = claim_volume(claim);
    template.volumes.insert(name, source);
    template.labels.insert(VOLUME_GROUP.to_owned(), object_name(claim));
    let labels = json!({APP_LABEL: cx.options.name, VOLUME_GROUP: object_name(claim)});
    let term = json!({"labelSelector": {"matchLabels": labels}, "topologyKey": HOSTNAME});
    template.push(&["affinity", "podAffinity", "requiredDuringSchedulingIgnoredDuringExecution"], term);
}

/// Returns the node that the existing claims of a group were created for.
fn claim_node<'a>(cx: &mut Context<'a>, key: &Key<'_>, claims: &BTreeSet<String>) -> Option<&'a str> {
    let cluster = &cx.inputs.cluster;
    let mut nodes = claims.iter().filter_map(|name| Some((name, selected_node(cluster.bound_claim(name)?)?)));
    let (first, node) = nodes.next()?;
    for (claim, other) in nodes.filter(|(_, other)| *other != node) {
        cx.warn(
            key,
            format!(
                "the claims {first} and {claim} were created on {node} and {other}, but are needed on one node; if the \
                 pods stay Pending, run: orlop volume move {claim} --to-node {node}"
            ),
        );
    }
    Some(node)
}

/// Returns the node for services that mount its paths. Once chosen, it changes only with a constraint.
fn fixed_node(
    cx: &mut Context<'_>,
    key: &Key<'_>,
    constraints: &[&Constraint],
    services: &[&String],
    claim_node: Option<&str>,
) -> Option<String> {
    if let Some(chosen) = constraints.iter().find(|it| it.label == HOSTNAME && !it.is_negated) {
        return chosen.value.clone();
    }
    cx.requirements.needs_nodes = true;
    let cluster = &cx.inputs.cluster;
    let mut previous = cluster.previous_templates().filter(|template| {
        services.iter().any(|service| template["metadata"]["labels"][SERVICE_LABEL] == service.as_str())
    });
    let previous = previous.find_map(|template| template["spec"]["nodeSelector"][HOSTNAME].as_str());
    let is_usable = |node: &&Node| {
        let is_open = taints(node).iter().all(|taint| taint.effect == "PreferNoSchedule");
        is_node_ready(node) && is_open && constraints.iter().all(|constraint| constraint.matches(node))
    };
    let oldest =
        cluster.nodes.iter().filter(is_usable).min_by_key(|node| (node.creation_timestamp(), node.name()));
    let node = previous.or(claim_node).or(oldest.map(|node| node.label(HOSTNAME).unwrap_or(node.name())));
    let remedy = "choose one with deploy.placement.constraints: [node.hostname == NAME]";
    match node {
        Some(node) => cx.warn(
            key,
            format!("absolute paths are those of the node {node}, so the service runs only there"),
        ),
        None if cluster.claims.is_some() => {
            cx.refuse(key, format!("absolute paths are those of a node, and none was found; {remedy}"))
        }
        None if cx.options.plain => {
            cx.warn(key, format!("absolute paths are those of any node that gets the pod; {remedy}"))
        }
        None => {}
    }
    node.map(str::to_owned)
}

fn constraints_of(cx: &mut Context<'_>, service: &Service) -> Vec<Constraint> {
    let key = Key::of(service);
    let mut constraints = Vec::new();
    let built_for = service.build.as_ref().map(|build| build.platforms.as_slice());
    if let Some(platform) =
        service.platform.as_ref().or(built_for.filter(|all| all.len() == 1).and_then(<[_]>::first))
    {
        let (os, rest) = platform.split_once('/').unwrap_or(if platform == "linux" {
            ("linux", "")
        } else {
            ("linux", platform)
        });
        if os != "linux" {
            cx.refuse(&key.at("platform"), "nodes run Linux; write linux/amd64 or linux/arm64");
        }
        let name = rest.split('/').next().filter(|name| !name.is_empty());
        constraints.extend(name.map(|name| Constraint::new(ARCHITECTURE, Some(go_arch(name)), false)));
    }
    for (index, text) in service.deploy.iter().flat_map(|deploy| &deploy.placement.constraints).enumerate() {
        match Constraint::parse(text) {
            Some(constraint) => {
                if constraint.label == CONTROL_PLANE {
                    let message = format!("a manager is a node with the label {CONTROL_PLANE}; set it with orlop label node");
                    cx.warn(&key.at("deploy").at("placement").at("constraints").at(index), message);
                }
                constraints.push(constraint);
            }
            None => cx.refuse(
                &key.at("deploy").at("placement").at("constraints").at(index),
                "must compare node.hostname, node.role, node.platform.os, node.platform.arch or node.labels.NAME with \
                 == or !=",
            ),
        }
    }
    constraints
}

fn add_spreading(cx: &mut Context<'_>, workload: &Workload<'_, '_>, template: &mut Template) {
    let selector = json!({"matchLabels": workload.selector(cx)});
    for service in workload.members.iter().map(|member| member.service) {
        let Some(placement) = service.deploy.as_ref().map(|deploy| &deploy.placement) else { continue };
        let key = Key::of(service).at("deploy").at("placement");
        for (index, preference) in placement.preferences.iter().enumerate() {
            let Some(label) = preference.spread.strip_prefix("node.labels.") else {
                cx.refuse(&key.at("preferences").at(index), "must be spread: node.labels.NAME");
                continue;
            };
            let constraint = json!({"maxSkew": 1, "topologyKey": label, "whenUnsatisfiable": "ScheduleAnyway", "labelSelector": selector});
            template.push(&["topologySpreadConstraints"], constraint);
        }
        let key = key.at("max_replicas_per_node");
        match placement.max_replicas_per_node {
            None | Some(0) => {}
            Some(1) if !template.claims.is_empty() && service.replicas() > 1 => {
                cx.refuse(&key, "replicas with a claim run on one node; remove the key");
            }
            Some(1) => {
                let term = json!({"labelSelector": selector, "topologyKey": HOSTNAME});
                template.push(
                    &["affinity", "podAntiAffinity", "requiredDuringSchedulingIgnoredDuringExecution"],
                    term,
                );
            }
            Some(_) => cx.warn(&key, "is ignored unless it is 1; replicas are spread over the nodes"),
        }
    }
}

// === impl Constraint ===

impl Constraint {
    fn new(label: &str, value: Option<&str>, is_negated: bool) -> Self {
        Self { label: label.to_owned(), value: value.map(str::to_owned), is_negated }
    }

    /// Parses a constraint of Docker Swarm, such as `node.labels.disk == ssd`.
    fn parse(text: &str) -> Option<Self> {
        let is_negated = text.contains("!=");
        let (name, value) = text.split_once(if is_negated { "!=" } else { "==" })?;
        Some(match (name.trim(), value.trim()) {
            ("node.hostname", value) => Self::new(HOSTNAME, Some(value), is_negated),
            ("node.platform.os", value) => Self::new("kubernetes.io/os", Some(value), is_negated),
            ("node.platform.arch", value) => Self::new(ARCHITECTURE, Some(go_arch(value)), is_negated),
            ("node.role", "manager") => Self::new(CONTROL_PLANE, None, is_negated),
            ("node.role", "worker") => Self::new(CONTROL_PLANE, None, !is_negated),
            (name, value) => Self::new(name.strip_prefix("node.labels.")?, Some(value), is_negated),
        })
    }

    fn matches(&self, node: &Node) -> bool {
        let has_value =
            node.label(&self.label).is_some_and(|it| self.value.as_ref().is_none_or(|value| value == it));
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
        let required =
            &mut template.spec["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
        let all = required.pointer("/nodeSelectorTerms/0/matchExpressions").and_then(|all| all.as_array());
        let mut all = all.cloned().unwrap_or_default();
        all.push(json!({"key": self.label, "operator": operator, "values": self.value.as_slice()}));
        *required = json!({"nodeSelectorTerms": [{"matchExpressions": all}]});
    }
}
