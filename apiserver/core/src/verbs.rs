//! API verbs, each implemented once for all kinds.

pub(crate) mod apply;
pub(crate) mod create;
pub(crate) mod delete;
pub(crate) mod field_manager;
pub(crate) mod patch;
pub(crate) mod read;
pub(crate) mod unparsed_fields;
pub(crate) mod update;
pub(crate) mod watch;
