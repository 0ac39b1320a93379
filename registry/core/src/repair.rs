//! Repair of copies: which blobs lack one, who holds them afterwards, and the conditions of an Image.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use oci::Digest;
use serde_json::{Value, json};

use crate::image::{AVAILABLE, BlobEntry, Image, ImageStatus, REPLICATED};
use crate::node_api::Inventory;
use crate::placement::{COPIES, Redundancy, list};

/// How long a node may be unreachable until its copies are replaced. A restart of its agent takes less.
pub const LOSS_DELAY: Duration = Duration::from_secs(20);

/// Inventories of the nodes. They must be taken after the Images were read, or a recent push would look like a loss.
#[derive(Debug, Clone, Default)]
pub struct Survey {
    /// The age of each copy, by node, namespace and digest.
    pub(crate) copies: BTreeMap<String, BTreeMap<String, BTreeMap<Digest, Duration>>>,
    /// Nodes without an answer that were reachable less than [`LOSS_DELAY`] ago. Their copies still count,
    /// but improve no condition.
    pub silent: BTreeSet<String>,
    /// Whether the disk of a node that has answered is short.
    pub is_disk_short: bool,
}

/// A blob that needs another copy, or whose holders are to be replaced by nodes that have it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Repair {
    /// Digest of the blob.
    pub digest: Digest,
    /// Size in bytes.
    pub size: u64,
    /// Nodes that have a copy, holders first.
    pub sources: Vec<String>,
}

/// The nodes that have confirmed a copy of each repaired blob.
pub type Repaired = BTreeMap<Digest, BTreeSet<String>>;

// === impl Survey ===

impl Survey {
    /// Adds the answer of a node.
    pub fn insert(&mut self, node: &str, inventory: Inventory) {
        self.is_disk_short |= inventory.is_disk_short;
        let namespaces = self.copies.entry(node.to_owned()).or_default();
        for blob in inventory.blobs {
            namespaces
                .entry(blob.namespace)
                .or_default()
                .insert(blob.digest, Duration::from_secs(blob.age_seconds));
        }
    }

    /// Forgets the copies of a namespace, so that a sweep leaves them alone.
    pub fn remove_namespace(&mut self, namespace: &str) {
        self.copies
            .values_mut()
            .for_each(|namespaces| _ = namespaces.remove(namespace));
    }

    /// Returns the nodes that have answered.
    pub fn nodes(&self) -> Vec<String> {
        self.copies.keys().cloned().collect()
    }

    /// Returns whether a node has answered.
    pub fn has_answered(&self, node: &str) -> bool {
        self.copies.contains_key(node)
    }

    /// Returns whether no node has reported a blob.
    pub fn is_empty(&self) -> bool {
        self.copies.values().all(BTreeMap::is_empty)
    }

    /// Returns whether a blob of the repository has too few copies.
    pub fn is_short(&self, image: &Image) -> bool {
        self.counts(image).any(|count| count < COPIES)
    }

    /// Returns whether a blob of the repository has no copy on a holder.
    pub fn has_lost(&self, image: &Image) -> bool {
        self.counts(image).any(|count| count == 0)
    }

    pub(crate) fn has(&self, node: &str, namespace: &str, digest: &Digest) -> bool {
        self.copies
            .get(node)
            .and_then(|namespaces| namespaces.get(namespace))
            .is_some_and(|blobs| blobs.contains_key(digest))
    }

    /// Returns the number of copies of each blob of the repository.
    fn counts(&self, image: &Image) -> impl Iterator<Item = usize> {
        image
            .status
            .blobs
            .iter()
            .map(|(digest, blob)| self.count(&image.metadata.namespace, digest, blob))
    }

    fn count(&self, namespace: &str, digest: &Digest, blob: &BlobEntry) -> usize {
        blob.holders
            .iter()
            .filter(|node| self.is_counted(node, namespace, digest))
            .count()
    }

