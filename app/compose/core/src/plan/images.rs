//! Images that a rollback will leave in place, and images that return to a volume.

use std::collections::BTreeSet;

use api_typed::app::{
    App, AppObjects, Location, Phase, ROLLBACK, SERVICE_LABEL, StartedImages, staying_images,
};
use command_plan::{Impact, Plan};

use super::Comparison;

/// End of the reason of a downgrade.
const DOWNGRADE: &str = "may not be able to read the data that a later image has written";

/// Returns whether an entry of [`Plan::data_loss`] is about an earlier image on later data.
pub fn is_downgrade(loss: &Impact) -> bool {
    loss.reason.ends_with(DOWNGRADE)
}

/// Adds a warning for each new image that an automatic rollback will leave in place.
pub(super) fn add_staying(
    comparison: &Comparison,
    app: Option<&App>,
    old: &AppObjects,
    new: &AppObjects,
    plan: &mut Plan,
) {
    let next = comparison.next;
    if app.is_none() || !next.rollout.auto_rollback || next.rollback_to.is_some() {
        return;
    }

    for staying in staying_images(old, new) {
        let service = &staying.service;
        let Some(owner) = new.pod_owner(service) else {
            continue;
        };
        let setting = if owner.label(SERVICE_LABEL).is_some() {
            "x-orlop.rollback".to_owned()
        } else {
            format!("the annotation {ROLLBACK}")
        };

        let reason = match staying.volumes.first() {
            Some(volume) if owner.annotation(ROLLBACK).is_none() => format!(
                "it may convert the files of {volume}. If the old image can read them, set \
                 {setting}: always"
            ),
            _ => format!("the service has {setting}: never"),
        };
        plan.warnings.push(format!(
            "once it has started, the new image of {service} stays in a rollback, because {reason}"
        ));
    }
}

/// Adds a loss of data for each service that returns to an earlier image, although an automatic
/// rollback would not return it.
pub(super) fn add_downgrades(
    comparison: &Comparison,
    app: Option<&App>,
    old: &AppObjects,
    new: &AppObjects,
    plan: &mut Plan,
) {
    let is_undo = comparison.next.rollback_to.is_some();
    let mut started = started_images(app, old);
    // The policies of an earlier revision say nothing about the images that came after it.
    if !is_undo {
        started.apply_policies(new);
    }

    let writers = new.possible_writers();
    let mut services = BTreeSet::new();
    for (writer, image) in &writers {
        let is_empty =
            matches!(&writer.volume, Some(Location::Claim(name)) if comparison.is_missing(name));
        if !is_empty && started.is_downgrade(writer, image, &writers, is_undo) {
            services.insert(writer.service.as_str());
        }
    }

    for owner in services
        .into_iter()
        .filter_map(|service| new.pod_owner(service))
    {
        let reason = format!("the earlier image of {} {DOWNGRADE}", owner.service);
        plan.data_loss
            .push(Impact::new(&comparison.object(&owner.id), &reason));
    }
}

/// Returns the images that have started, or can start before the change takes effect.
fn started_images(app: Option<&App>, applied: &AppObjects) -> StartedImages {
    let status = app.and_then(|app| app.status.clone()).unwrap_or_default();
    let revision = status.revisions.last().map_or(0, |last| last.number);
    let mut started = status.started_images;

    // The image of a failed release may be impossible to pull, so only its recorded start counts.
    let writers = applied.writers();
    for (writer, image) in &writers {
        if status.phase != Some(Phase::Failed) || started.of(writer).is_none() {
            started.record(writer, image, revision, &writers);
        }
    }
    started
}
