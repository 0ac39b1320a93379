//! What the user chooses about a build, besides the Dockerfile.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::error::PlanError;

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
    /// `--label`.
    pub labels: BTreeMap<String, String>,
    /// IDs of the secrets that the build has.
    pub secret_ids: BTreeSet<String>,
    /// `--build-context NAME=docker-image://IMAGE`: by the name of an image or stage, the image that replaces it.
    pub named_contexts: BTreeMap<String, String>,
}

/// Operating system and processor, with the names that images use: `linux/arm/v7`. The default is `linux/amd64`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Platform {
    /// `linux`.
    pub os: String,
    /// `amd64`, `arm64`, ….
    pub architecture: String,
    /// Version of the architecture. Empty for its baseline.
    #[serde(default)]
    pub variant: String,
}

/// Text that is not a [`Platform`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid platform {0:?}: expected OS/ARCHITECTURE[/VARIANT], such as linux/amd64")]
pub struct InvalidPlatform(String);

// === impl BuildOptions ===

impl BuildOptions {
    /// Returns the build argument `SOURCE_DATE_EPOCH`, in seconds since 1970. [`crate::Plan::source_date_epoch`] also
    /// considers a default in the Dockerfile.
    pub fn source_date_epoch(&self) -> Result<Option<i64>, PlanError> {
        parse_epoch(self.build_args.get("SOURCE_DATE_EPOCH").map(String::as_str))
    }
}

pub(crate) fn parse_epoch(text: Option<&str>) -> Result<Option<i64>, PlanError> {
    let Some(text) = text.filter(|text| !text.is_empty()) else { return Ok(None) };
    match text.parse() {
        Ok(seconds @ 0..=MAX_EPOCH) => Ok(Some(seconds)),
        _ => Err(PlanError::new(format!(
            "invalid SOURCE_DATE_EPOCH {text:?}: expected a number of seconds since 1970"
        ))),
    }
}

// === impl Platform ===

impl Platform {
    /// Returns the platform of Linux on an architecture, as Kubernetes or Rust names it.
    pub fn linux(architecture: &str) -> Self {
        Self::normalized("linux", architecture, "")
    }

    fn normalized(os: &str, architecture: &str, variant: &str) -> Self {
        let (architecture, variant) = match (architecture, variant) {
            ("amd64" | "x86_64" | "x86-64", "" | "v1") => ("amd64", ""),
            ("x86_64" | "x86-64", _) => ("amd64", variant),
            ("arm64" | "aarch64", "" | "8" | "v8") => ("arm64", ""),
            ("aarch64", _) => ("arm64", variant),
            ("arm" | "armhf", "" | "7") => ("arm", "v7"),
            ("armel", "") => ("arm", "v6"),
            ("i386", _) => ("386", ""),
            other => other,
        };
        Self { os: os.to_owned(), architecture: architecture.to_owned(), variant: variant.to_owned() }
    }
}

impl Default for Platform {
    fn default() -> Self {
        Self::linux("amd64")
    }
}

impl fmt::Display for Platform {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.os, self.architecture)?;
        if self.variant.is_empty() { Ok(()) } else { write!(formatter, "/{}", self.variant) }
    }
}

impl FromStr for Platform {
    type Err = InvalidPlatform;

    fn from_str(text: &str) -> Result<Self, InvalidPlatform> {
        let lower = text.to_ascii_lowercase();
        let parts: Vec<&str> = lower.split('/').collect();
        let is_word = |part: &&str| {
            !part.is_empty() && part.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c))
        };
        match parts[..] {
            _ if !parts.iter().all(is_word) => Err(InvalidPlatform(text.to_owned())),
            [architecture] if !["linux", "windows", "darwin"].contains(&architecture) => {
                Ok(Self::linux(architecture))
            }
            [os, architecture] => Ok(Self::normalized(os, architecture, "")),
            [os, architecture, variant] => Ok(Self::normalized(os, architecture, variant)),
            _ => Err(InvalidPlatform(text.to_owned())),
        }
    }
}
