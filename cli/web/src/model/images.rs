//! Images of the cluster's registry, and their builds.

use std::cmp::Reverse;

use admin_commands::status::fields::{self, text_at};
use admin_commands::status::observation::{Observation, Reading};
use admin_commands::status::report::Health;
use api::json::fields::items;
use jiff::Timestamp;
use registry_core::build::{BuildStatus, Failure, Phase};
use registry_core::health::Health as Copies;
use registry_core::image::ImageStatus;
use serde::{Deserialize as _, Serialize};
use serde_json::Value;

use super::sources::{BUILDS, IMAGES};
use super::{Item, Marks, id_of};

/// Maximum number of characters of the failure of a build in a list.
const MAX_FAILURE_CHARS: usize = 300;

/// Repository. The detail of its item is its newest tags.
#[derive(Serialize)]
pub struct Image {
    #[serde(flatten)]
    pub item: Item,
    pub repository: String,
    size: String,
    /// Number of reachable copies of the blob that has the fewest; `None` if that is unknown, or there is no blob.
    copies: Option<usize>,
    created: Option<Timestamp>,
}

/// Build. The detail of its item is its phase.
#[derive(Serialize)]
pub struct Build {
    #[serde(flatten)]
    pub item: Item,
    pub tags: String,
    node: Option<String>,
    started: Option<Timestamp>,
    finished: Option<Timestamp>,
    created: Option<Timestamp>,
}

/// Returns all images, the least healthy first.
pub(super) fn all(observation: &Observation, marks: &Marks<'_>) -> Reading<Vec<Image>> {
    let describe = |image: &Value| {
        // Error ignored: the server has a finding about an invalid status.
        let status = ImageStatus::deserialize(&image["status"]).unwrap_or_default();
        // Lost nodes remain holders until they are replaced.
        let copies = match Copies::of(&status) {
            Copies::Replicated(_) => status.blobs.values().map(|blob| blob.holders.len()).min(),
            Copies::SingleCopy(_) => Some(1),
            Copies::Unavailable(_) => Some(0),
            Copies::Empty | Copies::Unknown => None,
        };
        Image {
            item: marks.item(id_of(IMAGES, image), status.tag_list),
            repository: text_at(image, "/spec/repository").to_owned(),
            size: status.size,
            copies,
            created: fields::created(image),
        }
    };
    let mut images: Vec<Image> = observation
        .objects(IMAGES)?
        .values()
        .map(describe)
        .collect();
    images.sort_by_key(|image| Reverse(image.item.health));
    Ok(images)
}

/// Returns all builds, the newest first.
pub(super) fn builds(observation: &Observation, marks: &Marks<'_>) -> Reading<Vec<Build>> {
    let describe = |build: &Value| {
        // Error ignored: the build is shown as unknown below.
        let status = Option::<BuildStatus>::deserialize(&build["status"])
            .map(Option::unwrap_or_default)
            .ok();
        let phase = status.as_ref().map(|status| status.phase);
        let status = status.unwrap_or_default();
        let detail = phase.map_or("Unknown".to_owned(), |phase| format!("{phase:?}"));
        let mut item = marks.item(id_of(BUILDS, build), detail);
        // The problems of `why` lack builds that a later one has replaced.
        (item.health, item.message) = match phase {
            Some(Phase::Succeeded) => (Health::Healthy, String::new()),
            Some(Phase::Failed) => (
                Health::Problem,
                failure_text(status.failure.unwrap_or_default()),
            ),
            Some(Phase::Cancelled) => (Health::Warning, String::new()),
            Some(Phase::Pending | Phase::Running) if item.health == Health::Healthy => {
                (Health::Progressing, String::new())
            }
            Some(Phase::Pending | Phase::Running) => (item.health, item.message),
            None => (Health::Unknown, "its status is invalid".to_owned()),
        };
        let tags: Vec<&str> = items(&build["spec"]["tags"])
            .iter()
            .filter_map(Value::as_str)
            .collect();
        Build {
            item,
            tags: tags.join(", "),
            node: status.node,
            started: status.start_time,
            finished: status.completion_time,
            created: fields::created(build),
        }
    };
    let mut builds: Vec<Build> = observation
        .objects(BUILDS)?
        .values()
        .map(describe)
        .collect();
    builds.sort_by_key(|build| Reverse(build.created));
    Ok(builds)
}

fn failure_text(Failure { line, message, .. }: Failure) -> String {
    let place = line
        .map(|line| format!("line {line}: "))
        .unwrap_or_default();
    explain_types::render::printable(&format!("{place}{message}"), MAX_FAILURE_CHARS)
}
