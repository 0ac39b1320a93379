//! Invalid and malicious requests: each gets a clear error, and the server keeps working.

use anyhow::{Context, Result, ensure};
use e2e::raw_client::Response;
use serde_json::{Value, json};

use super::{Test, TestContext};

pub const TESTS: &[Test] = &[
    ("malformed_bodies_are_rejected", broken),
    ("malformed_manifests_are_rejected", manifests),
    ("unknown_fields_are_reported", unknown_fields),
    ("type_errors_name_the_field", wrong_types),
    ("validation_errors_name_the_field", bad_values),
    ("too_large_requests_are_rejected", too_large),
    ("deeply_nested_bodies_are_rejected", deep),
    ("unusual_requests_get_a_status", odd_requests),
    ("immutable_fields_cannot_change", immutable),
];

fn path(ctx: &TestContext, plural: &str) -> String {
    format!("/api/v1/namespaces/{}/{plural}", ctx.kubectl.namespace())
}

fn deployments(ctx: &TestContext) -> String {
    format!(
        "/apis/apps/v1/namespaces/{}/deployments",
        ctx.kubectl.namespace()
    )
}

/// Checks that a response is a failure `Status` with this code and reason, and these words in its message.
fn check_status(response: &Response, code: u16, reason: &str, words: &[&str]) -> Result<Value> {
    let value = response.json()?;
    ensure!(
        response.status == code && value["code"] == code,
        "{} instead of {code}: {value}",
        response.status
    );
    ensure!(
        value["kind"] == "Status" && value["status"] == "Failure" && value["reason"] == reason,
        "{value}"
    );
    let message = value["message"].as_str().unwrap_or_default();
    for word in words {
        ensure!(message.contains(word), "no {word:?} in {message:?}");
    }
    Ok(value)
}

/// Checks that the server still works.
fn check_server(ctx: &TestContext) -> Result<()> {
    ensure!(ctx.api.get("/readyz")?.text() == "ok");
    let created = ctx.api.post(
        &path(ctx, "configmaps"),
        json!({"metadata": {"generateName": "check-"}}).to_string(),
    )?;
    ensure!(created.status == 201, "{}", created.text());
    Ok(())
}

fn broken(ctx: &TestContext) -> Result<()> {
    let maps = path(ctx, "configmaps");
    for body in [
        "",
        "{",
        "[]",
        "null",
        "true",
        "\"text\"",
        "{\"metadata\":",
        "{\"kind\":\"ConfigMap\",}",
        "\u{0}\u{1}\u{2}",
        "{'a': 1}",
        "{\"metadata\":{\"name\":\"a\"}}}",
        "{\"metadata\":{\"name\":\"\\ud800\"}}",
    ] {
        let response = ctx.api.post(&maps, body)?;
        check_status(&response, 400, "BadRequest", &[])
            .with_context(|| format!("the body {body:?}"))?;
    }
    let invalid = ctx
        .api
        .post(&maps, b"{\"metadata\":{\"name\":\"\xff\xfe\"}}")?;
    ensure!(
        invalid.status == 400 || invalid.status == 422,
        "{}",
        invalid.text()
    );
    let yaml = ctx
        .api
        .send("POST", &maps, "application/yaml", b"a: [1\nb: {")?;
    check_status(&yaml, 400, "BadRequest", &[])?;
    let protobuf = ctx.api.send(
        "POST",
        &maps,
        "application/vnd.kubernetes.protobuf",
        b"k8s\0\xff\xff\xff\xff\xff",
    )?;
    check_status(&protobuf, 400, "BadRequest", &[])?;
    let html = ctx.api.send("POST", &maps, "text/html", b"<html>")?;
    check_status(&html, 415, "UnsupportedMediaType", &["application/json"])?;
    let other = ctx.api.post(
        &maps,
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "x"}}).to_string(),
    )?;
    check_status(&other, 400, "BadRequest", &["Secret"])?;
    let elsewhere = ctx.api.post(
        &maps,
        json!({"metadata": {"name": "x", "namespace": "kube-system"}}).to_string(),
    )?;
    check_status(
        &elsewhere,
        400,
        "BadRequest",
        &["the namespace of the provided object does not match the namespace sent on the request"],
    )?;
    check_server(ctx)
}

