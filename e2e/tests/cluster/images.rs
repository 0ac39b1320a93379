//! The cluster's registry: the subcommands of `orlop image`, and the isolation of namespaces.

use std::collections::BTreeSet;
use std::fs::{self, File};

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use e2e::builds::{Project, pod};
use e2e::distribution::Repository;
use e2e::image::{self, TOOL};
use e2e::kubectl::Kubectl;
use e2e::wait::eventually;
use serde_json::{Value, json};

use super::builds::{BUILD_NODE, OTHER_NODE};
use super::{Test, TestContext};

pub const TESTS: &[Test] = &[
    ("image_commands_copy_and_remove_images", copies),
    ("image_commands_save_a_container", container),
    (
        "image_is_out_of_reach_of_other_namespaces",
        hostile_namespace,
    ),
];

/// Returns the token of a service account that may do everything in its namespace.
fn admin_token(kubectl: &Kubectl) -> Result<String> {
    let account = format!("--serviceaccount={}:default", kubectl.namespace());
    kubectl.ok(&[
        "create",
        "rolebinding",
        "admin",
        "--clusterrole=admin",
        &account,
    ])?;
    Ok(kubectl
        .ok(&["create", "token", "default"])?
        .trim()
        .to_owned())
}

fn image_json(project: &Project, arguments: &[&str]) -> Result<Value> {
    Ok(serde_json::from_str(&project.orlop.ok(
        &[&["image"], arguments, &["--output=json"]].concat(),
    )?)?)
}

/// The other registry is that of the cluster, at its address.
fn push_and_pull(ctx: &TestContext, project: &Project) -> Result<()> {
    let registry = format!("127.0.0.1:{}", ctx.cluster.port);
    let auth = STANDARD.encode(format!("any:{}", admin_token(&ctx.kubectl)?));
    fs::write(
        project.path("config.json"),
        json!({"auths": {&registry: {"auth": auth}}}).to_string(),
    )?;
    fs::write(
        project.path("ca.crt"),
        ctx.kubectl
            .path("configmap/kube-root-ca.crt", r"{.data.ca\.crt}")?,
    )?;
    let flags = [
        "--registry-ca",
        &project.path("ca.crt"),
        "--docker-config",
        &project.path(""),
    ];
    let remote = format!("{registry}/{}/pushed:v1", ctx.kubectl.namespace());
    project
        .orlop
        .ok(&[&["image", "push", "base:v1", &remote][..], &flags].concat())?;
    project
        .orlop
        .ok(&[&["image", "pull", &remote, "pulled:v1"][..], &flags].concat())
        .map(drop)
}

fn copies(ctx: &TestContext) -> Result<()> {
    let project = Project::new(ctx.cluster, &ctx.kubectl, &[])?;
    let orlop = &project.orlop;
    let archive = project.path("saved.tar");
    let base = &image_json(&project, &["inspect", "base:v1"])?[0];
    ensure!(
        base["Config"]["Cmd"] == json!(["/bin/sh"]) && base["Copies"] == 2,
        "{base}"
    );
    orlop.ok(&["image", "tag", "base:v1", "team/tagged:v2"])?;
    orlop.ok(&["image", "save", "team/tagged:v2", "--output", &archive])?;
    let removed = orlop.ok(&["image", "rm", "team/tagged:v2"])?;
    ensure!(
        removed == format!("Untagged: {}\n", project.image("team/tagged:v2")),
        "{removed}"
    );
    orlop.fails(&["image", "inspect", "team/tagged:v2"])?;
    ensure!(orlop.ok(&["image", "load", &archive])?.trim() == project.image("team/tagged:v2"));
    push_and_pull(ctx, &project)?;

    let listed = image_json(&project, &["ls"])?;
    let items = listed.as_array().context("not a list")?;
    ensure!(
        items
            .iter()
            .all(|item| item["digest"] == base["Id"] && item["copies"] == 2),
        "{listed}"
    );
    let names: BTreeSet<String> = items
        .iter()
        .filter_map(|item| Some(item["name"].as_str()?.into()))
        .collect();
    let expected =
        ["base:v1", "pulled:v1", "pushed:v1", "team/tagged:v2"].map(|name| project.image(name));
    ensure!(names == BTreeSet::from(expected), "{listed}");
    Ok(())
}

