//! Disks and volumes that are about to be full. They need a person before writes fail, but are no cause of a failure.

use api_typed::auto_expand;
use api_typed::object::Object as _;
use api_typed::pod::node_name;
use api_typed::size::human_size;
use explain_types::fix::Fix;
use explain_types::{Finding, ObjectId};
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim};

use super::bound::{NEARLY_FULL, REQUEST, is_limited_by_disk, with_more_space, writer};
use crate::context::Context;
use crate::kinds::pod::duration;
use crate::observation::Shortage;

/// Returns the finding that the disk of a node is about to be full.
pub fn of_disk(cx: &Context<'_>, node: &str) -> Option<Finding> {
    let shortage = cx.storage(node)?.disk.as_ref()?;
    let message = format!("has a disk that {}", describe(shortage));
    let finding = Finding::broken("DiskNearlyFull", ObjectId::named::<Node>("", node), message)
        .evidence("when that is used up, writes to local volumes fail, and pods are evicted");

    let fix = Fix::guess(
        "free space on the disk with the node's data directory, or enlarge it; see which volumes grow",
    );
    Some(finding.fix(fix.command("orlop top volume -A --history=24h")))
}

/// Returns the finding that the volume of a claim is about to be full.
pub fn of_claim(
    cx: &Context<'_>,
    claim: &PersistentVolumeClaim,
    is_local: bool,
) -> Option<Finding> {
    let pod = writer(cx, claim)?;
    if claim.is_terminating() {
        return None;
    }

    let node = node_name(&pod)?;
    let shortage = cx.storage(node)?.claims.get(&claim.key().to_string())?;
    let usage = &shortage.usage;

    // Such a claim grows long before it is full, unless that fails.
    let has_room =
        usage.used_bytes < usage.capacity_bytes / 100 * NEARLY_FULL && !shortage.lacks_inodes;
    if auto_expand::is_enabled(claim) && has_room {
        return None;
    }

    let finding =
        Finding::broken("NearlyFull", ObjectId::of(claim), describe(shortage)).field(REQUEST);
    if is_local
        && is_limited_by_disk(usage)
        && let Some(cause) = cx
            .node_problems(node, &["DiskPressure"])
            .pop()
            .or_else(|| of_disk(cx, node))
    {
        return Some(finding.because([cause]));
    }
    Some(with_more_space(cx, finding, claim, &pod, usage, is_local))
}

fn describe(shortage: &Shortage) -> String {
    let Shortage {
        usage,
        growth_bytes_per_hour,
        lacks_inodes,
    } = shortage;
    if *lacks_inodes {
        return format!(
            "is nearly full: it has inodes for only {} more files",
            usage.free_inodes.unwrap_or(0)
        );
    }

    let left = format!(
        "{} of {} is left",
        human_size(usage.available_bytes),
        human_size(usage.capacity_bytes)
    );
    match usage
        .available_bytes
        .saturating_mul(60)
        .checked_div(*growth_bytes_per_hour)
    {
        Some(minutes) => {
            let time = duration(minutes.max(1).saturating_mul(60));
            format!(
                "will be full in about {time}: {left}, and it fills by {} per hour",
                human_size(*growth_bytes_per_hour)
            )
        }
        None => format!("is nearly full: {left}"),
    }
}

#[test]
fn fixtures() {
    let claim = include_str!("../testdata/local_claim.txt");
    crate::fixture::check(&[claim, include_str!("../testdata/shortage.txt")].concat());
}
