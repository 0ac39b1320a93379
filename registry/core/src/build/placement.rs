//! Chooses the nodes on which the pod of a build may run.

use std::collections::BTreeMap;

use oci::ImageName;
use serde_json::Value;

use super::Build;
use crate::placement::EXTERNAL_RUNTIME;

/// Label of a node with its architecture.
pub(super) const ARCHITECTURE_LABEL: &str = "kubernetes.io/arch";
/// Label of a build host, and key of the taint that keeps other pods away from it. A node cannot give itself this label,
/// so it cannot attract builds and their secrets.
pub const BUILD_HOST: &str = "node-role.kubernetes.io/build";
/// Start of the keys of the taints for conditions of a node. No build tolerates them.
const CONDITION_TAINTS: &str = "node.kubernetes.io/";
/// First version of Linux whose overlayfs works on ID-mapped mounts.
const MIN_USER_NAMESPACE_KERNEL: (u32, u32) = (5, 19);
/// Maximum number of nodes that a pod names.
const MAX_NODES: usize = 100;

/// What a build needs to know of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BuildNode {
    /// Name of the node.
    pub name: String,
    /// Its architecture, such as `arm64`.
    pub architecture: String,
    /// Whether it is neither down nor cordoned, and has no taint but [`BUILD_HOST`].
    pub is_usable: bool,
    /// Whether it has the label [`BUILD_HOST`].
    pub is_build_host: bool,
    /// Keys of its taints, except those that are only a preference.
    pub taints: Vec<String>,
    /// Whether its agent is not connected, or it is not ready.
    pub is_down: bool,
    /// Whether it runs pods with `hostUsers: false`.
    pub has_user_namespaces: bool,
    /// Whether it has an external kubelet, and so no builder.
    pub is_external: bool,
}

/// What the user asks for.
#[derive(Debug, Clone, Copy, Default)]
pub struct Constraints<'a> {
    /// `--node`.
    pub node: Option<&'a str>,
    /// Architecture of `--platform`.
    pub architecture: Option<&'a str>,
    /// First name of the image.
    pub image: Option<&'a ImageName>,
}

/// Constraints for the scheduler.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Placement {
    /// Architecture of the node, and so of the image.
    pub architecture: String,
    /// The allowed nodes. Empty if all nodes of the architecture are.
    pub nodes: Vec<String>,
    /// The node that has built the repository last, or else any image of the namespace. It has the cache.
    pub preferred: Option<String>,
    /// Whether the pod has a user namespace.
    pub has_user_namespace: bool,
    /// Keys of the taints that the pod tolerates.
    pub tolerated: Vec<String>,
    /// Whether the architecture has build hosts, but none is usable.
    pub lacks_build_host: bool,
}

/// Why no node can run a build.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct PlacementError(String);

// === impl Placement ===

impl Placement {
    /// Returns whether the pod tolerates a taint that is not meant for builds.
    pub fn tolerates_other_taints(&self) -> bool {
        self.tolerated.iter().any(|key| key != BUILD_HOST)
    }
}

// === impl BuildNode ===

impl BuildNode {
    /// Reads a Node. Returns `None` if it has no architecture, and so no agent.
    pub fn read(node: &Value, connected: &[String]) -> Option<Self> {
        let name = node["metadata"]["name"].as_str()?;
        let status = &node["status"];
        let mut handlers = status["runtimeHandlers"].as_array().into_iter().flatten();
        let default_handler =
            handlers.find(|handler| handler["name"].as_str().unwrap_or_default().is_empty());
        let kernel = status["nodeInfo"]["kernelVersion"]
            .as_str()
            .and_then(kernel_version);
        let runtime = status["nodeInfo"]["containerRuntimeVersion"].as_str();
        let mut conditions = status["conditions"].as_array().into_iter().flatten();
        let is_down = !connected.iter().any(|node| node == name)
            || conditions
                .any(|condition| condition["type"] == "Ready" && condition["status"] != "True");
        let taints = node["spec"]["taints"].as_array().into_iter().flatten();
        let taints = taints.filter(|taint| taint["effect"] != "PreferNoSchedule");
        let taints: Vec<String> = taints
            .filter_map(|taint| taint["key"].as_str())
            .map(str::to_owned)
            .collect();
        Some(Self {
            name: name.to_owned(),
            architecture: node["metadata"]["labels"][ARCHITECTURE_LABEL]
                .as_str()?
                .to_owned(),
            is_usable: node["spec"]["unschedulable"] != true
                && !is_down
                && taints.iter().all(|key| key == BUILD_HOST),
            is_build_host: !node["metadata"]["labels"][BUILD_HOST].is_null(),
            taints,
            is_down,
            is_external: runtime.is_some_and(|runtime| runtime.starts_with(EXTERNAL_RUNTIME)),
            has_user_namespaces: default_handler
                .is_some_and(|handler| handler["features"]["userNamespaces"] == true)
                && kernel.is_none_or(|version| version >= MIN_USER_NAMESPACE_KERNEL),
        })
    }
}

