//! Data in an anonymous volume without a claim, which the next release deletes, and volumes that hide files of an image.

use api_typed::container_options::{anonymous_data_mounts, of_container};
use api_typed::size::human_size;
use explain_types::{Finding, Fix, Risk, Verdict};

use super::member::Member;

/// Size from which files count as data, unless a named volume shows that the directory is meant to be kept.
const MIN_DATA_BYTES: u64 = 1 << 20;

/// Returns a notice for each such volume that a running service has written to.
pub(super) fn unkept_data(member: &Member<'_>) -> Vec<Finding> {
    let mut mounts = anonymous_data_mounts(member.pod);
    mounts.retain(|(container, _)| container.name == member.container.name);
    if mounts.is_empty() || member.renews_volumes() {
        return Vec::new();
    }
    let Some(usage) = member.cx.optional_usage(member.pod) else {
        return Vec::new();
    };

    let notices = mounts.into_iter().filter_map(|(_, mount)| {
        let written = usage
            .written_bytes
            .get(&mount.name)
            .copied()
            .filter(|bytes| *bytes > 0)?;
        notice(member, &mount.mount_path, written)
    });
    notices.collect()
}

/// Returns the line of evidence that a volume which is filled from the image is at the directory of a request's path.
pub(super) fn hiding(member: &Member<'_>, path: &str) -> Option<String> {
    let directory = path.split('/').nth(1)?;
    // Like a log, the path comes from the requests of clients.
    if !member.may_read_log() {
        return None;
    }
    let Ok(options) = of_container(member.pod, &member.container.name) else {
        return None;
    };

    let is_seeded = |at: &str| {
        options
            .seed
            .get(at)
            .is_some_and(|seed| seed.volume.is_none())
    };
    let mut claims = member.claims().into_iter();
    let (name, at) =
        claims.find(|&(_, at)| at.rsplit('/').next() == Some(directory) && is_seeded(at))?;
    Some(format!(
        "may be relevant: the volume {name} was filled once, and hides what later images have in {at}"
    ))
}

fn notice(member: &Member<'_>, path: &str, written: u64) -> Option<Finding> {
    let origin = &member.origin;
    // A global service cannot have a claim.
    let (place, source) = if member.workload.kind == "DaemonSet" {
        (
            "a path of the node",
            format!("/var/lib/{}/{}", origin.app, origin.service),
        )
    } else {
        ("a named volume", format!("{}-data", origin.service))
    };

    let (evidence, old, new) = match named_volume_below(member, path) {
        Some((name, at)) => (
            format!("the volume {name} keeps only {at}"),
            vec![format!("{name}:{at}")],
            format!("{name}:{path}"),
        ),
        None if written >= MIN_DATA_BYTES => (
            "if the files need not be kept, mount a tmpfs there".to_owned(),
            Vec::new(),
            format!("{source}:{path}"),
        ),
        None => return None,
    };

    let summary =
        format!("mount {place} at {path}; save the files before you deploy, and copy them back");
    let fix = origin.edit(
        Fix::observed(summary).risk(Risk::DeletesData),
        origin.diff("volumes", &old, &[new]),
    );
    let message = format!(
        "has written {} to the anonymous volume {path}, which is lost at the next release",
        human_size(written)
    );
    let finding = member
        .broken("DataNotKept", "volumes", message)
        .evidence(evidence)
        .fix(fix);
    Some(Finding {
        verdict: Verdict::Notice,
        ..finding
    })
}

/// Returns the name and the path of a named volume that is mounted inside of a directory.
fn named_volume_below<'a>(member: &Member<'a>, directory: &str) -> Option<(&'a str, &'a str)> {
    let prefix = format!("{directory}/");
    member
        .claims()
        .into_iter()
        .find(|(_, path)| path.starts_with(&prefix))
}
