//! Authentication and authorization: RBAC, service account tokens, API access from pods.

use anyhow::{Context, Result, ensure};
use e2e::raw_client::RawClient;
use e2e::wait::eventually;

use super::{Test, TestContext};

pub const TESTS: &[Test] = &[
    ("auth_can_i_reports_permissions", can_i),
    ("service_account_token_has_permissions_of_its_roles", token),
    ("pod_uses_api_with_its_token", from_pod),
    ("anonymous_requests_are_rejected", anonymous),
    ("rbac_prevents_privilege_escalation", escalation),
];

/// Creates a service account that may read pods.
fn create_pod_reader(ctx: &TestContext, account: &str) -> Result<()> {
    let kubectl = &ctx.kubectl;
    kubectl.ok(&["create", "serviceaccount", account])?;
    kubectl.ok(&[
        "create",
        "role",
        "pod-reader",
        "--verb=get,list,watch",
        "--resource=pods",
    ])?;
    let subject = format!("--serviceaccount={}:{account}", kubectl.namespace());
    kubectl.ok(&[
        "create",
        "rolebinding",
        "read-pods",
        "--role=pod-reader",
        &subject,
    ])?;
    Ok(())
}

fn can_i(ctx: &TestContext) -> Result<()> {
    create_pod_reader(ctx, "robot")?;
    let kubectl = &ctx.kubectl;
    let robot = format!("--as=system:serviceaccount:{}:robot", kubectl.namespace());
    ensure!(
        kubectl
            .ok(&["auth", "can-i", "create", "deployments"])?
            .trim()
            == "yes"
    );
    ensure!(
        kubectl
            .ok(&["auth", "can-i", "list", "pods", &robot])?
            .trim()
            == "yes"
    );
    let no = kubectl.run(&["auth", "can-i", "delete", "pods", &robot])?;
    ensure!(no.code == 1 && no.stdout.trim() == "no", "{no:?}");
    let list = kubectl.ok(&["auth", "can-i", "--list", &robot])?;
    ensure!(
        list.lines()
            .any(|line| line.starts_with("pods ") && line.contains("[get list watch]")),
        "{list}"
    );
    let me = kubectl.ok(&["auth", "whoami"])?;
    ensure!(
        me.contains("kubernetes-admin") && me.contains("system:masters"),
        "{me}"
    );
    let refused = kubectl.fails(&["get", "secrets", &robot])?;
    let wanted = format!(
        "Error from server (Forbidden): secrets is forbidden: User \"system:serviceaccount:{0}:robot\" cannot list resource \"secrets\" \
         in API group \"\" in the namespace \"{0}\"",
        kubectl.namespace()
    );
    ensure!(refused.starts_with(&wanted), "{refused}");
    let node = kubectl.fails(&[
        "get",
        "secrets",
        "-A",
        "--as=system:node:node-1",
        "--as-group=system:nodes",
    ])?;
    ensure!(node.contains("forbidden"), "{node}");
    Ok(())
}

fn token(ctx: &TestContext) -> Result<()> {
    create_pod_reader(ctx, "robot")?;
    let kubectl = &ctx.kubectl;
    let namespace = kubectl.namespace();
    let token = kubectl.ok(&["create", "token", "robot", "--duration=600s"])?;
    ensure!(token.trim().split('.').count() == 3, "{token}");
    let api = ctx.api.anonymous()?.with_token(token.trim());
    let pods = api.get(&format!("/api/v1/namespaces/{namespace}/pods"))?;
    ensure!(pods.status == 200, "{}", pods.text());
    let secrets = api.get(&format!("/api/v1/namespaces/{namespace}/secrets"))?;
    ensure!(
        secrets.status == 403 && secrets.json()?["reason"] == "Forbidden",
        "{}",
        secrets.text()
    );
    ensure!(api.get("/api/v1/namespaces/default/pods")?.status == 403);
    let broken = ctx
        .api
        .anonymous()?
        .with_token(&format!("{}x", token.trim()))
        .get("/api/v1/nodes")?;
    ensure!(
        broken.status == 401 && broken.json()?["reason"] == "Unauthorized",
        "{}",
        broken.text()
    );
    kubectl.ok(&["delete", "serviceaccount", "robot"])?;
    eventually("the token of a deleted service account is rejected", || {
        let rejected = api.get(&format!("/api/v1/namespaces/{namespace}/pods"))?;
        ensure!(rejected.status == 401, "{}", rejected.text());
        Ok(())
    })
}

