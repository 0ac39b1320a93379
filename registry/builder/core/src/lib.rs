//! Plans builds: the meaning of Dockerfile instructions, cache keys and image configurations.
//!
//! - [`check`] finds what is wrong with a Dockerfile without knowing its base images. Clients call it first.
//! - [`plan`] turns a Dockerfile and the configurations of its images into a [`Plan`]: stages, and their [`Step`]s.
//! - [`Step::cache_key`] names the result of a step, and [`Plan::image_config`] describes the finished image.
//!
//! Instructions mean what they mean in BuildKit. Each has a file in `instructions/`, and a line in `instructions.rs`.

mod cache_key;
mod chmod;
mod context_paths;
mod error;
mod flags;
mod graph;
mod image_config;
mod instructions;
mod options;
mod outline;
mod paths;
mod planner;
mod progress;
mod stage_builder;
mod step;
#[cfg(test)]
mod tests;

pub use chmod::Chmod;
pub use context_paths::{ContextPath, INCOMPLETE_CONTEXT};
pub use error::{PlanError, Warning};
pub use graph::{NeededImage, Plan, Planned, Stage};
pub use image_config::{StepLayer, base_diff_ids};
pub use options::{BuildOptions, DIRECTORY_PREFIX, directory_entry};
pub use paths::resolve as resolve_path;
pub use planner::{MAX_IMAGES, check, plan};
pub use step::{
    Action, CacheMount, CopyFiles, CopySource, Mkdir, Mount, MountKind, Run, SecretVariable,
    Sharing, Source, Step,
};
