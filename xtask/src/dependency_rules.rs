//! Checks which crates a crate must not depend on, and which functions and types core crates must not use.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use cargo_metadata::{DependencyKind, Metadata, MetadataCommand, PackageId};

use crate::layers;
use crate::sources::{self, Source};

/// Crates that core crates, `api`, `cri` and `oci` must not depend on: async runtimes, network and process libraries.
const BANNED_CRATES: &[&str] = &[
    "tokio",
    "async-std",
    "smol",
    "mio",
    "polling",
    "socket2",
    "hyper",
    "tonic",
    "axum",
    "tower-http",
    "kube-client",
    "reqwest",
    "rustls",
    "tokio-rustls",
    "tungstenite",
    "rtnetlink",
    "netlink-sys",
    "nix",
    "rustix",
    "libcontainer",
    "proto",
    "atomic-file",
    "hostfs",
    "hostnet",
    "runtime",
    "image-store",
    "pod-network",
];

/// Names that core crates must not use, with the reason.
const BANNED_NAMES: &[(&str, &str)] = &[
    ("::now(", "pass the time as an argument"),
    ("SystemTime", "pass the time as an argument"),
    (
        "thread_rng",
        "pass the random number generator as an argument",
    ),
    (
        "rand::rng(",
        "pass the random number generator as an argument",
    ),
    (
        "rand::random",
        "pass the random number generator as an argument",
    ),
    ("new_v4", "pass IDs as arguments"),
    ("std::fs", "access files in the crate around the core"),
    (
        "std::process",
        "start processes in the crate around the core",
    ),
    ("std::thread", "start threads in the crate around the core"),
    ("TcpStream", "use sockets in the crate around the core"),
    ("TcpListener", "use sockets in the crate around the core"),
    ("UdpSocket", "use sockets in the crate around the core"),
    ("HashMap", "its order is random; use BTreeMap"),
    ("HashSet", "its order is random; use BTreeSet"),
];

/// Crates that must not depend on each other, because they communicate only through API objects.
/// So a change to a controller, for example, does not recompile the API server.
const ISOLATED_CRATES: &[&str] = &["apiserver", "scheduler", "controller", "nodeagent", "proxy"];

/// Crates that must not depend on another crate of this workspace, with the reason.
const BOUNDARIES: &[(&str, &str, &str)] = &[
    ("store-core", "api", "the store knows no Kubernetes objects"),
    ("store", "api", "the store knows no Kubernetes objects"),
    (
        "runtime",
        "api",
        "the container runtime knows no Kubernetes objects",
    ),
    (
        "runtime",
        "k8s-openapi",
        "the container runtime, its images and its network know no Kubernetes objects",
    ),
    (
        "oci",
        "k8s-openapi",
        "the formats of images know no Kubernetes objects",
    ),
    (
        "image-store",
        "pod-network",
        "images can be used without a pod network",
    ),
    (
        "pod-network",
        "image-store",
        "the pod network can be used without images",
    ),
    (
        "nodeagent",
        "runtime",
        "the node agent uses container runtimes through the crate cri",
    ),
    (
        "nodeagent",
        "image-store",
        "the node agent uses images through the crate cri",
    ),
    (
        "nodeagent",
        "pod-network",
        "the container runtime connects pods to the network",
    ),
];

/// Crates of this workspace that need Linux. The clients in `cli/` must not depend on them.
const LINUX_CRATES: &[&str] = &["hostfs", "hostnet", "store", "apiserver", "config"];

/// Crates of the control plane, and `explain-core`, which depends on all its cores. `store-core` is not among them: it
/// has the format of backups, which clients read.
const CONTROL_PLANE_CRATES: &[&str] = &[
    "apiserver",
    "apiserver-core",
    "store",
    "scheduler",
    "scheduler-core",
    "controller",
    "controller-core",
    "explain-core",
];

/// Crates that every node runs. They must depend neither on the control plane nor on the clients in `cli/`.
const NODE_CRATES: &[&str] = &["agent-process", "config", "upgrade"];

/// Crates that must be free of I/O although their names do not end with `-core`.
const OTHER_CORES: &[&str] = &[
    "admin-types",
    "api",
    "api-typed",
    "command-plan",
    "compose-model",
    "cri",
    "explain-types",
    "formats",
    "oci",
];

/// Returns all violations, one line each.
pub fn check() -> Result<Vec<String>> {
    let metadata = metadata()?;
    let mut violations = layers::check(&metadata)?;
    violations.extend(check_dependencies(&metadata)?);
    violations.extend(check_names(&metadata, &sources::all(&["rs"])?)?);
    violations.extend(check_import_names(&metadata));
    Ok(violations)
}

