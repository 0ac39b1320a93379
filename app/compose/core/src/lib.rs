//! Translates a Compose project to the objects of an App (docs/reference/compose.md).
//!
//! [`requirements`] checks a project, and says what the client must build, resolve, read and pack.
//! [`translate`] takes the results, and returns the objects. Both run the same steps, which are
//! listed in `translate.rs`. `keys.txt` says what is done with each key. [`Change::between`] and
//! [`plan()`] compare the result with the App in the cluster.
//!
//! - The objects depend only on the arguments, and not on where the project is.
//! - The workload of a service depends on other services only through shared relative paths,
//!   `volumes_from`, `network_mode`, and `depends_on`.
//! - The values of variables, secrets and configs are only in Secrets.

mod anonymous;
mod change;
mod container;
mod context;
mod extension;
mod generated;
mod identity;
mod images;
mod ingress;
mod inputs;
mod keys;
mod lifecycle;
mod macvlan;
mod member;
mod mounts;
mod names;
mod networks;
mod one_service;
mod outputs;
mod placement;
mod plan;
mod pod;
mod ports;
mod project_paths;
mod replicas;
mod rollout;
mod secret;
pub mod seeded_claims;
mod selection;
mod services;
mod storage;
mod template;
#[cfg(test)]
mod tests;
mod translate;
mod variables;
mod workload;

pub use change::Change;
pub use container::{NO_ENTRYPOINT, escaped};
pub use generated::{Generator, host_variable, is_kept, wildcard_domain};
pub use ingress::ingress;
pub use inputs::{Cluster, HostOption, Image, Inputs, InvalidHost, LocalPath, Options};
pub use lifecycle::{BY_COMMAND, Operation, OperationError, operate};
pub use names::{object_name, service_label};
pub use one_service::service_requirements;
pub use outputs::{
    Build, BuildSecret, MountSource, PACKED_FILE, PullPolicy, Refused, Requirements, Translation,
};
pub use plan::{Current, is_downgrade, plan, summary};
pub use project_paths::client_path;
pub use replicas::{replica_remarks, replicate_by_default};
pub use secret::HashedSecret;
pub use selection::Selected;
pub use storage::volume_claims;
pub use translate::{requirements, translate};
pub use variables::{
    Changes, VARIABLES_KEY, VariableError, Variables, check_changes, with_changes,
};
