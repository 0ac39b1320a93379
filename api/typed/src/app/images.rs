//! Images that a rollback leaves in place (docs/adr/089-images-that-stay.md).
//!
//! A new image may convert the files of its volume, and the old image may be unable to read them.
//! A *writer* is a container of a service, together with one volume that the container can write
//! to. The status of an App records the last image that each writer has started with. A writer has
//! *left* its volume when a revision lacks the writer. A writer that starts on the volume after
//! that is its *successor*, as when a service is renamed.
//!
//! Tasks are no writers, because a rollback does not run them.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Container;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{AppObjects, Location, MAX_REVISIONS, ObjectId, PodOwner, is_worker_entry};
use crate::object::Object as _;
use crate::pod::is_sidecar;

/// Annotation of a workload with its [`RollbackPolicy`]: `always` or `never`.
pub const ROLLBACK: &str = "app.orlop.dev/rollback";

/// Whether an automatic rollback returns the images of a service after they have started.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum RollbackPolicy {
    /// The image of a container returns unless the container writes to a volume.
    #[default]
    WithoutVolume,
    /// All images return.
    Always,
    /// No image returns.
    Never,
}

/// Container of a service, and a volume that the container can write to.
#[derive(Clone, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(default)]
pub struct Writer {
    /// Name of the service.
    pub service: String,
    /// Name of the container.
    pub container: String,
    /// The volume. `None` stands for the data elsewhere that [`RollbackPolicy::Never`] protects.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume: Option<Location>,
}

/// Writers, each with its image.
pub type Writers = BTreeMap<Writer, String>;

/// Last image that a writer has started with.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct StartedImage {
    /// The writer.
    pub writer: Writer,
    /// The image.
    pub image: String,
    /// Revision that was the last revision when the image started.
    pub revision: i64,
    /// Whether a release or a rollback had completed with the image before the last revision.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_worked: bool,
    /// Revision in which the writer left the volume, unless the writer has started again since.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub left_in: Option<i64>,
    /// Images that the writer had before, the oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<String>,
}

/// Last images of all writers of an App.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct StartedImages(Vec<StartedImage>);

/// Image that an automatic rollback leaves in place.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct KeptImage {
    /// Name of the service in the revision that the rollback returns to.
    pub service: String,
    /// Name of the container in that revision.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub container: String,
    /// The image.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub image: String,
    /// Revision in which the image started.
    pub revision: i64,
}

/// Service whose new image will stay in a rollback, once the image has started.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct StayingImage {
    /// Name of the service.
    pub service: String,
    /// Workload of the service.
    pub workload: ObjectId,
    /// Volumes that the new image gets from an earlier image. With [`RollbackPolicy::Never`],
    /// there may be no such volume.
    pub volumes: BTreeSet<Location>,
}

/// Reason why there can be no rollback: it is unknown which image can read a volume.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error(
    "a rollback would start the earlier image of {service} on files that {successor} may have \
     converted"
)]
pub struct VolumeTakenOver {
    /// Service that has left the volume.
    pub service: String,
    /// Service that has started on the volume since.
    pub successor: String,
}

/// Returns the services of the `new` revision whose images change, and will stay in a rollback to
/// the `old` revision.
pub fn staying_images(old: &AppObjects, new: &AppObjects) -> Vec<StayingImage> {
    let before = old.possible_writers();
    let after = new.possible_writers();
    let replaces_image = |writer: &Writer, image: &str| {
        let is_added = !writer.is_among(&before);
        before.iter().any(|(other, other_image)| {
            let is_predecessor = is_added && other.shares_volume(writer) && !other.is_among(&after);
            (other.is(writer) || is_predecessor) && !is_same_image(other_image, image)
        })
    };

    let mut staying = Vec::new();
    for owner in new.pod_owners() {
        let mut writers = owner.writers(owner.rollback_policy());
        writers.retain(|writer, image| replaces_image(writer, image));
        if !writers.is_empty() {
            staying.push(StayingImage {
                service: owner.service.to_owned(),
                workload: owner.id.clone(),
                volumes: writers
                    .into_keys()
                    .filter_map(|writer| writer.volume)
                    .collect(),
            });
        }
    }
    staying
}

/// Returns whether two references are equal, or have the same digest.
fn is_same_image(first: &str, second: &str) -> bool {
    first.rsplit('@').next() == second.rsplit('@').next()
}

/// Returns a reference without its digest.
fn tagged_name(image: &str) -> &str {
    image.split_once('@').map_or(image, |(name, _)| name)
}

/// Returns a reference without its tag and its digest.
fn repository(image: &str) -> &str {
    let name = tagged_name(image);
    match name.rsplit_once(':') {
        Some((repository, tag)) if !tag.contains('/') => repository,
        _ => name,
    }
}

// === impl RollbackPolicy ===

impl RollbackPolicy {
    /// Parses a value of [`ROLLBACK`].
    pub fn parse(value: &str) -> Option<Self> {
        match value {
            "always" => Some(Self::Always),
            "never" => Some(Self::Never),
            _ => None,
        }
    }
}