    /// Returns whether a holder has its copy, or may still have it.
    fn is_counted(&self, node: &str, namespace: &str, digest: &Digest) -> bool {
        self.silent.contains(node) || self.has(node, namespace, digest)
    }
}

/// Returns the repairs that a repository needs and that are possible.
pub fn plan(image: &Image, survey: &Survey) -> Vec<Repair> {
    let namespace = &image.metadata.namespace;
    let short = image
        .status
        .blobs
        .iter()
        .filter(|(digest, blob)| survey.count(namespace, digest, blob) < COPIES);
    let repairs = short.filter_map(|(digest, blob)| {
        let nodes = survey
            .copies
            .keys()
            .filter(|node| survey.has(node, namespace, digest));
        let mut sources: Vec<String> = nodes.cloned().collect();
        sources.sort_by_key(|node| !blob.holders.contains(node));
        let can_improve = !blob.holders.contains(sources.first()?) || survey.copies.len() >= COPIES;
        can_improve.then(|| Repair {
            digest: digest.clone(),
            size: blob.size,
            sources,
        })
    });
    repairs.collect()
}

/// Records new copies, except of blobs that were pushed again since the `observed` status.
pub fn record_copies(status: &mut ImageStatus, observed: &ImageStatus, repaired: &Repaired) {
    for (digest, holders) in repaired {
        let link_time = observed.blobs.get(digest).map(|blob| blob.link_time);
        if let Some(blob) = status
            .blobs
            .get_mut(digest)
            .filter(|blob| Some(blob.link_time) == link_time)
        {
            let previous = std::mem::replace(&mut blob.holders, holders.clone());
            let kept = previous
                .difference(holders)
                .take(COPIES.saturating_sub(holders.len()));
            blob.holders.extend(kept.cloned());
        }
    }
}

/// Updates the holders in a status that may be newer than the `observed` one, and returns the conditions to set.
/// A holder that does not answer never changes a condition to true. `failure` is why a copy is still missing.
pub fn assess(
    status: &mut ImageStatus,
    observed: &Image,
    survey: &Survey,
    redundancy: &Redundancy,
    failure: Option<&str>,
) -> Vec<Value> {
    let mut counts = record(status, observed, survey);
    let assumed = conditions(status, &counts, redundancy, failure);
    for (count, blob) in counts.values_mut().zip(status.blobs.values()) {
        *count = count.saturating_sub(blob.holders.intersection(&survey.silent).count());
    }
    let confirmed = conditions(status, &counts, redundancy, failure);
    let was_true = |new: &Value| {
        status
            .conditions
            .iter()
            .any(|condition| condition["type"] == new["type"] && condition["status"] == "True")
    };
    // `Available` is first. If it stays as it is, so does `Replicated`.
    let pairs = assumed.into_iter().zip(confirmed);
    let justified =
        pairs.take_while(|(new, confirmed)| new["status"] == confirmed["status"] || was_true(new));
    justified.map(|(new, _)| new).collect()
}

/// Updates the holders in a status that may be newer than the `observed` one. Returns the number of copies of each blob.
fn record(status: &mut ImageStatus, observed: &Image, survey: &Survey) -> BTreeMap<Digest, usize> {
    let namespace = &observed.metadata.namespace;
    let mut counts = BTreeMap::new();
    for (digest, blob) in &mut status.blobs {
        // A push since the observation knows better than the survey.
        if observed.status.blobs.get(digest) != Some(&*blob) {
            let is_reachable =
                |node: &&String| survey.silent.contains(*node) || survey.has_answered(node);
            counts.insert(
                digest.clone(),
                blob.holders.iter().filter(is_reachable).count(),
            );
            continue;
        }
        let counted = |node: &&String| survey.is_counted(node, namespace, digest);
        let mut holders: BTreeSet<String> = blob.holders.iter().filter(counted).cloned().collect();
        counts.insert(digest.clone(), holders.len());
        // A lost holder stays until it is replaced: it may return, and messages name it.
        for lost in blob
            .holders
            .iter()
            .filter(|node| !survey.has_answered(node))
        {
            if holders.len() < COPIES {
                holders.insert(lost.clone());
            }
        }
        blob.holders = holders;
    }
    counts
}

