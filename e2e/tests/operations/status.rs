//! `orlop status` shows a failed Job, a dead server, and that it knows nothing without a quorum.

use anyhow::{Context, Result, ensure};
use e2e::image::TOOL;
use e2e::machine::Machine;
use e2e::wait::eventually;

use super::installation::{self, on_machines};

pub fn failures() -> Result<()> {
    on_machines(|machines: &mut [Machine; 3], image| {
        installation::install_servers(machines, "--disable-agent")?;
        let [first, second, third] = machines;
        installation::install_agent(first, first, image)?;
        wait_for_status(first, true, "3 of 3 reachable")?;

        let pod = format!(
            "{{restartPolicy: Never, containers: [{{name: a, image: '{TOOL}', args: [exit, '1']}}]}}"
        );
        let spec = format!("{{backoffLimit: 0, template: {{spec: {pod}}}}}");
        installation::apply(
            first,
            &format!("apiVersion: batch/v1\nkind: Job\nmetadata: {{name: nightly}}\nspec: {spec}"),
        )?;
        first.orlop_ok("wait --for=condition=Failed job/nightly --timeout=60s")?;
        // Events expire, so the result must not depend on them.
        first.orlop_ok("delete events --all")?;
        wait_for_status(first, false, "nightly")?;
        first.orlop_ok("delete job nightly")?;
        wait_for_status(first, true, "3 of 3 reachable")?;

        third.cut_power()?;
        wait_for_status(first, false, "2 of 3 reachable")?;

        second.cut_power()?;
        let status = wait_for_status(first, false, "1 of 3 reachable")?;
        let nodes = status.lines().find(|line| line.starts_with("Nodes")).context("no line about nodes")?;
        ensure!(nodes.contains("unknown"), "{status}");
        Ok(())
    })
}

/// Waits until the output of `orlop status` contains `text`, and its exit status tells whether all `is_healthy`.
fn wait_for_status(server: &Machine, is_healthy: bool, text: &str) -> Result<String> {
    eventually(&format!("the status contains {text:?}"), || {
        let output = server.orlop("status")?;
        let status = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        ensure!(
            status.contains(text) && output.status.success() == is_healthy,
            "{}: {status}",
            output.status
        );
        Ok(status)
    })
}