// === impl Writer ===

impl Writer {
    /// Returns whether both writers are the same container, with the same data.
    fn is(&self, other: &Self) -> bool {
        self.service == other.service
            && self.container == other.container
            && (self.volume == other.volume || self.shares_volume(other))
    }

    fn is_among(&self, writers: &Writers) -> bool {
        writers.keys().any(|other| self.is(other))
    }

    fn shares_volume(&self, other: &Self) -> bool {
        match (&self.volume, &other.volume) {
            (Some(own), Some(other)) => own.overlaps(other),
            _ => false,
        }
    }
}

// === impl PodOwner ===

impl PodOwner<'_> {
    /// Returns the policy that [`ROLLBACK`] declares. Validation refuses unknown values.
    pub fn rollback_policy(&self) -> RollbackPolicy {
        match self.annotation(ROLLBACK).and_then(RollbackPolicy::parse) {
            Some(policy) => policy,
            None => RollbackPolicy::WithoutVolume,
        }
    }

    /// Returns the writers whose images stay under a policy.
    pub fn writers(&self, policy: RollbackPolicy) -> Writers {
        let mut writers = Writers::new();
        let is_task = self.id.is_job() && !is_worker_entry(self.entry);
        if policy == RollbackPolicy::Always || is_task || self.id.is_cron_job() {
            return writers;
        }

        let init_containers = self.all_containers().skip(self.main_containers().len());
        let sidecars = init_containers.filter(|container| is_sidecar(container));
        for container in self.main_containers().iter().chain(sidecars) {
            let mut volumes: Vec<_> = self.written_by(container).into_iter().map(Some).collect();
            if policy == RollbackPolicy::Never {
                volumes.push(None);
            }

            for volume in volumes {
                let writer = Writer {
                    service: self.service.to_owned(),
                    container: container.name.clone(),
                    volume,
                };
                writers.insert(writer, container.image.clone().unwrap_or_default());
            }
        }
        writers
    }

    /// Returns the locations that a container can write to.
    fn written_by(&self, container: &Container) -> Vec<Location> {
        let mounts = container.volume_mounts.iter().flatten();
        let devices = container.volume_devices.iter().flatten();
        let names = mounts
            .filter(|mount| mount.read_only != Some(true))
            .map(|mount| mount.name.as_str())
            .chain(devices.map(|device| device.name.as_str()));

        let mut locations = Vec::new();
        for name in names {
            if self
                .claim_templates
                .iter()
                .any(|claim| claim.name() == name)
            {
                locations.push(Location::of_claim_template(name, &self.id.name));
            } else if let Some(volume) = self.volumes().iter().find(|volume| volume.name == name) {
                locations.extend(Location::of(&json!(volume)));
            }
        }
        locations
    }
}

// === impl AppObjects ===

impl AppObjects<'_> {
    /// Returns the writers whose images stay under the policies of this revision.
    pub fn writers(&self) -> Writers {
        let owners = self.pod_owners().iter();
        owners
            .flat_map(|owner| owner.writers(owner.rollback_policy()))
            .collect()
    }

    /// Returns the writers whose images can stay under the policies of another revision.
    pub fn possible_writers(&self) -> Writers {
        let owners = self.pod_owners().iter();
        owners
            .flat_map(|owner| owner.writers(RollbackPolicy::Never))
            .collect()
    }
}

// === impl StartedImage ===

impl StartedImage {
    /// Returns whether the writer has had an image. An earlier tag counts even if it has moved.
    fn has_had(&self, image: &str) -> bool {
        let name = tagged_name(image);
        let has_other_tag = name != tagged_name(&self.image);
        self.earlier.iter().chain([&self.image]).any(|earlier| {
            is_same_image(earlier, image) || has_other_tag && tagged_name(earlier) == name
        })
    }

    fn replace_image(&mut self, image: &str) {
        let previous = std::mem::replace(&mut self.image, image.to_owned());
        self.earlier.push(previous);
        self.has_worked = false;

        // After a return to an earlier image, the images that followed it are upgrades again.
        if let Some(position) = self.earlier.iter().position(|earlier| earlier == image) {
            self.earlier.truncate(position);
        }
        if self.earlier.len() > MAX_REVISIONS {
            self.earlier.remove(0);
        }
    }
}

// === impl StartedImages ===

impl StartedImages {
    /// Returns whether no start is recorded.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the last start of a writer.
    pub fn of(&self, writer: &Writer) -> Option<&StartedImage> {
        self.0.iter().find(|start| start.writer.is(writer))
    }

    /// Returns whether a service has started with an image that has not worked yet.
    pub fn is_new(&self, service: &str, image: &str) -> bool {
        self.0.iter().any(|start| {
            start.writer.service == service && start.image == image && !start.has_worked
        })
    }