fn from_pod(ctx: &TestContext) -> Result<()> {
    create_pod_reader(ctx, "robot")?;
    let kubectl = &ctx.kubectl;
    let namespace = kubectl.namespace();
    kubectl.apply(&format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: client}}, spec: {{serviceAccountName: robot, restartPolicy: Never, containers: [{{name: c, \
         image: 'orlop.dev/e2e-tool:v1', args: [api, kubernetes.default.svc, /api/v1/namespaces/{namespace}/pods/client, ',', api, kubernetes.default.svc, \
         /api/v1/namespaces/{namespace}/secrets, ',', cat, /var/run/secrets/kubernetes.io/serviceaccount/namespace]}}]}}}}"
    ))?;
    let log = kubectl.log_of_finished("client")?;
    let mut lines = log.lines();
    let own = lines.next().context("no response")?;
    ensure!(
        own.starts_with("200 ") && own.contains("\"name\":\"client\""),
        "{log}"
    );
    ensure!(
        lines.next().is_some_and(|line| line.starts_with("403 ")),
        "{log}"
    );
    ensure!(lines.next() == Some(namespace), "{log}");
    Ok(())
}

fn anonymous(ctx: &TestContext) -> Result<()> {
    let client: RawClient = ctx.api.anonymous()?;
    ensure!(client.get("/version")?.status == 200);
    ensure!(client.get("/healthz")?.status == 200);
    for path in [
        "/api/v1/pods",
        "/apis/apps/v1/deployments",
        "/metrics",
        "/openapi/v2",
    ] {
        let response = client.get(path)?;
        ensure!(
            response.status == 401 || response.status == 403,
            "{path}: {} {}",
            response.status,
            response.text()
        );
    }
    Ok(())
}

fn escalation(ctx: &TestContext) -> Result<()> {
    let kubectl = &ctx.kubectl;
    let namespace = kubectl.namespace();
    kubectl.ok(&["create", "serviceaccount", "clerk"])?;
    kubectl.ok(&[
        "create",
        "role",
        "clerk",
        "--verb=*",
        "--resource=roles.rbac.authorization.k8s.io,rolebindings.rbac.authorization.k8s.io",
    ])?;
    kubectl.ok(&[
        "create",
        "rolebinding",
        "clerk",
        "--role=clerk",
        &format!("--serviceaccount={namespace}:clerk"),
    ])?;
    let clerk = format!("--as=system:serviceaccount:{namespace}:clerk");
    // The verb "*" includes "escalate". Without it, an account can only grant permissions that it has itself.
    kubectl.ok(&[
        "patch",
        "role",
        "clerk",
        "--type=json",
        "-p",
        r#"[{"op":"replace","path":"/rules/0/verbs","value":["get","create","update"]}]"#,
    ])?;
    let refused = kubectl.fails(&[
        "create",
        "role",
        "thief",
        "--verb=get",
        "--resource=secrets",
        &clerk,
    ])?;
    ensure!(
        refused.contains("attempting to grant RBAC permissions not currently held"),
        "{refused}"
    );
    let refused = kubectl.fails(&[
        "create",
        "rolebinding",
        "thief",
        "--clusterrole=cluster-admin",
        &format!("--serviceaccount={namespace}:clerk"),
        &clerk,
    ])?;
    ensure!(
        refused.contains("attempting to grant RBAC permissions not currently held"),
        "{refused}"
    );
    Ok(())
}
