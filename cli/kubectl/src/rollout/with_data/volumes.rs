//! Decides which volumes return with their images, and describes that, without I/O.

use api::time::human_duration;
use api_typed::app::snapshots::{
    DataReturn, SnapshotRequest, SnapshotState, writer_images, writers,
};
use api_typed::app::{App, AppObjects, AppSpec, Location, StayingImage, staying_images};
use api_typed::backup;
use api_typed::object::Object as _;
use command_plan::{Action, Impact, Object, Plan, Step};
use compose_core::Current;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;

use crate::error::{Error, Result, message};

/// What a rollback with data does to the volumes of an App.
pub(super) struct Volumes<'a> {
    app: &'a App,
    /// Revision to return to.
    number: i64,
    now: Timestamp,
    /// Claims that return, each with its request and the time of its snapshot.
    returning: Vec<(&'a PersistentVolumeClaim, SnapshotRequest, Timestamp)>,
    /// Places that keep their present files, such as `the volume pgdata of db`.
    remaining: Vec<String>,
    /// Whether an image returns whose service also has data outside of the claims that return.
    has_unprotected_image: bool,
}

fn parse(spec: &AppSpec) -> Result<AppObjects<'_>> {
    AppObjects::parse(spec).map_err(|error| Error::Message(error.to_string()))
}

/// Returns whether a service with one of these images writes to a claim.
fn is_written_by(images: &[StayingImage], objects: &AppObjects<'_>, claim: &str) -> bool {
    writers(objects, claim)
        .iter()
        .any(|owner| images.iter().any(|image| image.workload == owner.id))
}

fn last_backup(claim: &PersistentVolumeClaim, now: Timestamp) -> String {
    match backup::state_of(claim).and_then(|state| state.last_good) {
        Some(time) => format!(
            "its last backup is {} old",
            human_duration(now.duration_since(time))
        ),
        None => "it has no backup".to_owned(),
    }
}

/// Returns what the plan of a deployment says about the way back of each volume on which a new
/// image starts.
///
/// # Errors
/// If an object cannot be read.
pub fn snapshot_remarks(current: &Current, next: &AppSpec, now: Timestamp) -> Result<Vec<String>> {
    let objects = parse(next)?;
    let staying = staying_images(&parse(&current.applied)?, &objects);
    let mut remarks = Vec::new();
    for claim in current.claims.iter().flatten() {
        if is_written_by(&staying, &objects, claim.name()) {
            remarks.push(format!(
                "the volume {} has a snapshot from its last successful image only if the disk has \
                 room and the copy takes at most 2s; {}",
                claim.name(),
                last_backup(claim, now)
            ));
        }
    }
    for location in staying.iter().flat_map(|image| &image.volumes) {
        if !matches!(location, Location::Claim(_)) {
            remarks.push(format!("{location} has no snapshot and no backup"));
        }
    }
    Ok(remarks)
}

impl<'a> Volumes<'a> {
    /// Selects the volumes for a return to the revision `number`, whose content is `spec`.
    ///
    /// # Errors
    /// If no volume would return, or a volume that must return has no snapshot for that revision.
    pub fn select(
        app: &'a App,
        current: &'a Current,
        number: i64,
        spec: &AppSpec,
        now: Timestamp,
    ) -> Result<Self> {
        let Some(claims) = &current.claims else {
            return message("--with-data needs the permission to list persistentvolumeclaims");
        };
        let objects = parse(spec)?;
        let changed = staying_images(&parse(&current.applied)?, &objects);
        let mut volumes = Self {
            app,
            number,
            now,
            returning: Vec::new(),
            remaining: Vec::new(),
            has_unprotected_image: false,
        };

        let mut obstacles = Vec::new();
        for claim in claims {
            let name = claim.name();
            let images = writer_images(&objects, name);
            let answer =
                SnapshotRequest::from_claim(claim).map(|request| (request.state(claim), request));
            // The image may have returned already, by a rollback without the data.
            let has_later_data = answer.as_ref().is_some_and(|(state, request)| {
                matches!(state, SnapshotState::Taken(_) | SnapshotState::Missing(_))
                    && volumes.is_later(&request.revision)
            });
            if images.is_empty() || !(has_later_data || is_written_by(&changed, &objects, name)) {
                continue;
            }

            let reason = match answer {
                None => "none was requested for its present data".to_owned(),
                Some((_, request)) if !images.is_subset(&request.images) => {
                    "its snapshot is from another image, whose revision --to-revision selects"
                        .to_owned()
                }
                Some((SnapshotState::Missing(reason), _)) => reason,
                Some((SnapshotState::Taken(time), request)) => {
                    volumes.returning.push((claim, request, time));
                    continue;
                }
                Some((SnapshotState::Requested | SnapshotState::Returned, _)) => {
                    "no node has reported the start of a new image on it".to_owned()
                }
            };
            obstacles.push(format!(
                "the volume {name} has no snapshot for revision {number} ({reason}), and {}",
                last_backup(claim, now)
            ));
        }

        if obstacles.is_empty() && volumes.returning.is_empty() {
            obstacles.push(format!("no volume has a snapshot for revision {number}"));
        }
        if !obstacles.is_empty() {
            return message(format!(
                "nothing was changed, because {}.\nIf the earlier image can read the present \
                 data, run `orlop rollout undo app/{} -n {} --to-revision {number}`.\n{}",
                obstacles.join("; "),
                app.name(),
                app.namespace(),
                volumes.restore_advice()
            ));
        }

        volumes.add_remaining(&objects, &changed);
        Ok(volumes)
    }