fn kernel_version(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

/// Returns where a build may run. `earlier` are the Builds of its namespace.
pub fn place(
    nodes: &[BuildNode],
    earlier: &[Build],
    constraints: Constraints<'_>,
) -> Result<Placement, PlacementError> {
    let named = nodes
        .iter()
        .filter(|node| constraints.node.is_none_or(|name| node.name == name));
    let (external, named): (Vec<&BuildNode>, Vec<_>) = named.partition(|node| node.is_external);
    if named.is_empty() {
        return Err(PlacementError(match constraints.node {
            Some(name) if !external.is_empty() => {
                format!(
                    "node {name} has an external kubelet, which runs no builds; choose another --node"
                )
            }
            Some(name) => {
                format!("node {name:?} does not exist; `orlop get nodes` lists the nodes")
            }
            None => "the cluster has no node that could run a build; join one with `orlop agent`"
                .to_owned(),
        }));
    }
    // The image is for the nodes that run applications.
    let for_applications = narrowed(named.clone(), |node| {
        !node.taints.iter().any(|key| key == BUILD_HOST)
    });
    let architecture = constraints
        .architecture
        .unwrap_or_else(|| most_common_architecture(&for_applications));
    let candidates: Vec<_> = named
        .iter()
        .copied()
        .filter(|node| node.architecture == architecture)
        .collect();
    if candidates.is_empty() {
        let subject = constraints
            .node
            .map_or("the nodes have".to_owned(), |name| {
                format!("node {name} has")
            });
        let available = Vec::from_iter(count_architectures(&named).into_keys()).join(", ");
        return Err(PlacementError(format!(
            "cannot build for {architecture}: builds are not emulated, and {subject} only {available}; choose another \
             --platform, or use a node with that architecture"
        )));
    }
    if let Some(name) = constraints.node
        && candidates.iter().all(|node| node.is_down)
    {
        return Err(PlacementError(format!(
            "node {name} is not connected or not ready; `orlop why node/{name}` says why; or choose another --node"
        )));
    }
    let tolerated = match (constraints.node, candidates.first()) {
        (Some(_), Some(node)) => node
            .taints
            .iter()
            .filter(|key| !key.starts_with(CONDITION_TAINTS))
            .cloned()
            .collect(),
        _ => vec![BUILD_HOST.to_owned()],
    };

    // If no node is usable at the moment, the scheduler says why the pod waits.
    let has_build_host = candidates.iter().any(|node| node.is_build_host);
    let usable = narrowed(narrowed(candidates, |node| node.is_usable), |node| {
        node.is_build_host
    });
    let lacks_build_host = has_build_host && !usable.iter().any(|node| node.is_build_host);
    let mut allowed = narrowed(usable, |node| node.has_user_namespaces);
    let caches = earlier.iter().filter_map(|build| {
        let is_related = constraints
            .image
            .is_some_and(|image| has_repository(build, image));
        Some((
            is_related,
            build.status.start_time?,
            build.status.node.as_ref()?,
        ))
    });
    let preferred = caches
        .filter(|(.., name)| allowed.iter().any(|node| node.name == **name))
        .max();
    let preferred = preferred.map(|(.., name)| name.clone());
    let has_user_namespace = allowed.iter().all(|node| node.has_user_namespaces);
    let of_architecture = nodes
        .iter()
        .filter(|node| node.architecture == architecture);
    if constraints.node.is_none() && allowed.len() == of_architecture.count() {
        allowed.clear();
    }
    allowed.sort_by_key(|node| Some(&node.name) != preferred.as_ref());
    let nodes = allowed
        .iter()
        .take(MAX_NODES)
        .map(|node| node.name.clone())
        .collect();
    Ok(Placement {
        architecture: architecture.to_owned(),
        nodes,
        preferred,
        has_user_namespace,
        tolerated,
        lacks_build_host,
    })
}

fn has_repository(build: &Build, image: &ImageName) -> bool {
    let mut names = build
        .spec
        .tags
        .iter()
        .filter_map(|tag| tag.parse::<ImageName>().ok());
    names.any(|name| name.repository == image.repository)
}

/// Returns the nodes with a property, or all if none has it.
fn narrowed(mut nodes: Vec<&BuildNode>, property: fn(&BuildNode) -> bool) -> Vec<&BuildNode> {
    if nodes.iter().any(|node| property(node)) {
        nodes.retain(|node| property(node));
    }
    nodes
}

fn count_architectures<'a>(nodes: &[&'a BuildNode]) -> BTreeMap<&'a str, usize> {
    let mut counts = BTreeMap::new();
    for node in nodes {
        *counts.entry(node.architecture.as_str()).or_default() += 1;
    }
    counts
}