fn manifests(ctx: &TestContext) -> Result<()> {
    let refused = |manifest: &str, words: &[&str]| -> Result<()> {
        let stderr = ctx.kubectl.fails_with(&["apply", "-f", "-"], manifest)?;
        for word in words {
            ensure!(stderr.contains(word), "no {word:?} in {stderr:?}");
        }
        Ok(())
    };
    refused(
        "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: a\n data: b\n",
        &["line ", "did not find expected key"],
    )?;
    refused(
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: [}\n",
        &["yaml"],
    )?;
    refused(
        "{\"apiVersion\": \"v1\", \"kind\": \"ConfigMap\", \"metadata\": {\"name\": }}",
        &["error"],
    )?;
    refused(
        "kind: ConfigMap\nmetadata: {name: a}\n",
        &["apiVersion not set"],
    )?;
    refused(
        "apiVersion: v1\nkind: Gadget\nmetadata: {name: a}\n",
        &["error"],
    )?;
    refused(
        "apiVersion: apps/v9\nkind: Deployment\nmetadata: {name: a}\n",
        &["error"],
    )?;
    refused("apiVersion: v1\nkind: ConfigMap\nmetadata: {}\n", &["name"])?;
    check_server(ctx)
}

fn unknown_fields(ctx: &TestContext) -> Result<()> {
    let kubectl = &ctx.kubectl;
    let manifest = "{apiVersion: apps/v1, kind: Deployment, metadata: {name: d}, spec: {replica: 1, selector: {matchLabels: {a: b}}, \
                    template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: i, imagePolicy: Never}]}}}}";
    let strict = kubectl.fails_with(&["create", "-f", "-"], manifest)?;
    ensure!(strict.contains("strict decoding error: unknown field \"spec.replica\", unknown field \"spec.template.spec.containers[0].imagePolicy\""), "{strict}");
    let warned = kubectl.run_with(
        &["create", "--validate=warn", "-f", "-"],
        &manifest.replace("{replica: 1,", "{replicas: 0, replica: 1,"),
    )?;
    ensure!(
        warned.code == 0
            && warned
                .stderr
                .contains("Warning: unknown field \"spec.replica\""),
        "{warned:?}"
    );
    ensure!(kubectl.path("deployment/d", "{.spec.replica}")?.is_empty());
    let silent = ctx.api.post(
        &format!("{}?fieldValidation=Ignore", path(ctx, "configmaps")),
        r#"{"metadata":{"name":"m"},"dat":{}}"#,
    )?;
    ensure!(
        silent.status == 201 && !silent.head.to_lowercase().contains("warning:"),
        "{}",
        silent.head
    );
    let twice = ctx.api.post(
        &format!("{}?fieldValidation=Strict", path(ctx, "configmaps")),
        r#"{"metadata":{"name":"n","name":"o"}}"#,
    )?;
    check_status(
        &twice,
        400,
        "BadRequest",
        &["duplicate field \"metadata.name\""],
    )?;
    let mode = ctx.api.post(
        &format!("{}?fieldValidation=Maybe", path(ctx, "configmaps")),
        r#"{"metadata":{"name":"n"}}"#,
    )?;
    ensure!(mode.status == 400 || mode.status == 422, "{}", mode.text());
    Ok(())
}

fn wrong_types(ctx: &TestContext) -> Result<()> {
    let check = |path: &str, body: Value, word: &str| -> Result<()> {
        let response = ctx.api.post(path, body.to_string())?;
        ensure!(
            response.status == 400 || response.status == 422,
            "{body}: {} {}",
            response.status,
            response.text()
        );
        let value = response.json()?;
        ensure!(
            value["message"].as_str().unwrap_or_default().contains(word),
            "{body}: no {word:?} in {value}"
        );
        Ok(())
    };
    let maps = path(ctx, "configmaps");
    let pods = path(ctx, "pods");
    check(
        &maps,
        json!({"metadata": {"name": "a"}, "data": {"x": 1}}),
        "data",
    )?;
    check(
        &maps,
        json!({"metadata": {"name": "a"}, "data": ["x"]}),
        "data",
    )?;
    check(&maps, json!({"metadata": "a"}), "metadata")?;
    check(&maps, json!({"metadata": {"name": 7}}), "name")?;
    check(
        &maps,
        json!({"metadata": {"name": "a", "labels": {"x": true}}}),
        "labels",
    )?;
    check(
        &maps,
        json!({"metadata": {"name": "a"}, "binaryData": {"x": "not base64!"}}),
        "base64",
    )?;
    let container = |more: Value| {
        let mut container = json!({"name": "c", "image": "i"});
        if let (Some(fields), Some(more)) = (container.as_object_mut(), more.as_object()) {
            fields.extend(more.clone());
        }
        json!({"metadata": {"name": "p"}, "spec": {"containers": [container]}})
    };
    check(
        &pods,
        container(json!({"ports": [{"containerPort": "eighty"}]})),
        "containerPort",
    )?;
    check(
        &pods,
        container(json!({"ports": [{"containerPort": 1e300}]})),
        "containerPort",
    )?;
    check(&pods, container(json!({"command": "sh"})), "command")?;
    check(
        &pods,
        container(json!({"resources": {"limits": {"memory": "lots"}}})),
        "quantities must match",
    )?;
    check(
        &deployments(ctx),
        json!({"metadata": {"name": "d"}, "spec": {"replicas": "three"}}),
        "replicas",
    )?;
    check(
        &deployments(ctx),
        json!({"metadata": {"name": "d"}, "spec": {"replicas": 99_999_999_999_u64}}),
        "replicas",
    )?;
    let yaml = ctx.kubectl.fails_with(
        &["create", "-f", "-"],
        "{apiVersion: v1, kind: ConfigMap, metadata: {name: a}, data: {debug: yes}}",
    )?;
    ensure!(yaml.contains("data"), "{yaml}");
    check_server(ctx)
}

