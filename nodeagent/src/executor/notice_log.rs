//! Logs why containers are restarted and why pods are stopped.

use jiff::Timestamp;
use nodeagent_core::lifecycle::PodNotice;
use nodeagent_core::saturating_time::saturating_since;
use tracing::{info, warn};

/// Target of these lines, which the default log filter includes.
const TARGET: &str = "orlop::pods";

/// Logs a notice. The caller must be inside the pod's span, which names the pod.
pub(super) fn log(notice: &PodNotice) {
    match notice {
        PodNotice::StoppingContainer { container, reason } => {
            info!(target: TARGET, container, reason, "stopping a container");
        }
        PodNotice::RestartingContainer { container, reason } => {
            info!(target: TARGET, container, reason, "restarting a container");
        }
        PodNotice::SandboxLost { created_at } => {
            let reason = sandbox_loss_reason(*created_at);
            info!(target: TARGET, reason, "the pod lost its sandbox");
        }
        PodNotice::StoppingPod { reason } => info!(target: TARGET, reason, "stopping the pod"),
    }
}

/// Attributes the loss of a sandbox to a reboot if the sandbox is older than the host's uptime.
fn sandbox_loss_reason(created_at: Timestamp) -> &'static str {
    let age = saturating_since(created_at, Timestamp::now());
    match nix::sys::sysinfo::sysinfo() {
        Ok(host) if age > host.uptime() => "the host was rebooted",
        Ok(_) => "the sandbox was stopped or killed",
        Err(error) => {
            warn!(%error, "cannot read the uptime; reboots are not recognized");
            "unknown"
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_sandbox_from_before_the_boot_was_lost_in_a_reboot() {
        let reboot = "the host was rebooted";
        assert_eq!(sandbox_loss_reason(Timestamp::UNIX_EPOCH), reboot);
        assert_ne!(sandbox_loss_reason(Timestamp::now()), reboot);
    }
}
