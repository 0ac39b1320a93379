//! Loader of Compose files. It gives them the meaning that they have for Docker Compose 5.
//!
//! [`load()`] finds the files and variables (`discovery`). It parses each file (`yaml`), replaces
//! its variables (`interpolation`), converts it to the long syntax (`convert`, driven by `schema`),
//! and merges it into the earlier ones (`documents`, `merge`). The result gets its `defaults` and
//! is checked for `consistency`. Every value keeps its file and line. The crate does no I/O: it
//! reads through [`Files`].

mod consistency;
mod context;
mod convert;
mod coolify;
mod defaults;
mod discovery;
mod documents;
mod dotenv;
mod error;
mod interpolation;
mod load;
mod merge;
mod node;
mod options;
mod print;
mod project;
mod schema;
mod service;
mod syntax;
mod units;
mod usage;
mod words;
mod yaml;

pub use coolify::split_generated;
pub use error::Diagnostic;
pub use load::{find_files, generated_variables, load, project_name, read_env_file};
pub use node::{Location, Map, Node, Value};
pub use options::{Files, MAX_FILE_SIZE, Options};
pub use project::{FileObject, Network, Project, Route, Volume};
pub use service::*;
pub use units::parse_bytes;
pub use usage::{Entry, Environment, Usage, render};
pub use words::split_words;
