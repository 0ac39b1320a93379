//! Flags of the control plane, which `orlop server` and `orlop up` both have.

use clap::Args;
use serde::{Deserialize, Serialize};

use crate::audit::AuditArgs;
use crate::node_lifecycle_args::NodeLifecycleArgs;
use crate::oidc::OidcArgs;
use crate::scheduled_backups::ScheduledBackupArgs;
use crate::scheduling_args::SchedulingArgs;
use crate::service_args::ServiceArgs;
use crate::toleration_args::TolerationArgs;

/// Flags of the control plane.
#[derive(Args, Clone, Debug, Serialize, Deserialize)]
pub struct ControlPlaneArgs {
    /// Flags of the scheduler.
    #[command(flatten)]
    pub scheduling: SchedulingArgs,
    /// Flags for Services.
    #[command(flatten)]
    pub services: ServiceArgs,
    /// OpenID Connect flags.
    #[command(flatten)]
    pub oidc: OidcArgs,
    /// Flags for nodes that fail.
    #[command(flatten)]
    pub node_lifecycle: NodeLifecycleArgs,
    /// Flags for the default tolerations of pods.
    #[command(flatten)]
    pub tolerations: TolerationArgs,
    /// Audit log flags.
    #[command(flatten)]
    pub audit: AuditArgs,
    /// Flags for scheduled backups.
    #[command(flatten)]
    pub backups: ScheduledBackupArgs,
}
