//! Decides which volumes a backup contains, which backups are kept, and how the objects of a namespace are restored.
//! See `docs/adr/026-volume-backups.md`.

pub mod catalog;
pub mod condition;
pub mod lock;
pub mod manifest;
pub mod namespace;
pub mod retention;
pub mod selection;
