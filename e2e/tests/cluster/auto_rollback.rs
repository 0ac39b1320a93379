//! Automatic rollback of a plain Deployment.

use anyhow::{Result, ensure};
use e2e::binary;
use serde_json::json;

use super::{Test, TestContext};

pub const TESTS: &[Test] = &[("crashing_deployment_is_rolled_back", crashing_release)];

const GOOD_IMAGE: &str = "orlop.dev/demo:v1";

fn crashing_release(ctx: &TestContext) -> Result<()> {
    let orlop = ctx.kubectl.with_program(binary::path()?);
    let status = ["rollout", "status", "deployment/web", "--timeout=90s"];
    ctx.kubectl.ok(&[
        "create",
        "deployment",
        "web",
        &format!("--image={GOOD_IMAGE}"),
    ])?;
    orlop.ok(&status)?;

    // With the annotation from the start, the good release would be observed for a minute.
    let container =
        json!({"name": "main", "image": "orlop.dev/e2e-tool:v1", "args": ["exit", "1"]});
    let patch = json!({
        "metadata": {"annotations": {"orlop.dev/auto-rollback": "true"}},
        "spec": {"template": {"spec": {"containers": [container]}}},
    });
    ctx.kubectl.ok(&[
        "patch",
        "deployment/web",
        "--type=merge",
        "-p",
        &patch.to_string(),
    ])?;
    let error = orlop.fails(&status)?;
    ensure!(
        error.contains("was rolled back to revision 1") && error.contains("has crashed"),
        "{error}"
    );
    ctx.kubectl
        .until("pods", "{.items[*].spec.containers[*].image}", GOOD_IMAGE)?;
    let history = orlop.ok(&["rollout", "history", "deployment/web"])?;
    ensure!(
        history.contains("container main exited with code 1"),
        "{history}"
    );
    ensure!(
        history.contains("containers[main].image") && !history.contains("Not observed"),
        "{history}"
    );
    ctx.kubectl.until(
        "events",
        "{.items[?(@.reason==\"RolledBack\")].involvedObject.name}",
        "web",
    )
}
