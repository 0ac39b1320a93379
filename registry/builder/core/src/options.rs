//! What the user chooses about a build, besides the Dockerfile.

use std::collections::{BTreeMap, BTreeSet};

use oci::{Digest, Platform};
use serde::{Deserialize, Serialize};

use crate::context_paths::ContextPath;
use crate::error::PlanError;

/// Start of a named context that is a directory of the client. Its name follows. No image has such a name, so a node
/// that does not know directories refuses the build.
pub const DIRECTORY_PREFIX: &str = "directory://";
/// Last second of the year 9999, less a day: the latest time that RFC 3339 can express in every time zone.
const MAX_EPOCH: i64 = 253_402_207_200;

/// Options of a build.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BuildOptions {
    /// `--build-arg`.
    pub build_args: BTreeMap<String, String>,
    /// `--target`. The default is the last stage.
    pub target: Option<String>,
    /// Platform of the node that builds, and of the image.
    pub platform: Platform,
    /// `--host-users`: the pod has no user namespace, so that commands have all users and groups.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub host_users: bool,
    /// `--label`.
    pub labels: BTreeMap<String, String>,
    /// IDs of the secrets that the build has.
    pub secret_ids: BTreeSet<String>,
    /// `--allow-secret-in-image`: IDs of the secrets whose values the image may have. Left out if it is empty, because
    /// `orlop deploy` builds again when the JSON of the options changes.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub secrets_allowed_in_image: BTreeSet<String>,
    /// `--build-context`: by the name of an image or stage, the image that replaces it, or a [`DIRECTORY_PREFIX`].
    pub named_contexts: BTreeMap<String, String>,
    /// Digest of a listing that has each directory among the named contexts as its [`directory_entry`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directories: Option<Digest>,
    /// Paths that the client sends of the contexts. `None` if it sends all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub context_paths: Option<BTreeSet<ContextPath>>,
}

/// Returns the file name of a named context in [`BuildOptions::directories`]. Its own name may contain slashes.
pub fn directory_entry(name: &str) -> String {
    Digest::of(name.as_bytes()).hex().to_owned()
}

pub(crate) fn parse_epoch(text: Option<&str>) -> Result<Option<i64>, PlanError> {
    let Some(text) = text.filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    match text.parse() {
        Ok(seconds @ 0..=MAX_EPOCH) => Ok(Some(seconds)),
        _ => Err(PlanError::new(format!(
            "invalid SOURCE_DATE_EPOCH {text:?}: expected a number of seconds since 1970"
        ))),
    }
}
