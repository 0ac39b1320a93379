//! Makes systemd wait for the pods when the host shuts down.
//!
//! The unit's `TimeoutStopSec` can be too short: an upgrade replaces only the binary, and users can
//! raise `--shutdown-grace-period`. The agent then adds a drop-in that lasts until the next boot.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use jiff::SignedDuration;
use tokio::process::Command;

/// Units that Orlop installs. Any other unit belongs to the user.
const UNITS: [&str; 2] = ["orlop-agent.service", "orlop-server.service"];
/// Name of the drop-in. It sorts before `override.conf` of `systemctl edit`, which therefore wins.
const DROP_IN: &str = "10-shutdown-grace-period.conf";
/// Time for the agent and the server to exit after the last pod.
const EXIT_TIME: Duration = Duration::from_secs(60);

/// Extends the stop timeout of this process's unit if it is too short for `grace_period`.
pub(crate) async fn extend(grace_period: Duration) {
    let seconds = grace_period.saturating_add(EXIT_TIME).as_secs();
    if let Err(error) = extend_to(seconds).await {
        tracing::warn!(
            "a reboot may cut the grace period of pods short: {error:#}; set \
             TimeoutStopSec={seconds} in the unit"
        );
    }
}

async fn extend_to(seconds: u64) -> Result<()> {
    let cgroups = std::fs::read_to_string("/proc/self/cgroup").context("cannot find the unit")?;
    let Some(unit) = UNITS
        .into_iter()
        .find(|unit| cgroups.contains(&format!("/{unit}\n")))
    else {
        return Ok(());
    };
    if stop_timeout(unit).await?.as_secs() >= seconds {
        return Ok(());
    }

    let dir = Path::new("/run/systemd/system").join(format!("{unit}.d"));
    let content = format!("[Service]\nTimeoutStopSec={seconds}\n");
    std::fs::create_dir_all(&dir)
        .and_then(|()| std::fs::write(dir.join(DROP_IN), content))
        .with_context(|| format!("cannot write to {}", dir.display()))?;
    systemctl(&["daemon-reload"]).await?;

    let timeout = stop_timeout(unit).await?;
    ensure!(
        timeout.as_secs() >= seconds,
        "a drop-in of {unit} allows only {timeout:?}"
    );
    Ok(())
}

async fn stop_timeout(unit: &str) -> Result<Duration> {
    let text = systemctl(&["show", "--property=TimeoutStopUSec", "--value", unit]).await?;
    if text == "infinity" {
        return Ok(Duration::MAX);
    }
    // The text is like `1min 30s`.
    let timeout: SignedDuration = text.parse().context("cannot read the stop timeout")?;
    Ok(timeout.unsigned_abs())
}

async fn systemctl(arguments: &[&str]) -> Result<String> {
    let output = Command::new("systemctl")
        .args(arguments)
        .output()
        .await
        .context("cannot run systemctl")?;
    ensure!(
        output.status.success(),
        "systemctl failed: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
