//! `orlop status` shows a failed Job, a dead server, and that it knows nothing without a quorum. The example and the role
//! of its guide are those of this cluster.

use anyhow::{Context, Result, ensure};
use e2e::image::TOOL;
use e2e::machine::Machine;
use e2e::wait::eventually;

use super::installation::{self, on_machines};

const GUIDE: &str = include_str!("../../../docs/guides/cluster-health.md");

pub fn failures() -> Result<()> {
    on_machines(|machines: &mut [Machine; 3], image| {
        installation::install_servers(machines, "--disable-agent")?;
        let [first, second, third] = machines;
        installation::install_agent(first, first, image)?;
        wait_for_status(first, true, "Health        healthy")?;
        check_role(first)?;

        fail_job(first, "nightly")?;
        // Events expire, so the result must not depend on them.
        first.orlop_ok("delete events --all")?;
        wait_for_status(first, false, "nightly")?;
        first.orlop_ok("delete job nightly")?;
        wait_for_status(first, true, "3 of 3 reachable")?;

        fail_job(first, "nightly")?;
        third.cut_power()?;
        eventually("the status is that of the guide", || {
            first.orlop_ok("delete events --all --all-namespaces")?;
            let status = wait_for_status(first, false, "2 of 3 reachable")?;
            let printed: Vec<Vec<&str>> = status.lines().map(fixed_words).collect();
            let missing = example("$ orlop status\n")?
                .lines()
                .find(|line| !printed.contains(&fixed_words(line)));
            ensure!(missing.is_none(), "{missing:?} is not in\n{status}");
            Ok(())
        })?;

        second.cut_power()?;
        let status = wait_for_status(first, false, "1 of 3 reachable")?;
        let nodes = status
            .lines()
            .find(|line| line.starts_with("Nodes"))
            .context("no line about nodes")?;
        ensure!(nodes.contains("unknown"), "{status}");
        Ok(())
    })
}

/// Creates a Job, and waits until it has failed.
pub fn fail_job(server: &Machine, name: &str) -> Result<()> {
    let pod = format!(
        "{{restartPolicy: Never, containers: [{{name: a, image: '{TOOL}', args: [exit, '1']}}]}}"
    );
    let spec = format!("{{backoffLimit: 0, template: {{spec: {pod}}}}}");
    installation::apply(
        server,
        &format!("apiVersion: batch/v1\nkind: Job\nmetadata: {{name: {name}}}\nspec: {spec}"),
    )?;
    server
        .orlop_ok(&format!(
            "wait --for=condition=Failed job/{name} --timeout=60s"
        ))
        .map(drop)
}

/// Checks that the role in the guide is enough for all sections.
fn check_role(server: &Machine) -> Result<()> {
    installation::apply(server, example("```yaml\n")?)?;
    server
        .orlop_ok("create clusterrolebinding status --clusterrole orlop-status --user monitor")?;
    eventually("the role is enough", || {
        let status = server.orlop_ok("status --as monitor")?;
        ensure!(status.contains("Health        healthy"), "{status}");
        Ok(())
    })
}

/// Returns the rest of the guide's block of code that has the text `start`.
fn example(start: &str) -> Result<&'static str> {
    let (_, rest) = GUIDE
        .split_once(start)
        .with_context(|| format!("the guide lacks {start:?}"))?;
    Ok(rest.split_once("```").context("the example has no end")?.0)
}

/// Returns the words of a line without names of hosts and pods, addresses, sizes and ages.
fn fixed_words(line: &str) -> Vec<&str> {
    line.split_whitespace()
        .filter(|word| !word.contains(|it: char| it.is_ascii_digit() || it == '-'))
        .collect()
}

/// Waits until the output of `orlop status` contains `text`, and its exit status tells whether all `is_healthy`.
pub fn wait_for_status(server: &Machine, is_healthy: bool, text: &str) -> Result<String> {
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
