//! Deletion: propagation policies, grace periods, finalizers, namespaces.

use anyhow::{Result, ensure};
use e2e::wait::eventually;

use super::{Test, TestContext};

pub const TESTS: &[Test] = &[
    ("background_deletion", background),
    ("foreground_deletion", foreground),
    ("orphan_deletion", orphan),
    ("finalizer_blocks_deletion", finalizer),
    ("namespace_deletion_deletes_its_objects", namespace),
    ("force_deletion_skips_grace_period", force),
];

fn deploy(ctx: &TestContext) -> Result<()> {
    ctx.kubectl.apply(
        "{apiVersion: apps/v1, kind: Deployment, metadata: {name: web}, spec: {replicas: 2, selector: {matchLabels: {app: web}}, template: \
         {metadata: {labels: {app: web}}, spec: {terminationGracePeriodSeconds: 1, containers: [{name: c, image: 'orlop.dev/e2e-tool:v1'}]}}}}",
    )?;
    ctx.kubectl
        .ok(&["rollout", "status", "deployment/web", "--timeout=60s"])?;
    Ok(())
}

fn wait_until_deleted(ctx: &TestContext) -> Result<()> {
    eventually("ReplicaSets and pods are deleted", || {
        let left = ctx.kubectl.ok(&["get", "replicasets,pods", "-o", "name"])?;
        ensure!(left.is_empty(), "{left}");
        Ok(())
    })
}

fn background(ctx: &TestContext) -> Result<()> {
    deploy(ctx)?;
    let output = ctx.kubectl.ok(&["delete", "deployment", "web"])?;
    ensure!(
        output.starts_with("deployment.apps \"web\" deleted"),
        "{output}"
    );
    wait_until_deleted(ctx)
}

fn foreground(ctx: &TestContext) -> Result<()> {
    deploy(ctx)?;
    ctx.kubectl.ok(&[
        "delete",
        "deployment",
        "web",
        "--cascade=foreground",
        "--timeout=60s",
    ])?;
    let left = ctx.kubectl.ok(&["get", "replicasets,pods", "-o", "name"])?;
    ensure!(
        left.is_empty(),
        "the owner was deleted before its dependents: {left}"
    );
    Ok(())
}

fn orphan(ctx: &TestContext) -> Result<()> {
    deploy(ctx)?;
    let kubectl = &ctx.kubectl;
    kubectl.ok(&[
        "delete",
        "deployment",
        "web",
        "--cascade=orphan",
        "--timeout=30s",
    ])?;
    let left = kubectl.ok(&[
        "get",
        "replicasets",
        "-o",
        "jsonpath={.items[*].metadata.ownerReferences}",
    ])?;
    ensure!(left.is_empty(), "{left}");
    kubectl.ok(&[
        "delete",
        "replicasets",
        "--all",
        "--cascade=orphan",
        "--timeout=30s",
    ])?;
    let pods = kubectl.ok(&["get", "pods", "-l", "app=web", "--no-headers"])?;
    ensure!(
        pods.lines().count() == 2 && pods.lines().all(|line| line.contains("Running")),
        "{pods}"
    );
    let owners = kubectl.ok(&[
        "get",
        "pods",
        "-o",
        "jsonpath={.items[*].metadata.ownerReferences}",
    ])?;
    ensure!(owners.is_empty(), "{owners}");
    kubectl.ok(&["delete", "pods", "--all", "--timeout=30s"])?;
    Ok(())
}

fn finalizer(ctx: &TestContext) -> Result<()> {
    let kubectl = &ctx.kubectl;
    kubectl.apply(
        "{apiVersion: v1, kind: ConfigMap, metadata: {name: held, finalizers: [example.com/hold]}}",
    )?;
    kubectl.ok(&["delete", "configmap", "held", "--wait=false"])?;
    ensure!(
        !kubectl
            .path("configmap/held", "{.metadata.deletionTimestamp}")?
            .is_empty()
    );
    let refused = kubectl.fails(&[
        "patch",
        "configmap",
        "held",
        "--type=merge",
        "-p",
        r#"{"metadata":{"finalizers":["example.com/hold","example.com/more"]}}"#,
    ])?;
    ensure!(
        refused.contains("no new finalizers can be added if the object is being deleted"),
        "{refused}"
    );
    kubectl.ok(&[
        "patch",
        "configmap",
        "held",
        "--type=merge",
        "-p",
        r#"{"metadata":{"finalizers":null}}"#,
    ])?;
    ensure!(
        kubectl
            .fails(&["get", "configmap", "held"])?
            .contains("NotFound")
    );
    Ok(())
}

fn namespace(ctx: &TestContext) -> Result<()> {
    let outside = &ctx.kubectl;
    let kubectl = outside.create_namespace("e2e-doomed")?;
    kubectl.ok(&["create", "configmap", "a"])?;
    kubectl.ok(&[
        "create",
        "deployment",
        "d",
        "--image=orlop.dev/demo:v1",
        "--replicas=2",
    ])?;
    kubectl.ok(&["rollout", "status", "deployment/d", "--timeout=60s"])?;
    kubectl.ok(&["delete", "namespace", "e2e-doomed", "--wait=false"])?;
    let error = kubectl.fails(&["create", "configmap", "late"])?;
    ensure!(
        error.contains("because it is being terminated") || error.contains("not found"),
        "{error}"
    );
    kubectl.ok(&[
        "wait",
        "--for=delete",
        "namespace/e2e-doomed",
        "--timeout=60s",
    ])?;
    ensure!(
        kubectl
            .ok(&["get", "pods,configmaps,deployments", "-o", "name"])?
            .is_empty()
    );
    let protected = outside.fails(&["delete", "namespace", "kube-system"])?;
    ensure!(
        protected.contains("forbidden") && protected.contains("this namespace may not be deleted"),
        "{protected}"
    );
    Ok(())
}

fn force(ctx: &TestContext) -> Result<()> {
    let kubectl = &ctx.kubectl;
    kubectl.apply(
        "{apiVersion: v1, kind: Pod, metadata: {name: stubborn}, spec: {terminationGracePeriodSeconds: 600, containers: \
         [{name: c, image: 'orlop.dev/e2e-tool:v1', lifecycle: {preStop: {sleep: {seconds: 500}}}}]}}",
    )?;
    kubectl.ok(&[
        "wait",
        "--for=condition=Ready",
        "pod/stubborn",
        "--timeout=30s",
    ])?;
    kubectl.ok(&["delete", "pod", "stubborn", "--wait=false"])?;
    ensure!(
        kubectl
            .ok(&["get", "pod", "stubborn"])?
            .contains("Terminating")
    );
    let output = kubectl.run(&[
        "delete",
        "pod",
        "stubborn",
        "--force",
        "--grace-period=0",
        "--timeout=20s",
    ])?;
    ensure!(
        output.code == 0 && output.stderr.contains("Immediate deletion"),
        "{output:?}"
    );
    ensure!(
        kubectl
            .fails(&["get", "pod", "stubborn"])?
            .contains("NotFound")
    );
    Ok(())
}