fn container(ctx: &TestContext) -> Result<()> {
    const CHECK: &str = "cat /written; echo $ORIGIN; test ! -e /bin/ln";
    let project = Project::new(ctx.cluster, &ctx.kubectl, &[])?;
    let orlop = &project.orlop;
    let archive = project.path("exported.tar");
    let script = "echo changed > /written; rm /bin/ln; echo ready; sleep 600";
    ctx.kubectl
        .apply(&pod("source", &project.image("base:v1"), BUILD_NODE, script).to_string())?;
    eventually("the container has changed its files", || {
        ensure!(ctx.kubectl.ok(&["logs", "source"])? == "ready\n");
        Ok(())
    })?;
    ensure!(
        orlop
            .fails(&["image", "rm", "base:v1"])?
            .contains("Pod source uses")
    );

    orlop.ok(&[
        "image",
        "commit",
        "source",
        "committed:v1",
        "--change",
        "ENV ORIGIN=commit",
        "--message",
        "why",
    ])?;
    let history = image_json(&project, &["history", "committed:v1"])?;
    ensure!(
        history.as_array().map(Vec::len) == Some(2) && history[0]["comment"] == "why",
        "{history}"
    );
    ensure!(project.run("committed:v1", OTHER_NODE, CHECK)? == "changed\ncommit\n");

    orlop.ok(&["image", "export", "source", "--output", &archive])?;
    for entry in tar::Archive::new(File::open(&archive)?).entries()? {
        let path = entry?.path()?.into_owned();
        ensure!(
            !path.ends_with("serviceaccount/token"),
            "a volume was exported: {}",
            path.display()
        );
    }
    orlop.ok(&[
        "image",
        "import",
        &archive,
        "imported:v1",
        "--change",
        "ENV ORIGIN=import",
    ])?;
    ensure!(project.run("imported:v1", OTHER_NODE, CHECK)? == "changed\nimport\n");
    Ok(())
}

/// Checks that a token of another namespace can neither read nor change the base image.
fn check_requests(ctx: &TestContext, attacker: &Kubectl, manifest: &Value) -> Result<()> {
    let api = ctx.api.anonymous()?.with_token(&admin_token(attacker)?);
    let victim = Repository::new(&api, ctx.kubectl.namespace(), "base");
    let own = Repository::new(&api, attacker.namespace(), "base");
    own.push_blob(b"the token is valid")?;

    let layer = manifest["layers"][0]["digest"]
        .as_str()
        .context("no layer")?;
    let blob = format!("blobs/{layer}");
    for (method, path) in [
        ("GET", "manifests/v1"),
        ("GET", "tags/list"),
        ("GET", blob.as_str()),
        ("HEAD", blob.as_str()),
        ("POST", "blobs/uploads/"),
        ("PUT", "manifests/v1"),
        ("DELETE", "manifests/v1"),
        ("DELETE", blob.as_str()),
    ] {
        let response = victim.send(method, path, b"")?;
        ensure!(response.status == 403, "{method} {path}: {}", response.head);
    }
    let mount = format!("blobs/uploads/?mount={layer}");
    for path in [
        format!("{mount}&from={}/base", ctx.kubectl.namespace()),
        mount,
    ] {
        // The registry asks for the content, as it does if the blob does not exist.
        ensure!(own.send("POST", &path, b"")?.status == 202, "{path}");
    }
    let poison = own.send(
        "POST",
        &format!("blobs/uploads/?digest={layer}"),
        b"other content",
    )?;
    ensure!(poison.status == 400, "{}", poison.head);
    ensure!(
        own.push_manifest("v1", manifest).is_err(),
        "a manifest refers to the blobs of another namespace"
    );
    ensure!(own.send("GET", &blob, b"")?.status == 404);
    ensure!(api.get(&format!("/v2/_cache/{layer}"))?.status == 403);
    ensure!(
        !api.get("/v2/_catalog")?
            .text()
            .contains(&format!("\"{}/base\"", ctx.kubectl.namespace()))
    );
    Repository::new(&ctx.api, ctx.kubectl.namespace(), "base").check_blob(layer)
}

