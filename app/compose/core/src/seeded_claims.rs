//! Compatibility with *seeded* claims: the claims of project directories that earlier versions of
//! Orlop filled once from an image. They have their files at the root, and begin without a record.

use std::ops::Range;

use api_typed::object::Object as _;
use directory_core::{DIRECTORY, Deployed, GitStatus, Layout, Record, Tree};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;

/// Annotation of a seeded claim: the reference of its image, or `nothing`.
pub(crate) const SEED_IMAGE: &str = "app.orlop.dev/filled-from";
/// Times that the files of such an image have, in seconds since 1970.
const SEED_TIMES: Range<i64> = 1_000_000_000..1_000_000_000 + (1 << 28);
const NANOSECONDS: i64 = 1_000_000_000;

/// Returns whether a claim belongs to a project directory, seeded or not.
pub fn is_directory_claim(claim: &PersistentVolumeClaim) -> bool {
    claim.annotation(DIRECTORY).is_some() || claim.annotation(SEED_IMAGE).is_some()
}

/// Returns where the claim of a project directory has its files. `None` stands for a new claim.
pub fn claim_layout(claim: Option<&PersistentVolumeClaim>) -> Layout {
    match claim.and_then(|claim| claim.annotation(SEED_IMAGE)) {
        Some(_) => Layout::Flat,
        None => Layout::Nested,
    }
}

/// Returns the digest of the image from which a claim was filled.
pub fn seed_digest(claim: &PersistentVolumeClaim) -> Option<&str> {
    Some(claim.annotation(SEED_IMAGE)?.rsplit_once('@')?.1)
}

/// Returns what is known about the image of a claim. It had the live files that no service has
/// written since, and the local files that are older than the claim. Other differences conflict.
pub fn seed_record(claim: &PersistentVolumeClaim, local: &Tree, live: &Tree) -> Record {
    let created = claim.creation_timestamp().as_second();
    let mut record = Record::default();
    for (path, found) in live {
        let entry = if SEED_TIMES.contains(&(found.mtime / NANOSECONDS)) {
            found
        } else if let Some(own) = local.get(path)
            && own.mtime / NANOSECONDS <= created
        {
            own
        } else {
            continue;
        };
        let deployed = Deployed {
            entry: entry.clone(),
            checkout: String::new(),
            git: GitStatus::Untracked,
        };
        record.files.insert(path.clone(), deployed);
    }
    record
}
