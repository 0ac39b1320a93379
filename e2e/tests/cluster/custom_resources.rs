//! CRDs and custom resources.

use anyhow::{Result, ensure};
use e2e::wait::eventually;

use super::{Test, TestContext};

pub const TESTS: &[Test] = &[
    ("custom_resource_lifecycle", lifecycle),
    ("namespace_deletion_deletes_custom_resources", namespace),
    ("custom_resource_owns_config_map", ownership),
    ("crd_deletion_deletes_custom_resources", crd_deletion),
];

/// Creates a CRD with status, scale, a printer column and a validation rule.
fn create_crd(ctx: &TestContext, plural: &str) -> Result<()> {
    let kind = plural.trim_end_matches('s');
    ctx.kubectl.apply(&format!(
        "{{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {{name: {plural}.e2e.example.com}}, spec: {{\
         group: e2e.example.com, scope: Namespaced, names: {{plural: {plural}, singular: {kind}, kind: {kind}kind}}, versions: [{{\
         name: v1, served: true, storage: true, subresources: {{status: {{}}, scale: {{specReplicasPath: .spec.size, \
         statusReplicasPath: .status.size}}}}, additionalPrinterColumns: [{{name: Size, type: integer, jsonPath: .spec.size}}], \
         schema: {{openAPIV3Schema: {{type: object, properties: {{spec: {{type: object, description: What is wanted., \
         x-kubernetes-validations: [{{rule: self.size <= self.most, message: size is above most}}], properties: {{\
         size: {{type: integer, default: 1}}, most: {{type: integer, default: 9}}}}}}, \
         status: {{type: object, properties: {{size: {{type: integer}}}}}}}}}}}}}}]}}}}"
    ))?;
    let crd = format!("crd/{plural}.e2e.example.com");
    // No timeout: the CRD is established as soon as it is created.
    ctx.kubectl
        .ok(&["wait", "--for=condition=established", &crd, "--timeout=0"])?;
    Ok(())
}

fn object(plural: &str, name: &str, rest: &str) -> String {
    let kind = plural.trim_end_matches('s');
    format!(
        "{{apiVersion: e2e.example.com/v1, kind: {kind}kind, metadata: {{name: {name}}}, spec: {{{rest}}}}}"
    )
}

fn lifecycle(ctx: &TestContext) -> Result<()> {
    let kubectl = &ctx.kubectl;
    create_crd(ctx, "alphas")?;
    let explained = kubectl.ok(&["explain", "alpha.spec"])?;
    ensure!(
        explained.contains("What is wanted.") && explained.contains("most"),
        "{explained}"
    );
    ensure!(kubectl.ok(&["api-resources"])?.contains("alphas"));
    kubectl.apply(&object("alphas", "a", ""))?;
    kubectl.ok(&["scale", "alpha/a", "--replicas=3"])?;
    let table = kubectl.ok(&["get", "alphas"])?;
    ensure!(
        table.contains("SIZE")
            && table
                .lines()
                .any(|line| line.starts_with('a') && line.contains('3')),
        "{table}"
    );
    let refused = kubectl.fails(&[
        "patch",
        "alpha",
        "a",
        "--type=merge",
        "-p",
        "{\"spec\":{\"size\":10}}",
    ])?;
    ensure!(refused.contains("size is above most"), "{refused}");
    kubectl.ok(&["delete", "crd", "alphas.e2e.example.com", "--timeout=30s"])?;
    Ok(())
}

fn namespace(ctx: &TestContext) -> Result<()> {
    create_crd(ctx, "betas")?;
    let kubectl = ctx.kubectl.namespaced("e2e-custom");
    kubectl.ok(&["create", "namespace", "e2e-custom"])?;
    kubectl.apply(&object("betas", "b", ""))?;
    // The CRD is new: the namespace must not be removed before the namespace controller has discovered the new
    // resource.
    kubectl.ok(&["delete", "namespace", "e2e-custom", "--timeout=30s"])?;
    kubectl.ok(&["create", "namespace", "e2e-custom"])?;
    let left = kubectl.ok(&["get", "betas", "-o", "name"])?;
    ensure!(left.is_empty(), "{left}");
    kubectl.ok(&["delete", "namespace", "e2e-custom", "--wait=false"])?;
    kubectl.ok(&["delete", "crd", "betas.e2e.example.com", "--timeout=30s"])?;
    Ok(())
}

fn ownership(ctx: &TestContext) -> Result<()> {
    let kubectl = &ctx.kubectl;
    create_crd(ctx, "gammas")?;
    kubectl.apply(&object("gammas", "owner", ""))?;
    let uid = kubectl.ok(&["get", "gamma", "owner", "-o", "jsonpath={.metadata.uid}"])?;
    kubectl.apply(&format!(
        "{{apiVersion: v1, kind: ConfigMap, metadata: {{name: owned, ownerReferences: [{{apiVersion: e2e.example.com/v1, \
         kind: gammakind, name: owner, uid: {uid}}}]}}}}"
    ))?;
    kubectl.ok(&["delete", "gamma", "owner"])?;
    eventually("the owned object is deleted", || {
        let left = kubectl.ok(&[
            "get",
            "configmap",
            "owned",
            "--ignore-not-found",
            "-o",
            "name",
        ])?;
        ensure!(left.is_empty(), "{left}");
        Ok(())
    })?;
    kubectl.ok(&["delete", "crd", "gammas.e2e.example.com", "--timeout=30s"])?;
    Ok(())
}

fn crd_deletion(ctx: &TestContext) -> Result<()> {
    let kubectl = &ctx.kubectl;
    create_crd(ctx, "deltas")?;
    for name in ["a", "b"] {
        kubectl.apply(&object("deltas", name, "size: 2"))?;
    }
    kubectl.ok(&["delete", "crd", "deltas.e2e.example.com", "--timeout=30s"])?;
    let error = kubectl.fails(&["get", "deltas"])?;
    ensure!(
        error.contains("doesn't have a resource type") || error.contains("could not find"),
        "{error}"
    );
    create_crd(ctx, "deltas")?;
    ensure!(
        kubectl.ok(&["get", "deltas", "-o", "name"])?.is_empty(),
        "custom resources remain after the deletion of their CRD"
    );
    kubectl.ok(&["delete", "crd", "deltas.e2e.example.com", "--timeout=30s"])?;
    Ok(())
}