#[allow(clippy::too_many_lines, reason = "a list of cases")]
fn bad_values(ctx: &TestContext) -> Result<()> {
    let check = |path: &str, body: &Value, field: &str, words: &str| -> Result<()> {
        let response = ctx.api.post(path, body.to_string())?;
        let value = check_status(&response, 422, "Invalid", &[words])?;
        let causes = value["details"]["causes"].as_array().context("no causes")?;
        ensure!(
            causes
                .iter()
                .any(|cause| cause["field"].as_str().unwrap_or_default() == field),
            "no cause at {field:?} in {value}"
        );
        Ok(())
    };
    let maps = path(ctx, "configmaps");
    let long = "a".repeat(254);
    check(
        &maps,
        &json!({"metadata": {"name": long}}),
        "metadata.name",
        "must be no more than 253",
    )?;
    check(
        &maps,
        &json!({"metadata": {"name": "Upper"}}),
        "metadata.name",
        "lowercase RFC 1123 subdomain",
    )?;
    check(
        &maps,
        &json!({"metadata": {}}),
        "metadata.name",
        "name or generateName is required",
    )?;
    let huge = "v".repeat(100_000);
    check(
        &maps,
        &json!({"metadata": {"name": "a", "labels": {"x": huge}}}),
        "metadata.labels",
        "must be no more than 63",
    )?;
    check(
        &maps,
        &json!({"metadata": {"name": "a", "labels": {"bad key": "x"}}}),
        "metadata.labels",
        "bad key",
    )?;
    let annotations = json!({"metadata": {"name": "a", "annotations": {"x": "v".repeat(300_000)}}});
    check(&maps, &annotations, "metadata.annotations", "Too long")?;
    check(
        &maps,
        &json!({"metadata": {"name": "a"}, "data": {"not/a/key": "x"}}),
        "data[not/a/key]",
        "a valid config key",
    )?;
    check(
        &maps,
        &json!({"metadata": {"name": "a"}, "data": {"x": "v".repeat((1 << 20) + 1)}}),
        "",
        "Too long",
    )?;
    let template = |labels: Value| json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let body = json!({"metadata": {"name": "d"}, "spec": {"selector": {"matchLabels": {"a": "b"}}, "template": template(json!({"a": "c"}))}});
    check(
        &deployments(ctx),
        &body,
        "spec.template.metadata.labels",
        "`selector` does not match template `labels`",
    )?;
    let body =
        json!({"metadata": {"name": "d"}, "spec": {"template": template(json!({"a": "c"}))}});
    check(&deployments(ctx), &body, "spec.selector", "Required value")?;
    let body = json!({"metadata": {"name": "d"}, "spec": {"replicas": -1, "selector": {"matchLabels": {"a": "c"}}, "template": template(json!({"a": "c"}))}});
    check(
        &deployments(ctx),
        &body,
        "spec.replicas",
        "must be greater than or equal to 0",
    )?;
    let pods = path(ctx, "pods");
    check(
        &pods,
        &json!({"metadata": {"name": "p"}, "spec": {"containers": []}}),
        "spec.containers",
        "Required value",
    )?;
    check(
        &pods,
        &json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c"}]}}),
        "spec.containers[0].image",
        "Required value",
    )?;
    let twice = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}, {"name": "c", "image": "i"}]}});
    check(&pods, &twice, "spec.containers[1].name", "Duplicate value")?;
    let mount = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}]}});
    check(
        &pods,
        &mount,
        "spec.containers[0].volumeMounts[0].name",
        "Not found",
    )?;
    let policy = json!({"metadata": {"name": "p"}, "spec": {"restartPolicy": "Sometimes", "containers": [{"name": "c", "image": "i"}]}});
    check(&pods, &policy, "spec.restartPolicy", "Unsupported value")?;
    let services = path(ctx, "services");
    check(
        &services,
        &json!({"metadata": {"name": "s"}, "spec": {"ports": [{"port": 70000}]}}),
        "spec.ports[0].port",
        "must be between 1 and 65535",
    )?;
    check(
        &services,
        &json!({"metadata": {"name": "s.s"}, "spec": {"ports": [{"port": 80}]}}),
        "metadata.name",
        "Invalid value",
    )?;
    check(
        &services,
        &json!({"metadata": {"name": "s"}, "spec": {"clusterIP": "1.2.3.4", "ports": [{"port": 80}]}}),
        "spec.clusterIPs",
        "not in the valid range",
    )?;
    check_server(ctx)
}