/// Returns pods that use the base image in each possible way, with their names.
fn pods_with_base(project: &Project, manifest: &Value) -> Result<Vec<(&'static str, Value)>> {
    let name = project.image("base:v1");
    let namespace = project.kubectl.namespace();
    let inspected = image_json(project, &["inspect", "base:v1"])?;
    let by_digest = inspected[0]["RepoDigests"][0]
        .as_str()
        .context("no digest")?;
    let config = manifest["config"]["digest"]
        .as_str()
        .context("no configuration")?;
    // This is how nodes derive the ID. The pod of the owner shows that it is right.
    let uid = project
        .kubectl
        .path(&format!("namespace/{namespace}"), "{.metadata.uid}")?;
    let id = image::digest(format!("cluster.local/{namespace} {uid} {config}").as_bytes());
    let with_policy = |pod_name, image: &str, policy| {
        let mut pod = pod(pod_name, image, OTHER_NODE, "true");
        pod["spec"]["containers"][0]["imagePullPolicy"] = json!(policy);
        (pod_name, pod)
    };
    let mut volume = pod("volume", TOOL, OTHER_NODE, "");
    volume["spec"]["volumes"] = json!([{"name": "image", "image": {"reference": name}}]);
    volume["spec"]["containers"][0]["command"] = json!(["/tool", "has", "/image/bin/sh"]);
    volume["spec"]["containers"][0]["volumeMounts"] =
        json!([{"name": "image", "mountPath": "/image"}]);
    Ok(vec![
        with_policy("always", &name, "Always"),
        with_policy("never", &name, "Never"),
        with_policy("digest", by_digest, "IfNotPresent"),
        with_policy("id", &id, "Never"),
        ("volume", volume),
    ])
}

fn hostile_namespace(ctx: &TestContext) -> Result<()> {
    const REFUSAL: &str = "belongs to another namespace";
    let victim = Project::new(ctx.cluster, &ctx.kubectl, &[])?;
    let attacker = ctx.kubectl.create_namespace("image-attacker")?;
    let manifest = Repository::new(&ctx.api, ctx.kubectl.namespace(), "base").manifest("v1")?;
    check_requests(ctx, &attacker, &manifest)?;

    // The node has the image from now on.
    victim.run("base:v1", OTHER_NODE, "true")?;
    let pods = pods_with_base(&victim, &manifest)?;
    let list = json!({"apiVersion": "v1", "kind": "List", "items": Vec::from_iter(pods.iter().map(|it| &it.1))});
    ctx.kubectl.apply(&list.to_string())?;
    attacker.apply(&list.to_string())?;
    for (name, _) in pods {
        let object = format!("pod/{name}");
        ctx.kubectl.until(&object, "{.status.phase}", "Succeeded")?;
        eventually(&format!("{object} of the attacker is refused"), || {
            let described = attacker.ok(&["describe", &object])?;
            ensure!(described.contains(REFUSAL), "{described}");
            Ok(())
        })?;
        ensure!(
            attacker.path(&object, "{.status.phase}")? == "Pending",
            "{object} of the attacker has run"
        );
    }

    victim.dockerfile("FROM @base\n")?;
    let build = [
        "build",
        "--node",
        BUILD_NODE,
        "--tag",
        "stolen",
        &victim.path("context"),
    ];
    let refused = victim
        .orlop
        .namespaced(attacker.namespace())
        .fails(&build)?;
    ensure!(refused.contains(REFUSAL), "{refused}");
    ctx.kubectl
        .ok(&["delete", "namespace", attacker.namespace(), "--wait=false"])
        .map(drop)
}
