//! Asks the primaries of replicated volumes for a full check, and follows it. The nodes do the
//! work, so a check goes on when its command is interrupted.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use api_typed::object::Object as _;
use api_typed::protection::{Copies, Exposure};
use api_typed::replicated_volume::Replicated;
use api_typed::replication::{Assignment, REPLICATE};
use api_typed::volume_integrity::{CHECK_REQUEST, RESUME_REQUEST, Requests, next_request};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use serde_json::json;

use crate::cluster::{Cluster, retry};
use crate::recover_volume::volume_of;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time for which the command waits while no check is possible, as just after a reboot.
const OBSTACLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Checks both copies of the volume of a claim in full, and repairs what the checksums allow. With
/// `trusts_primary`, the primary wins wherever they do not tell which copy is right.
///
/// # Errors
/// Unless the check was completed, and both copies are intact now.
pub fn check_volume(
    cluster: &Cluster,
    namespace: &str,
    claim: &str,
    trusts_primary: bool,
) -> Result<()> {
    let mut sent: Option<(String, Requests)> = None;
    let mut shown_text = String::new();
    let mut last_possible = Instant::now();
    loop {
        // The volume is read first: a request disappears only after its answer is in the Node.
        let volume = retry(&|| volume_of(cluster, namespace, claim))?;
        let nodes = retry(&|| cluster.list::<Node>(None))?;
        let state = Replicated::of(&volume, &nodes).with_context(|| {
            format!(
                "it has no replica to compare with; `orlop annotate pvc {claim} -n {namespace} \
                 {REPLICATE}=true --overwrite` adds a replica"
            )
        })?;
        let copies = state.copies();

        if let Some((primary, requests)) = &sent {
            ensure!(
                *primary == state.record.primary,
                "it has moved to node {} during the check; run the command again",
                state.record.primary
            );
            let answered = copies.answered();
            if answered.check >= requests.check && answered.resume >= requests.resume {
                return require_intact(&copies);
            }
        }

        // Damage can also be accepted while there is no replica.
        let obstacle = obstacle(&state, &nodes);
        let is_pending = sent.is_some() && !Requests::of(&volume).is_empty();
        let must_resume = trusts_primary && sent.is_none();
        if must_resume || (obstacle.is_none() && !is_pending) {
            let requests = request(cluster, &state, trusts_primary)?;
            sent = Some((state.record.primary.clone(), requests));
        }

        let text = if let Some(why) = obstacle {
            ensure!(
                last_possible.elapsed() < OBSTACLE_TIMEOUT,
                "it cannot be checked: {why}"
            );
            format!("waiting, because {why}")
        } else {
            last_possible = Instant::now();
            if copies.exposure() == Some(Exposure::Incomplete) {
                format!("waiting, because {}", Exposure::Incomplete)
            } else {
                format!("checking both copies: {}%", copies.check_percent())
            }
        };
        if text != shown_text {
            (cluster.report)(&format!("{namespace}/{claim}: {text}"));
            shown_text = text;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns why no node would answer a request for a check.
fn obstacle(state: &Replicated, nodes: &[Node]) -> Option<String> {
    let copies = state.copies();
    if let Some(exposure) = copies.missing_copy() {
        return Some(exposure.to_string());
    }

    // A controller that names no claim in its assignments passes on no requests either.
    let assignment = nodes
        .iter()
        .find(|node| node.name() == state.record.primary)
        .and_then(|node| Assignment::of(node, state.volume.name()));
    if !copies.can_be_checked() || assignment.is_none_or(|assignment| assignment.claim.is_none()) {
        let why = "its nodes or the servers do not offer checks; they may run an earlier release";
        return Some(why.to_owned());
    }
    None
}

/// Writes new requests to the volume, and returns their numbers.
fn request(cluster: &Cluster, state: &Replicated, trusts_primary: bool) -> Result<Requests> {
    let copies = state.copies();
    let now = Timestamp::now();
    let check = copies.next_check(now);
    let mut metadata = json!({"annotations": {CHECK_REQUEST: check.to_string()}});

    let mut resume = None;
    if trusts_primary {
        let number = next_request(
            Requests::of(state.volume).resume,
            copies.answered().resume,
            now,
        );
        resume = Some(number);
        metadata["annotations"][RESUME_REQUEST] = json!(number.to_string());
        // The user trusts this primary, and not a node that takes over meanwhile.
        metadata["resourceVersion"] = json!(state.volume.resource_version());
    }

    cluster.patch::<PersistentVolume>(None, state.volume.name(), json!({"metadata": metadata}))?;
    Ok(Requests {
        check: Some(check),
        resume,
    })
}

fn require_intact(copies: &Copies) -> Result<()> {
    if let Some(why) = copies.check_failure() {
        bail!("the check was not completed: {why}");
    }
    ensure!(
        !copies.is_primary_suspect() && !copies.is_replica_suspect(),
        "it has damage that the check could not repair"
    );
    Ok(())
}