/// Returns all packages of the workspace and their dependencies.
pub fn metadata() -> Result<Metadata> {
    MetadataCommand::new()
        .manifest_path(sources::root().join("Cargo.toml"))
        // Without this filter, cargo downloads dependencies of other platforms.
        .other_options(["--locked", "--filter-platform=host-tuple"].map(str::to_owned))
        .exec()
        .context("cargo metadata")
}

/// Whether a package of this workspace must be free of I/O.
pub fn is_core(name: &str) -> bool {
    OTHER_CORES.contains(&name) || name.ends_with("-core")
}

/// Checks that each crate of the workspace is imported under the name of its package.
fn check_import_names(metadata: &Metadata) -> Vec<String> {
    let mut violations = Vec::new();
    for package in metadata.workspace_packages() {
        let name = &package.name;
        for target in &package.targets {
            if target.is_lib() && target.name != name.replace('-', "_") {
                violations.push(format!("{name}: remove `name` from the section [lib]"));
            }
        }
        for dependency in &package.dependencies {
            if dependency.path.is_some() && dependency.rename.is_some() {
                violations.push(format!("{name}: must not rename {}", dependency.name));
            }
        }
    }
    violations
}

fn check_dependencies(metadata: &Metadata) -> Result<Vec<String>> {
    let resolve = metadata
        .resolve
        .as_ref()
        .context("cargo metadata returned no dependency graph")?;
    let names: BTreeMap<&PackageId, &str> = metadata
        .packages
        .iter()
        .map(|package| (&package.id, package.name.as_str()))
        .collect();
    let edges: BTreeMap<&PackageId, Vec<&PackageId>> = resolve
        .nodes
        .iter()
        .map(|node| {
            let normal = node.deps.iter().filter(|dep| {
                dep.dep_kinds
                    .iter()
                    .any(|kind| kind.kind == DependencyKind::Normal)
            });
            (&node.id, normal.map(|dep| &dep.pkg).collect())
        })
        .collect();
    let clients = clients(metadata);
    let mut violations = Vec::new();
    for member in &metadata.workspace_members {
        let name = names[member];
        let dependencies = transitive_dependencies(member, &edges);
        let dependencies: BTreeSet<&str> = dependencies
            .iter()
            .filter_map(|id| names.get(id).copied())
            .collect();
        violations.extend(check_control_plane(name, &dependencies, &clients));

        let is_client = clients.contains(name);
        for dependency in dependencies {
            violations.extend(check_dependency(name, dependency, is_client));
        }
    }
    Ok(violations)
}

/// Returns the violation if the crate `name` must not depend on `dependency`, even indirectly.
fn check_dependency(name: &str, dependency: &str, is_client: bool) -> Option<String> {
    let violation = format!("must not depend on {dependency}");
    if is_client && LINUX_CRATES.contains(&dependency) {
        return Some(format!("{name}: a client {violation}, which needs Linux"));
    }
    if is_core(name) && BANNED_CRATES.contains(&dependency) {
        return Some(format!(
            "{name}: a core crate {violation} (see cargo tree -p {name})"
        ));
    }

    for &(user, forbidden, reason) in BOUNDARIES {
        if user == name && forbidden == dependency {
            return Some(format!("{name}: {violation}: {reason}"));
        }
    }

    let component = name.trim_end_matches("-core");
    let used_component = dependency.trim_end_matches("-core");
    // Replicas are placed by the scheduler's rules (ADR 101).
    let shares_rules = component == "controller" && dependency == "scheduler-core";
    if component != used_component
        && !shares_rules
        && ISOLATED_CRATES.contains(&component)
        && ISOLATED_CRATES.contains(&used_component)
    {
        return Some(format!(
            "{name}: {violation}; they communicate only through API objects"
        ));
    }
    None
}

/// Returns the names of the crates in `cli/`.
fn clients(metadata: &Metadata) -> BTreeSet<&str> {
    let dir = metadata.workspace_root.join("cli");
    let packages = metadata.workspace_packages().into_iter();
    packages
        .filter(|package| package.manifest_path.starts_with(&dir))
        .map(|package| package.name.as_str())
        .collect()
}

/// Checks that a client or a crate of nodes does not link the control plane, and that the latter links no client.
fn check_control_plane(
    name: &str,
    dependencies: &BTreeSet<&str>,
    clients: &BTreeSet<&str>,
) -> Vec<String> {
    let runs_on_nodes = NODE_CRATES.contains(&name);
    if !runs_on_nodes && !clients.contains(name) {
        return Vec::new();
    }

    let is_forbidden = |other: &str| {
        CONTROL_PLANE_CRATES.contains(&other) || (runs_on_nodes && clients.contains(other))
    };
    let forbidden = dependencies.iter().filter(|other| is_forbidden(other));
    forbidden
        .map(|other| format!("{name}: must not depend on {other}; move what both need to api/"))
        .collect()
}