/// Returns the conditions of a repository whose blobs have these numbers of copies, without transition times.
/// `failure` is why a repair has failed.
pub fn conditions(
    status: &ImageStatus,
    counts: &BTreeMap<Digest, usize>,
    redundancy: &Redundancy,
    failure: Option<&str>,
) -> [Value; 2] {
    let with_fewer = |copies: usize| {
        counts
            .iter()
            .filter(move |(_, count)| **count < copies)
            .map(|(digest, _)| digest)
    };
    let lost: BTreeSet<&Digest> = with_fewer(1).collect();
    if !lost.is_empty() {
        let message = loss_message(status, &lost);
        return [AVAILABLE, REPLICATED]
            .map(|kind| condition(kind, false, "BlobsMissing", &message));
    }
    let short = with_fewer(COPIES).count();
    let replicated = match redundancy {
        _ if short == 0 => condition(REPLICATED, true, "TwoCopies", "every blob is on two nodes"),
        Redundancy::SingleNode => condition(
            REPLICATED,
            true,
            "SingleNode",
            "one copy, since the cluster has one node",
        ),
        Redundancy::NodesDown(nodes) => {
            let message = format!(
                "one copy, since the other nodes are not ready: {}",
                list(nodes)
            );
            condition(REPLICATED, false, "NodesNotReady", &message)
        }
        Redundancy::Required(_) => {
            let message = format!("{short} of {} blobs have one copy", counts.len());
            let cause = failure.unwrap_or("no second node is reachable");
            condition(
                REPLICATED,
                false,
                "CopiesMissing",
                &format!("{message}: {cause}"),
            )
        }
    };
    [
        condition(
            AVAILABLE,
            true,
            "BlobsAvailable",
            "every blob is on a reachable node",
        ),
        replicated,
    ]
}

/// Returns the conditions that a push changes. It has only confirmed its own blobs, so it cannot declare a repository
/// healthy that was not.
pub fn conditions_after_push(status: &ImageStatus, redundancy: &Redundancy) -> Vec<Value> {
    let counts = status
        .blobs
        .iter()
        .map(|(digest, blob)| (digest.clone(), blob.holders.len()))
        .collect();
    let is_unhealthy = |new: &Value| {
        status
            .conditions
            .iter()
            .any(|condition| condition["type"] == new["type"] && condition["status"] != "True")
    };
    let is_news = |new: &Value| {
        status.conditions.is_empty() || (new["status"] != "True" && !is_unhealthy(new))
    };
    conditions(status, &counts, redundancy, None)
        .into_iter()
        .filter(is_news)
        .collect()
}

fn loss_message(status: &ImageStatus, lost: &BTreeSet<&Digest>) -> String {
    let is_broken = |digest: &Digest| !status.content(digest).is_disjoint(lost);
    let tags = list(
        status
            .tags
            .iter()
            .filter(|(_, digest)| is_broken(digest))
            .map(|(tag, _)| tag),
    );
    let holders: BTreeSet<_> = lost
        .iter()
        .filter_map(|digest| status.blobs.get(digest))
        .flat_map(|blob| &blob.holders)
        .collect();
    let affected = if tags.is_empty() {
        "no tag is affected".to_owned()
    } else {
        format!("affected tags: {tags}")
    };
    let nodes = if holders.is_empty() {
        String::new()
    } else {
        format!("bring back one of the nodes {}, or ", list(holders))
    };
    let count = lost.len();
    let all = status.blobs.len();
    format!(
        "no reachable node has {count} of {all} blobs ({affected}); {nodes}build or push the image again"
    )
}

