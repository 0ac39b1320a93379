//! `orlop deploy` with a Compose project. `e2e/apps` has the long tests, with real applications on three hosts.

use anyhow::{Result, ensure};
use e2e::builds::Project;

use super::{Test, TestContext};

pub const TESTS: &[Test] = &[(
    "compose_project_is_deployed_and_rolled_back",
    deploy_and_roll_back,
)];

const COMPOSE: &str = r#"
x-orlop: {rollout: {observation: 1s}}
services:
  migrate:
    build: .
    user: app
    command: [sh, -ec, 'echo "$$RELEASE" >> /data/log; test "$$RELEASE" != bad || { echo no such table; exit 3; }']
    environment: {RELEASE: "${RELEASE}"}
    volumes: ["data:/data"]
  the_worker:
    build: .
    command: [sleep, "600"]
    init: true
    environment: {RELEASE: "${RELEASE}"}
    volumes: ["data:/data:ro"]
    depends_on: {migrate: {condition: service_completed_successfully}}
    restart: always
volumes: {data: {x-orlop: {size: 16Mi}}}
"#;

fn deploy_and_roll_back(ctx: &TestContext) -> Result<()> {
    let project = Project::new(ctx.cluster, &ctx.kubectl, &["chown"])?;
    project.dockerfile(
        "FROM @base\nRUN mkdir /data && echo image > /data/log && chown -R app /data\n",
    )?;
    project.write("compose.yaml", format!("name: shop{COMPOSE}"))?;
    let run = |release: &str, arguments: &[&str]| -> Result<(Option<i32>, String)> {
        let mut command = project.orlop.command(arguments);
        let output = command
            .current_dir(project.path("context"))
            .env("RELEASE", release)
            .output()?;
        Ok((
            output.status.code(),
            String::from_utf8([output.stdout, output.stderr].concat())?,
        ))
    };
    let deploy = |release: &str, code: i32| -> Result<String> {
        let output = run(release, &["deploy", "--timeout=5m"])?;
        ensure!(output.0 == Some(code), "{output:?}");
        Ok(output.1)
    };
    let check = |phases: &str, release_and_log: &str| -> Result<()> {
        let actual = ctx
            .kubectl
            .path("app/shop", "{.status.revisions[*].phase}")?;
        ensure!(actual == phases, "{actual}");
        let script = "echo $RELEASE: $(cat /data/log)";
        let output = run(
            "",
            &["compose", "exec", "-T", "the_worker", "sh", "-c", script],
        )?;
        ensure!(
            output.1.lines().next() == Some(release_and_log),
            "{output:?}"
        );
        Ok(())
    };

    deploy("1", 0)?;
    deploy("1", 0)?;
    check("Succeeded", "1: image 1")?;

    let output = deploy("bad", 1)?;
    ensure!(output.contains("no such table"), "{output}");
    check("Succeeded RolledBack", "1: image 1 bad")?;

    deploy("2", 0)?;
    // That has deleted the failed Job, so the line is one that its node keeps.
    let history = project
        .orlop
        .ok(&["rollout", "history", "app/shop", "--revision=2"])?;
    ensure!(
        history.contains("log: no such table") && history.contains("variables (RELEASE)"),
        "{history}"
    );
    project.orlop.ok(&["rollout", "undo", "app/shop"])?;
    project
        .orlop
        .ok(&["rollout", "status", "app/shop", "--timeout=5m"])?;
    check(
        "Succeeded RolledBack Succeeded Succeeded",
        "1: image 1 bad 2",
    )?;

    let output = run("", &["compose", "down"])?;
    ensure!(output.0 == Some(0), "{output:?}");
    ctx.kubectl.until("pods", "{.items[*].metadata.name}", "")?;
    ensure!(
        ctx.kubectl.ok(&["get", "pvc", "-o=name"])?.lines().count() == 1,
        "the claim is gone"
    );
    Ok(())
}