fn too_large(ctx: &TestContext) -> Result<()> {
    let maps = path(ctx, "configmaps");
    for megabytes in [4, 10] {
        let body = format!(
            r#"{{"metadata":{{"name":"big"}},"data":{{"x":"{}"}}}}"#,
            "v".repeat(megabytes << 20)
        );
        let response = ctx.api.post(&maps, body)?;
        check_status(
            &response,
            413,
            "RequestEntityTooLarge",
            &["limit is 3145728"],
        )?;
    }
    let stderr = {
        let manifest = format!(
            "apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: big}}\ndata: {{x: {}}}\n",
            "v".repeat(10 << 20)
        );
        ctx.kubectl.fails_with(&["create", "-f", "-"], &manifest)?
    };
    ensure!(stderr.contains("Request entity too large"), "{stderr}");
    // The server reads at most 64 KiB of headers. Exceed this only slightly: a client that is still sending when the
    // server closes the connection does not receive the response.
    let query = ctx
        .api
        .get(&format!("{maps}?labelSelector={}", "a".repeat(66_000)))?;
    ensure!((400..500).contains(&query.status), "{}", query.status);
    check_server(ctx)
}

fn deep(ctx: &TestContext) -> Result<()> {
    let maps = path(ctx, "configmaps");
    for depth in [200, 5_000, 500_000] {
        let body = format!(
            r#"{{"metadata":{{"name":"deep"}},"data":{}{}}}"#,
            "{\"a\":".repeat(depth),
            "}".repeat(depth)
        );
        let response = ctx.api.post(&maps, &body)?;
        ensure!(
            response.status == 400 || response.status == 413,
            "depth {depth}: {} {}",
            response.status,
            response.text()
        );
        let body = format!(
            r#"{{"metadata":{{"name":"deep"}},"data":{}{}}}"#,
            "[".repeat(depth),
            "]".repeat(depth)
        );
        let response = ctx.api.post(&maps, &body)?;
        ensure!(
            response.status == 400 || response.status == 413,
            "depth {depth}: {} {}",
            response.status,
            response.text()
        );
    }
    let mut bomb =
        "metadata: {name: bomb}\ndata:\n  a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
    for level in 1..12 {
        let aliases = vec![format!("*a{}", level - 1); 10].join(", ");
        bomb.push_str(&format!("  a{level}: &a{level} [{aliases}]\n"));
    }
    let response = ctx
        .api
        .send("POST", &maps, "application/yaml", bomb.as_bytes())?;
    check_status(&response, 400, "BadRequest", &[])?;
    let patch: Vec<Value> = (0..20_000)
        .map(|_| json!({"op": "test", "path": "/kind", "value": "ConfigMap"}))
        .collect();
    ctx.api.post(&maps, r#"{"metadata":{"name":"patched"}}"#)?;
    let response = ctx.api.send(
        "PATCH",
        &format!("{maps}/patched"),
        "application/json-patch+json",
        Value::from(patch).to_string().as_bytes(),
    )?;
    check_status(&response, 413, "RequestEntityTooLarge", &["10000"])?;
    check_server(ctx)
}

fn odd_requests(ctx: &TestContext) -> Result<()> {
    let api = &ctx.api;
    let maps = path(ctx, "configmaps");
    check_status(
        &api.get(&format!("{maps}/absent"))?,
        404,
        "NotFound",
        &["configmaps \"absent\" not found"],
    )?;
    ensure!(api.get("/api/v1/gadgets")?.status == 404);
    ensure!(api.get("/apis/none/v1")?.status == 404);
    ensure!(api.get("/nothing")?.status == 404);
    ensure!(api.get("/api/v1/namespaces/../../x")?.status >= 400);
    check_status(
        &api.send("PUT", &maps, "application/json", b"{}")?,
        405,
        "MethodNotAllowed",
        &[],
    )?;
    let limit = api.get(&format!("{maps}?limit=many"))?;
    ensure!(limit.status == 400, "{}", limit.text());
    check_status(
        &api.get(&format!("{maps}?resourceVersion=soon"))?,
        400,
        "BadRequest",
        &["resourceVersion"],
    )
    .or_else(|_| {
        check_status(
            &api.get(&format!("{maps}?resourceVersion=soon"))?,
            422,
            "Invalid",
            &["resourceVersion"],
        )
    })?;
    let future = api.get(&format!("{maps}?resourceVersion=999999999"))?;
    check_status(&future, 504, "Timeout", &["Too large resource version"])?;
    let absent = api.post(
        "/api/v1/namespaces/absent/configmaps",
        r#"{"metadata":{"name":"a"}}"#,
    )?;
    check_status(
        &absent,
        404,
        "NotFound",
        &["namespaces \"absent\" not found"],
    )?;
    let patch = api.send(
        "PATCH",
        &format!("{maps}/absent"),
        "application/merge-patch+json",
        b"{}",
    )?;
    check_status(&patch, 404, "NotFound", &[])?;
    let kind = api.send("PATCH", &format!("{maps}/absent"), "text/plain", b"{}")?;
    check_status(&kind, 415, "UnsupportedMediaType", &[])?;
    let dry = api.post(
        &format!("{maps}?dryRun=Some"),
        r#"{"metadata":{"name":"a"}}"#,
    )?;
    ensure!(dry.status == 400 || dry.status == 422, "{}", dry.text());
    check_server(ctx)
}

fn immutable(ctx: &TestContext) -> Result<()> {
    let kubectl = &ctx.kubectl;
    kubectl.ok(&["create", "deployment", "d", "--image=i", "--replicas=0"])?;
    let selector = kubectl.fails(&[
        "patch",
        "deployment",
        "d",
        "-p",
        r#"{"spec":{"selector":{"matchLabels":{"a":"b"}}}}"#,
    ])?;
    ensure!(
        selector.contains("field is immutable") || selector.contains("`selector` does not match"),
        "{selector}"
    );
    kubectl.apply(
        "{apiVersion: v1, kind: ConfigMap, metadata: {name: fixed}, immutable: true, data: {a: b}}",
    )?;
    let fixed = kubectl.fails(&["patch", "configmap", "fixed", "-p", r#"{"data":{"a":"c"}}"#])?;
    ensure!(
        fixed.contains("field is immutable when `immutable` is set"),
        "{fixed}"
    );
    kubectl.ok(&["create", "service", "clusterip", "s", "--tcp=80"])?;
    let address = kubectl.fails(&[
        "patch",
        "service",
        "s",
        "-p",
        r#"{"spec":{"clusterIP":"10.96.77.77","clusterIPs":["10.96.77.77"]}}"#,
    ])?;
    ensure!(
        address.contains("field is immutable") || address.contains("may not change once set"),
        "{address}"
    );
    kubectl.ok(&["run", "p", "--image=orlop.dev/e2e-tool:v1"])?;
    let pod = kubectl.fails(&[
        "patch",
        "pod",
        "p",
        "-p",
        r#"{"spec":{"restartPolicy":"Never"}}"#,
    ])?;
    ensure!(
        pod.contains("pod updates may not change fields other than"),
        "{pod}"
    );
    let name = kubectl.fails(&[
        "patch",
        "configmap",
        "fixed",
        "-p",
        r#"{"metadata":{"name":"other"}}"#,
    ])?;
    ensure!(
        name.contains("the name of the object (other) does not match the name on the URL (fixed)"),
        "{name}"
    );
    Ok(())
}