/// Counts all nodes, so that the platform of images does not change while some are down. Of equals, the first name wins.
fn most_common_architecture<'a>(nodes: &[&'a BuildNode]) -> &'a str {
    count_architectures(nodes)
        .into_iter()
        .rev()
        .max_by_key(|(_, count)| *count)
        .map_or("", |(name, _)| name)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Parses nodes such as `a:arm64 b:amd64:down c:amd64:old`.
    fn nodes(text: &str) -> Vec<BuildNode> {
        let node = |text: &str| {
            let parts: Vec<_> = text.split(':').collect();
            let kernel = if parts.contains(&"old") {
                "5.15.0-1-generic"
            } else {
                "6.1-rc1"
            };
            let ready = if parts.contains(&"unready") {
                "False"
            } else {
                "True"
            };
            let mut node = json!({"metadata": {"name": parts[0], "labels": {ARCHITECTURE_LABEL: parts[1]}},
                "status": {"conditions": [{"type": "Ready", "status": ready}], "nodeInfo": {"kernelVersion": kernel},
                    "runtimeHandlers": [{"features": {"userNamespaces": !parts.contains(&"unable")}}]}});
            if parts.contains(&"external") {
                node["status"]["nodeInfo"]["containerRuntimeVersion"] =
                    json!("containerd://1.6.20");
            }
            if parts.contains(&"builds") {
                node["metadata"]["labels"][BUILD_HOST] = json!("");
            }
            let taints = [
                ("reserved", BUILD_HOST),
                ("db", "dedicated"),
                ("full", "node.kubernetes.io/disk-pressure"),
            ];
            let taints = taints.iter().filter(|(part, _)| parts.contains(part));
            node["spec"]["taints"] = taints
                .map(|(_, key)| json!({"key": key, "effect": "NoSchedule"}))
                .collect();
            let connected = if parts.contains(&"down") {
                Vec::new()
            } else {
                vec![parts[0].to_owned()]
            };
            BuildNode::read(&node, &connected).unwrap()
        };
        text.split_whitespace().map(node).collect()
    }

    #[track_caller]
    fn check(cluster: &str, node: Option<&str>, architecture: Option<&str>, expected: &str) {
        let found = match place(
            &nodes(cluster),
            &[],
            Constraints {
                node,
                architecture,
                image: None,
            },
        ) {
            Ok(it) => {
                format!(
                    "{} [{}] isolated={}",
                    it.architecture,
                    it.nodes.join(" "),
                    it.has_user_namespace
                )
            }
            Err(error) => error.to_string(),
        };
        assert!(found.contains(expected), "{found}");
    }

    #[test]
    fn architecture_defaults_to_that_of_most_nodes() {
        check(
            "a:amd64 b:arm64 c:arm64:down",
            None,
            None,
            "arm64 [b] isolated=true",
        );
        check("a:arm64 b:amd64", None, None, "amd64 [] isolated=true");
        check("a:arm64 b:amd64", Some("a"), None, "arm64 [a]");
        check("a:arm64 b:amd64", None, Some("arm64"), "arm64 []");
    }

    #[test]
    fn nodes_with_user_namespaces_come_first() {
        check(
            "a:amd64:old b:amd64 c:amd64:unable",
            None,
            None,
            "[b] isolated=true",
        );
        check("a:amd64:old b:amd64:down", None, None, "[a] isolated=false");
        check("a:amd64:down", None, None, "[] isolated=true");
    }

    #[test]
    fn external_kubelet_runs_no_builds() {
        check("a:amd64:external b:amd64", None, None, "[b]");
        check(
            "a:amd64:external b:amd64",
            Some("a"),
            None,
            "has an external kubelet",
        );
    }

    #[test]
    fn usable_build_hosts_come_first() {
        check("a:amd64 b:amd64:builds:reserved", None, None, "[b]");
        check("a:amd64 b:amd64:builds", Some("a"), None, "[a]");
        check("a:arm64 b:amd64:builds:reserved", None, None, "arm64 []");
        for (state, is_lacking) in [
            ("reserved", false),
            ("down", true),
            ("full", true),
            ("db", true),
        ] {
            let nodes = nodes(&format!("a:amd64 b:amd64:builds:{state}"));
            let placement = place(&nodes, &[], Constraints::default()).unwrap();
            assert_eq!(placement.lacks_build_host, is_lacking, "{state}");
            assert_eq!(
                placement.nodes,
                [if is_lacking { "a" } else { "b" }],
                "{state}"
            );
        }
    }

    #[test]
    fn only_a_named_node_has_its_taints_tolerated() {
        let placement = |node| {
            let constraints = Constraints {
                node,
                ..Constraints::default()
            };
            place(&nodes("a:amd64:db:full b:amd64"), &[], constraints).unwrap()
        };
        assert_eq!(placement(Some("a")).tolerated, ["dedicated"]);
        assert_eq!(placement(None).tolerated, [BUILD_HOST]);
        let needs_caller =
            [Some("a"), Some("b"), None].map(|node| placement(node).tolerates_other_taints());
        assert_eq!(needs_caller, [true, false, false]);
    }

    #[test]
    fn impossible_constraints_are_refused() {
        check("", None, None, "no node");
        check(
            "a:amd64 b:amd64:down",
            Some("b"),
            None,
            "node b is not connected or not ready",
        );
        check(
            "a:amd64 b:amd64:unready",
            Some("b"),
            None,
            "node b is not connected or not ready",
        );
        check("a:amd64", Some("b"), None, "node \"b\" does not exist");
        check(
            "a:amd64 b:arm64",
            None,
            Some("riscv64"),
            "the nodes have only amd64, arm64",
        );
        check(
            "a:amd64 b:arm64",
            Some("a"),
            Some("arm64"),
            "node a has only amd64",
        );
    }

    #[test]
    fn last_allowed_node_of_the_repository_or_the_namespace_is_preferred() {
        let build = |(second, node): (i64, &str)| {
            let mut build = Build::default();
            build.status.start_time = jiff::Timestamp::from_second(second).ok();
            build.status.node = Some(node.to_owned());
            build.spec.tags = vec![format!("cluster.local/shop/built-on-{node}:v1")];
            build
        };
        let earlier = [(2, "a"), (3, "c"), (1, "b")].map(build);
        for (repository, expected) in [("other", "a"), ("built-on-b", "b"), ("built-on-c", "a")] {
            let image = ImageName::new("shop", repository).unwrap();
            let constraints = Constraints {
                image: Some(&image),
                ..Constraints::default()
            };
            let placement =
                place(&nodes("a:amd64 b:amd64 c:arm64"), &earlier, constraints).unwrap();
            assert_eq!(
                placement.preferred.as_deref(),
                Some(expected),
                "{repository}"
            );
        }
    }
}