    /// Returns whether the revision with this name came after the revision to return to.
    fn is_later(&self, name: &str) -> bool {
        let mut revisions = self.app.status.iter().flat_map(|status| &status.revisions);
        revisions.any(|revision| revision.name == name && revision.number > self.number)
    }

    fn add_remaining(&mut self, objects: &AppObjects<'_>, changed: &[StayingImage]) {
        for owner in objects.pod_owners() {
            let mut locations = owner.locations.clone();
            for (claim, ..) in &self.returning {
                locations.remove(&Location::Claim(claim.name().to_owned()));
            }

            if changed.iter().any(|image| image.workload == owner.id) {
                self.has_unprotected_image |= owner.locations.is_empty() || !locations.is_empty();
            }
            for location in locations {
                self.remaining
                    .push(format!("{location} ({})", owner.service));
            }
        }
    }

    /// Returns the commands that use a backup. No image starts on the other image's data between
    /// these commands.
    fn restore_advice(&self) -> String {
        let name = self.app.name();
        let namespace = self.app.namespace();
        format!(
            "To return all volumes to a backup, run these commands; add --backup ID to the restore \
             if the last backup is newer than the release:\n  \
             orlop compose -p {name} stop -n {namespace}\n  \
             orlop rollout undo app/{name} -n {namespace} --to-revision {} --yes\n  \
             orlop backup restore-data app/{name} -n {namespace}\n  \
             orlop compose -p {name} start -n {namespace}",
            self.number
        )
    }

    /// Returns the consent for the next generation of the App.
    pub fn consent(&self) -> DataReturn {
        let mut consent = DataReturn {
            generation: self.app.metadata.generation.unwrap_or(0).saturating_add(1),
            ..DataReturn::default()
        };
        for (claim, request, _) in &self.returning {
            consent
                .claims
                .insert(claim.name().to_owned(), request.number);
        }
        consent
    }

    /// Returns whether a later list of the claims still has the selected snapshots.
    pub fn are_unchanged(&self, claims: &[PersistentVolumeClaim]) -> bool {
        self.returning.iter().all(|(_, request, _)| {
            claims.iter().any(|claim| {
                SnapshotRequest::from_claim(claim).as_ref() == Some(request)
                    && matches!(request.state(claim), SnapshotState::Taken(_))
            })
        })
    }

    /// Adds the volumes to the plan of the rollback.
    pub fn describe(&self, plan: &mut Plan) {
        if !self.has_unprotected_image {
            plan.data_loss
                .retain(|loss| !compose_core::is_downgrade(loss));
        }

        for (claim, _, time) in &self.returning {
            let object = Object::new("PersistentVolumeClaim", claim.namespace(), claim.name());
            let age = human_duration(self.now.duration_since(*time));
            let loss = format!(
                "the writes since {time} ({age} ago) are lost; `orlop volume recover` keeps the \
                 present data"
            );
            plan.data_loss.push(Impact::new(&object, &loss));
            plan.interruptions
                .push(Impact::new(&object, "all its pods are stopped"));
            let text = format!("return {object} to its snapshot");
            plan.steps.push(Step::new(Action::Restore, object, text));
        }

        if !self.remaining.is_empty() {
            plan.warnings.push(format!(
                "this data does not return: {}. If the newer image has migrated a database there, \
                 the earlier image may fail. {}",
                self.remaining.join(", "),
                self.restore_advice()
            ));
        }
    }
}
