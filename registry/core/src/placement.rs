//! How many copies a blob needs, and which nodes get them.

use std::time::Duration;

use jiff::Timestamp;
use oci::{Digest, ImageName};

/// Number of copies of a blob.
pub const COPIES: usize = 2;

/// How long a node must be NotReady until pushes no longer need it.
pub const NOT_READY_LIMIT: Duration = Duration::from_secs(300);

/// Start of the `containerRuntimeVersion` of a node with an external kubelet. Its agent keeps blobs, but runs no builds.
pub(crate) const EXTERNAL_RUNTIME: &str = "containerd://";

/// What matters of a Node object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// Name of the node.
    pub name: String,
    /// `status.nodeInfo.containerRuntimeVersion`.
    pub runtime: String,
    /// Since when the condition `Ready` is not true.
    pub not_ready_since: Option<Timestamp>,
}

/// Whether a cluster can keep two copies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Redundancy {
    /// It has two nodes or more. These are not connected.
    Required(Vec<String>),
    /// It has only one node.
    SingleNode,
    /// All nodes but one have been NotReady for more than [`NOT_READY_LIMIT`]. These are their names.
    NodesDown(Vec<String>),
}

/// Returns whether one copy is enough.
pub fn redundancy(nodes: &[Node], connected: &[String], now: Timestamp) -> Redundancy {
    // Hollow nodes, and Node objects without an agent, have no disk.
    let has_disk = |node: &Node| {
        ["orlop://", EXTERNAL_RUNTIME]
            .iter()
            .any(|prefix| node.runtime.starts_with(prefix))
    };
    let others = nodes
        .iter()
        .filter(|node| has_disk(node) && !connected.contains(&node.name));
    let limit = now.checked_sub(NOT_READY_LIMIT).unwrap_or(Timestamp::MIN);
    let (down, expected): (Vec<_>, Vec<_>) =
        others.partition(|node| node.not_ready_since.is_some_and(|at| at < limit));
    let names = |nodes: Vec<&Node>| nodes.into_iter().map(|node| node.name.clone()).collect();
    if connected.len() + expected.len() >= COPIES {
        Redundancy::Required(names(expected))
    } else if down.is_empty() {
        Redundancy::SingleNode
    } else {
        Redundancy::NodesDown(names(down))
    }
}

/// Sorts nodes by their preference for the blobs of a repository (rendezvous hashing). All blobs of a repository
/// prefer the same nodes: if they were spread, the loss of any two nodes would break nearly every image.
pub fn rank(name: &ImageName, mut nodes: Vec<String>) -> Vec<String> {
    let path = name.path();
    nodes.sort_by_cached_key(|node| Digest::of(format!("{path} {node}").as_bytes()));
    nodes
}

/// Returns a list of names for a message, with at most five of them.
pub fn list<T: AsRef<str>>(names: impl IntoIterator<Item = T>) -> String {
    let mut names = names.into_iter();
    let first: Vec<String> = names
        .by_ref()
        .take(5)
        .map(|name| name.as_ref().to_owned())
        .collect();
    match names.count() {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repository::tests::NOW;

    #[test]
    fn a_second_node_counts_unless_it_is_hollow_or_has_long_been_not_ready() {
        let check = |runtime: &str, seconds: Option<u64>| {
            let not_ready_since = seconds.map(|seconds| NOW - Duration::from_secs(seconds));
            redundancy(
                &[Node {
                    name: "b".into(),
                    runtime: runtime.into(),
                    not_ready_since,
                }],
                &["a".into()],
                NOW,
            )
        };
        assert_eq!(
            check("orlop://1", None),
            Redundancy::Required(vec!["b".into()])
        );
        assert_eq!(
            check("orlop://1", Some(299)),
            Redundancy::Required(vec!["b".into()])
        );
        assert_eq!(
            check("orlop://1", Some(301)),
            Redundancy::NodesDown(vec!["b".into()])
        );
        assert_eq!(
            check("containerd://1", None),
            Redundancy::Required(vec!["b".into()])
        );
        assert_eq!(check("hollow://1", None), Redundancy::SingleNode);
    }
}
