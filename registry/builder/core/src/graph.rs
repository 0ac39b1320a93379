//! Result of planning: the stages that a build needs, and their steps.

use oci::{ConfigFile, Platform};

use crate::error::Warning;
use crate::step::{Source, Step};

/// Result of [`crate::plan`].
#[derive(Clone, Debug, PartialEq)]
pub enum Planned {
    /// The configurations of these images are needed. Never empty, and without images that were given.
    NeedsImages(Vec<NeededImage>),
    /// The plan is complete.
    Ready(Box<Plan>),
}

/// Image that the Dockerfile refers to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NeededImage {
    /// Reference as it is written, after variables and named contexts were replaced: `debian:bookworm`.
    pub name: String,
    /// Line of an instruction that needs it.
    pub line: usize,
}

/// Everything that a build has to do.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    /// Stages that the target needs. Each comes after those that it reads. Never empty: the last one is the target.
    pub stages: Vec<Stage>,
    /// Platform of the image.
    pub platform: Platform,
    /// `SOURCE_DATE_EPOCH` in seconds since 1970: the latest time that files in new layers may have.
    pub source_date_epoch: Option<i64>,
    /// Probable mistakes. They include those that [`crate::check`] returns.
    pub warnings: Vec<Warning>,
    pub(crate) image: ConfigFile,
    pub(crate) instructions: Vec<Executed>,
}

/// `FROM` and the instructions after it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stage {
    /// Name in lower case, or `stage-N`.
    pub name: String,
    /// Line of `FROM`.
    pub line: usize,
    /// File system that the stage begins with: an image, an earlier stage or [`Source::Scratch`].
    pub base: Source,
    /// Name of the `FROM` in the progress output: `[build 1/5] FROM debian:bookworm`. Empty unless it is an image.
    pub base_name: String,
    /// Steps, in order.
    pub steps: Vec<Step>,
}

/// Instruction that gets an entry in the history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Executed {
    pub created_by: String,
    pub is_step: bool,
}