fn transitive_dependencies<'a>(
    start: &'a PackageId,
    edges: &BTreeMap<&'a PackageId, Vec<&'a PackageId>>,
) -> BTreeSet<&'a PackageId> {
    let mut found = BTreeSet::new();
    let mut queue = vec![start];
    while let Some(id) = queue.pop() {
        for next in edges.get(id).into_iter().flatten() {
            if found.insert(*next) {
                queue.push(next);
            }
        }
    }
    found
}

/// Finds the [`BANNED_NAMES`] in the code of core crates, except in their tests.
fn check_names(metadata: &Metadata, files: &[Source]) -> Result<Vec<String>> {
    let mut core_folders = Vec::new();
    for package in metadata.workspace_packages() {
        if is_core(&package.name) {
            core_folders.push(sources::package_folder(metadata, package)? + "src/");
        }
    }

    let mut violations = Vec::new();
    for file in files {
        let is_test = file.path.ends_with("/tests.rs") || file.path.contains("/tests/");
        let is_in_core = core_folders
            .iter()
            .any(|folder| file.path.starts_with(folder));
        if is_in_core && !is_test {
            violations.extend(banned_names(file));
        }
    }
    Ok(violations)
}

fn banned_names(source: &Source) -> Vec<String> {
    let matches = sources::code_lines(source).flat_map(|(number, line)| {
        BANNED_NAMES
            .iter()
            .filter(move |(name, _)| line.contains(name))
            .map(move |(name, reason)| (number, *name, *reason))
    });
    matches
        .map(|(number, name, reason)| {
            format!(
                "{}:{number}: a core crate must not use `{name}`: {reason}",
                source.path
            )
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workspace_follows_dependency_rules() {
        let violations = check().unwrap();
        assert!(violations.is_empty(), "{}", violations.join("\n"));
    }

    /// Returns the violations of the workspace after one more dependency.
    fn violations_with(metadata: &Metadata, from: &str, to: &str) -> String {
        let id = |name: &str| {
            let packages = metadata.workspace_packages();
            packages
                .into_iter()
                .find(|package| package.name.as_str() == name)
                .unwrap()
                .id
                .clone()
        };
        let mut changed = metadata.clone();
        let nodes = &mut changed.resolve.as_mut().unwrap().nodes;
        let node = nodes.iter_mut().find(|node| node.id == id(from)).unwrap();

        let normal = node
            .deps
            .iter()
            .find(|dep| dep.dep_kinds[0].kind == DependencyKind::Normal);
        let mut added = normal.unwrap().clone();
        added.pkg = id(to);
        node.deps.push(added);
        check_dependencies(&changed).unwrap().join("\n")
    }

    #[test]
    fn reports_control_plane_in_clients_and_on_nodes() {
        let metadata = metadata().unwrap();
        let check = |from: &str, to: &str, expected: &str| {
            let violations = violations_with(&metadata, from, to);
            assert!(violations.contains(expected), "{violations}");
        };

        check(
            "web",
            "explain-core",
            "web: must not depend on explain-core;",
        );
        check(
            "explain-types",
            "apiserver-core",
            "deploy: must not depend on apiserver-core;",
        );
        check(
            "agent-process",
            "apiserver",
            "agent-process: must not depend on apiserver;",
        );
        check(
            "registry",
            "controller-core",
            "apiserver: must not depend on controller-core;",
        );
        check("config", "kubectl", "upgrade: must not depend on kubectl;");
        check(
            "admin-types",
            "atomic-file",
            "admin-types: a core crate must not depend on atomic-file",
        );
        assert_eq!(violations_with(&metadata, "server-process", "web"), "");
    }

    #[test]
    fn reports_banned_name_in_core() {
        let source = Source {
            path: "scheduler/core/src/queue.rs".to_owned(),
            text: "fn f() { let t = Timestamp::now(); }\n// SystemTime in a comment\n".to_owned(),
        };
        assert_eq!(
            check_names(&metadata().unwrap(), &[source]).unwrap(),
            [
                "scheduler/core/src/queue.rs:1: a core crate must not use `::now(`: pass the time as an argument"
            ]
        );
    }

    #[test]
    fn allows_banned_names_outside_of_core_code() {
        let other = Source {
            path: "scheduler/src/lib.rs".to_owned(),
            text: "Timestamp::now();".to_owned(),
        };
        let test = Source {
            path: "api/src/quantity.rs".to_owned(),
            text: "#[cfg(test)]\nmod tests { use std::collections::HashMap; }".to_owned(),
        };
        let violations = check_names(&metadata().unwrap(), &[other, test]).unwrap();
        assert!(violations.is_empty());
    }
}
