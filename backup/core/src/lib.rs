//! Decides which volumes and images a backup contains, which backups are kept, and how the objects
//! of a namespace are restored. See `docs/adr/026-volume-backups.md`.

pub mod catalog;
pub mod claim;
pub mod condition;
pub mod data_request;
pub mod image;
pub mod lock;
pub mod manifest;
#[cfg(test)]
mod model;
pub mod move_steps;
pub mod namespace;
pub mod placement;
pub mod report;
pub mod retention;
pub mod selection;
pub mod switch_steps;
pub mod volume_file;