    /// Records that a writer runs with an image. `target` has the writers that the App should run.
    pub fn record(&mut self, writer: &Writer, image: &str, revision: i64, target: &Writers) {
        let Some(start) = self.0.iter_mut().find(|start| start.writer.is(writer)) else {
            self.0.push(StartedImage {
                writer: writer.clone(),
                image: image.to_owned(),
                revision,
                ..StartedImage::default()
            });
            return;
        };

        if start.image != image {
            start.replace_image(image);
            start.revision = revision;
        }
        if start.left_in.is_some() && writer.is_among(target) {
            start.left_in = None;
            start.revision = revision;
        }
    }

    /// Records that the writers which the `target` lacks have left their volumes.
    pub fn record_departures(&mut self, target: &Writers, revision: i64) {
        for start in &mut self.0 {
            if !start.writer.is_among(target) {
                start.left_in.get_or_insert(revision);
            }
        }
    }

    /// Records that a release or a rollback has completed in a revision. Forgets the writers that
    /// left so long ago that no kept revision has them.
    pub fn record_completion(&mut self, revision: i64) {
        let oldest = revision.saturating_sub_unsigned(MAX_REVISIONS as u64);
        self.0
            .retain(|start| start.left_in.is_none_or(|left_in| left_in > oldest));

        for start in &mut self.0 {
            start.has_worked |= start.left_in.is_none();
        }
    }

    /// Forgets the starts that do not count under the policies of the `latest` revision.
    pub fn apply_policies(&mut self, latest: &AppObjects) {
        self.0.retain(|start| {
            let owner = latest.pod_owner(&start.writer.service);
            match owner.map(PodOwner::rollback_policy) {
                Some(RollbackPolicy::Always) => false,
                Some(RollbackPolicy::WithoutVolume) => start.writer.volume.is_some(),
                Some(RollbackPolicy::Never) | None => true,
            }
        });
    }

    /// Returns the images that a rollback to the revision with these objects leaves in place.
    ///
    /// # Errors
    /// If a successor has an image that cannot take the place of the image of its predecessor.
    pub fn kept_in(&self, fallback: &AppObjects) -> Result<Vec<KeptImage>, VolumeTakenOver> {
        let writers = fallback.possible_writers();

        // If the volumes of a container have had different images, the latest image stays.
        let mut kept = BTreeMap::<(&str, &str), &StartedImage>::new();
        for (writer, image) in &writers {
            if let Some(start) = self.last_start(writer, &writers)?
                && !is_same_image(&start.image, image)
            {
                let container = (writer.service.as_str(), writer.container.as_str());
                let latest = kept.entry(container).or_insert(start);
                if start.revision > latest.revision {
                    *latest = start;
                }
            }
        }

        let images = kept
            .into_iter()
            .map(|((service, container), start)| KeptImage {
                service: service.to_owned(),
                container: container.to_owned(),
                image: start.image.clone(),
                revision: start.revision,
            });
        Ok(images.collect())
    }

    /// Returns the last start of a writer of the `fallback` revision, or of the writer's successor.
    fn last_start(
        &self,
        writer: &Writer,
        fallback: &Writers,
    ) -> Result<Option<&StartedImage>, VolumeTakenOver> {
        let Some(own) = self.of(writer) else {
            return Ok(None);
        };
        let mut successors = self.displaced_by(writer, fallback);
        successors.retain(|start| own.left_in.is_some_and(|left_in| start.revision >= left_in));
        let Some(&latest) = successors.iter().max_by_key(|start| start.revision) else {
            return Ok(Some(own));
        };

        // A successor can itself have left the volume to a later successor.
        successors.retain(|start| {
            start.revision == latest.revision
                || start
                    .left_in
                    .is_none_or(|left_in| left_in > latest.revision)
        });

        // The image of another program does not work with the settings of this container.
        successors.retain(|start| {
            repository(&start.image) == repository(&own.image)
                || is_same_image(&start.image, &own.image)
        });
        match successors.split_first() {
            Some((&first, others)) if others.iter().all(|other| other.image == first.image) => {
                Ok(Some(first))
            }
            _ => Err(VolumeTakenOver {
                service: writer.service.clone(),
                successor: latest.writer.service.clone(),
            }),
        }
    }

    /// Returns the starts on the volume of a writer by other writers, which `next` lacks.
    fn displaced_by(&self, writer: &Writer, next: &Writers) -> Vec<&StartedImage> {
        let starts = self.0.iter();
        starts
            .filter(|start| start.writer.shares_volume(writer) && !start.writer.is_among(next))
            .collect()
    }

    /// Returns whether a writer of the `next` revision gets an earlier image than the last image
    /// on its volume. In an undo, every other image is an earlier image.
    pub fn is_downgrade(
        &self,
        writer: &Writer,
        image: &str,
        next: &Writers,
        is_undo: bool,
    ) -> bool {
        let own = self.of(writer);
        let mut starts = self.displaced_by(writer, next);
        starts.extend(own);

        let last = match own {
            Some(own) if own.left_in.is_none() => Some(own),
            _ => starts.iter().copied().max_by_key(|start| start.revision),
        };
        last.is_some_and(|last| !is_same_image(&last.image, image))
            && (is_undo || starts.iter().any(|start| start.has_had(image)))
    }
}
