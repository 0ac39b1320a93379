//! Notices that the systemd unit of a host keeps exiting, so that `node add` does not wait for its timeout.

use admin_types::data_dir::{ADMIN_KUBECONFIG, DATA_DIR};
use kubectl::error::{Result, message};
use tokio::time::Instant;

use crate::node::host::{HostFacts, Role};
use crate::node::probe::POLL_INTERVAL;
use crate::node::ssh::Shell;

/// Number of restarts that end the wait. A few are normal: a join fails while the servers elect a leader.
const MAX_RESTARTS: u64 = 8;

/// Lowest `NRestarts` that was seen. A unit that was running already has counted earlier restarts.
#[derive(Default)]
pub struct UnitWatch(Option<u64>);

/// Waits until the first server of a cluster has started, or until `deadline`.
pub async fn wait_for_first_server(shell: &mut Shell, deadline: Instant) -> Result<()> {
    let mut unit = UnitWatch::default();
    let path = format!("{DATA_DIR}/{ADMIN_KUBECONFIG}");
    while !shell.run(r#"test -s "$1""#, &[&path]).await?.is_success {
        unit.check(shell, Role::Server).await?;
        if Instant::now() >= deadline {
            return message("the server has not started");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

// === impl UnitWatch ===

impl UnitWatch {
    /// Fails if the unit of the role has stopped, or keeps exiting.
    pub async fn check(&mut self, shell: &mut Shell, role: Role) -> Result<()> {
        let script = r#"systemctl show -p ActiveState,NRestarts "orlop-$1.service""#;
        let properties = shell
            .check("read the state of the unit", script, &[role.name()])
            .await?;
        if self.has_failed(&HostFacts::parse(&properties)) {
            return message(format!(
                "orlop-{} has stopped, or keeps exiting",
                role.name()
            ));
        }
        Ok(())
    }

    fn has_failed(&mut self, properties: &HostFacts) -> bool {
        // Error ignored: before version 235, systemd does not count restarts.
        let restarts = properties.get("NRestarts").parse::<u64>().unwrap_or(0);
        let earlier = self.0.map_or(restarts, |lowest| lowest.min(restarts));
        self.0 = Some(earlier);
        restarts - earlier >= MAX_RESTARTS
            || matches!(properties.get("ActiveState"), "failed" | "inactive")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_restarts_or_a_stop_end_the_wait() {
        let mut unit = UnitWatch::default();
        let mut is_running = |state: &str, restarts: u64| {
            !unit.has_failed(&HostFacts::parse(&format!(
                "ActiveState={state}\nNRestarts={restarts}"
            )))
        };

        assert!(is_running("active", 100));
        assert!(is_running("activating", 107));
        assert!(!is_running("active", 108));
        assert!(!is_running("failed", 100));
    }
}
