//! A host whose clock steps in either direction, or that was off for long, needs no command.

use anyhow::{Context, Result, ensure};
use e2e::image::TOOL;
use e2e::machine::Machine;
use e2e::wait::eventually;

use super::installation::{self, on_machines_with};

const DAY: i64 = 86_400;

pub fn steps() -> Result<()> {
    on_machines_with("--clocks", |[host], image| {
        // A host without a battery-backed clock starts before NTP has set the time.
        host.set_clock(-2 * DAY)?;
        installation::start_server(host, "")?;
        installation::prepare_node(host, host, "server", image)?;
        host.set_clock(0)?;
        runs_a_new_pod(host, "set").context("after the clock was set")?;

        backoff_ends_after_a_step_back(host)?;

        for (name, offset) in [("weeks", 35 * DAY), ("ahead", 3650 * DAY), ("back", 0)] {
            host.cut_power()?;
            host.set_clock(offset)?;
            host.boot()?;
            installation::start_server(host, "")
                .and_then(|()| runs_a_new_pod(host, name))
                .with_context(|| format!("after a boot with an offset of {} days", offset / DAY))?;
        }
        Ok(())
    })
}

fn create_pod(host: &Machine, name: &str, arguments: &str) -> Result<()> {
    let spec = format!("{{containers: [{{name: a, image: '{TOOL}', args: [{arguments}]}}]}}");
    installation::apply(
        host,
        &format!("apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\nspec: {spec}"),
    )
}

/// Checks that API server, scheduler, agent and tunnel work.
fn runs_a_new_pod(host: &Machine, name: &str) -> Result<()> {
    eventually("the pod is created", || create_pod(host, name, "serve"))?;
    eventually("the pod has a log", || {
        let log = host.orlop_ok(&format!("logs {name}"))?;
        ensure!(log.contains("listens on"), "{log}");
        Ok(())
    })
}

fn backoff_ends_after_a_step_back(host: &Machine) -> Result<()> {
    create_pod(host, "crash", "exit, '1'")?;
    let status = |field: &str| {
        host.orlop_ok(&format!(
            "get pod crash -o 'jsonpath={{.status.containerStatuses[0].{field}}}'"
        ))
    };
    eventually("the container backs off", || {
        ensure!(
            status("state.waiting.reason")? == "CrashLoopBackOff",
            "it does not"
        );
        Ok(())
    })?;
    let restarts = status("restartCount")?;
    host.set_clock(-3600)?;
    eventually(
        "the container is restarted after the clock was set back",
        || {
            ensure!(
                status("restartCount")? != restarts,
                "it still has {restarts} restarts"
            );
            Ok(())
        },
    )?;
    host.orlop_ok("delete pod crash").map(drop)
}