fn condition(kind: &str, holds: bool, reason: &str, message: &str) -> Value {
    json!({"type": kind, "status": if holds { "True" } else { "False" }, "reason": reason, "message": message})
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::node_api::StoredBlob;
    use crate::repository::tests::add_blob;

    /// An image with one blob, whose holders are `a` and `b`.
    pub(crate) fn image() -> Image {
        let mut image = Image::default();
        add_blob(&mut image.status, b"blob");
        image
    }

    /// `a` has the blob, `a-` has not, `a?` is silent.
    pub(crate) fn survey(nodes: &str, age_seconds: u64) -> Survey {
        let mut survey = Survey::default();
        let blob = StoredBlob {
            namespace: String::new(),
            digest: Digest::of(b"blob"),
            size: 4,
            age_seconds,
        };
        for node in nodes.split_whitespace() {
            match node.split_at(1) {
                (node, "?") => _ = survey.silent.insert(node.into()),
                (node, "-") => survey.insert(node, Inventory::default()),
                (node, _) => survey.insert(
                    node,
                    Inventory {
                        blobs: vec![blob.clone()],
                        is_disk_short: false,
                    },
                ),
            }
        }
        survey
    }

    #[test]
    fn a_blob_is_repaired_if_a_holder_is_lost_or_lacks_it() {
        let sources = |nodes| {
            plan(&image(), &survey(nodes, 0))
                .pop()
                .map(|repair| repair.sources.join(" "))
        };
        for nodes in ["a b c-", "a b? c-", "a", "a- b- c-"] {
            assert_eq!(sources(nodes), None, "{nodes}");
        }
        for (nodes, expected) in [("a c-", "a"), ("a b-", "a"), ("0 b", "b 0"), ("c", "c")] {
            assert_eq!(sources(nodes).as_deref(), Some(expected), "{nodes}");
        }
    }

    #[test]
    fn a_silent_holder_improves_no_condition() {
        for (before, nodes, expected) in [
            ([false, false], "a? b?", ""),
            ([false, false], "a? b-", ""),
            ([false, false], "a b?", "True"),
            ([false, false], "a b", "True True"),
            ([true, true], "a? b?", "True True"),
            ([true, true], "a? b-", "True False"),
        ] {
            let mut status = image().status;
            status.conditions = vec![
                condition(AVAILABLE, before[0], "", ""),
                condition(REPLICATED, before[1], "", ""),
            ];
            let new = assess(
                &mut status,
                &image(),
                &survey(nodes, 0),
                &Redundancy::Required(vec![]),
                None,
            );
            let new: Vec<_> = new
                .iter()
                .map(|condition| condition["status"].as_str().unwrap())
                .collect();
            assert_eq!(new.join(" "), expected, "{before:?} {nodes}");
        }
    }

    #[test]
    fn conditions_say_what_is_missing() {
        let check = |nodes, redundancy| {
            let mut status = image().status;
            let counts = record(&mut status, &image(), &survey(nodes, 0));
            let [available, replicated] = conditions(&status, &counts, &redundancy, None);
            format!(
                "{} {} {}",
                available["status"], replicated["status"], replicated["message"]
            )
            .replace('"', "")
        };
        let required = || Redundancy::Required(vec![]);
        assert_eq!(
            check("a b", required()),
            "True True every blob is on two nodes"
        );
        assert_eq!(
            check("a", required()),
            "True False 1 of 1 blobs have one copy: no second node is reachable"
        );
        assert_eq!(
            check("a", Redundancy::SingleNode),
            "True True one copy, since the cluster has one node"
        );
        assert!(
            check("a", Redundancy::NodesDown(vec!["b".into()]))
                .starts_with("True False one copy, since the other")
        );
        let lost = check("a-", required());
        assert!(
            lost.starts_with("False False") && lost.contains("bring back one of the nodes b,"),
            "{lost}"
        );
    }
}
