//! Tests of the subcommands of `orlop image`, against fake registries.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};

use clap::{CommandFactory as _, Parser};
use oci::{Digest, media_type};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::*;
use crate::tests::{FakeRegistry, serve, session, tar};

const IMAGES: &str = "/apis/orlop.dev/v1/namespaces/shop/images";

#[derive(Parser)]
struct Cli {
    #[command(subcommand)]
    command: AnyCommand,
    #[command(flatten)]
    connection: GlobalArgs,
}

#[derive(Subcommand)]
enum AnyCommand {
    #[command(flatten)]
    Other(ImageCommand),
    Load(LoadArgs),
}

/// A cluster, another registry, and a directory.
struct Setup {
    cluster: FakeRegistry,
    remote: FakeRegistry,
    dir: TempDir,
}

impl Setup {
    async fn new() -> Self {
        Self {
            cluster: FakeRegistry::start().await,
            remote: FakeRegistry::start().await,
            dir: TempDir::new().unwrap(),
        }
    }

    /// Runs a command. `DIR` and `REMOTE` are replaced, and `_` is a blank in an argument.
    async fn run(&self, line: &str) -> anyhow::Result<Report> {
        let word = |word: &str| {
            word.replace('_', " ")
                .replace("REMOTE", &self.remote.host)
                .replace("DIR", self.dir.path().to_str().unwrap())
        };
        let cli = Cli::try_parse_from(
            ["image".to_owned()]
                .into_iter()
                .chain(line.split(' ').map(word)),
        )?;
        let session = session(&self.cluster.host);
        let mut report = Report::default();
        match cli.command {
            AnyCommand::Other(command) => command.prepare(&session, &mut report).1.await?,
            AnyCommand::Load(arguments) => load::run(&arguments, &session, &mut report).await?,
        }
        Ok(report)
    }

    async fn lines(&self, line: &str) -> Vec<String> {
        self.run(line).await.unwrap().lines
    }

    async fn fails(&self, line: &str, expected: &str) {
        let message = command_error_text(self.run(line).await.unwrap_err());
        assert!(message.contains(expected), "{message}");
    }

    fn write(&self, name: &str, bytes: impl AsRef<[u8]>) {
        std::fs::write(self.dir.path().join(name), bytes).unwrap();
    }

    fn archive(&self, name: &str) -> BTreeMap<String, Vec<u8>> {
        let mut archive =
            tar::Archive::new(std::fs::File::open(self.dir.path().join(name)).unwrap());
        let read = |entry: std::io::Result<tar::Entry<'_, _>>| {
            let mut entry = entry.unwrap();
            let mut bytes = Vec::new();
            entry.read_to_end(&mut bytes).unwrap();
            (entry.path().unwrap().to_str().unwrap().to_owned(), bytes)
        };
        archive.entries().unwrap().map(read).collect()
    }

    fn set_list(&self, path: &str, kind: &str, items: Value) {
        self.cluster.set(
            path,
            json!({"apiVersion": "v1", "kind": kind, "metadata": {"resourceVersion": "1"}, "items": items}),
        );
    }

    /// Makes `object` the only workload, in the resource `plural`.
    fn set_workloads(&self, plural: &str, object: Value) {
        for resource in registry_core::workloads::RESOURCES {
            let items = if resource.plural == plural {
                json!([object])
            } else {
                json!([])
            };
            self.set_list(
                &format!("{}/namespaces/shop/{}", resource.api, resource.plural),
                "List",
                items,
            );
        }
    }

    /// Adds the pod `web` with the containers `proxy` and `app`.
    fn add_pod(&self, image: &str) {
        let containers =
            json!([{"name": "proxy", "image": "nginx"}, {"name": "app", "image": image}]);
        let pod = json!({"metadata": {"name": "web", "namespace": "shop"}, "spec": {"containers": containers}});
        self.cluster
            .set("/api/v1/namespaces/shop/pods/web", pod.clone());
        self.set_list("/api/v1/namespaces/shop/pods", "PodList", json!([pod]));
        self.cluster.set("/api", json!({"versions": ["v1"]}));
        self.cluster.set("/apis", json!({}));
        self.cluster.set(
            "/api/v1",
            json!({"resources": [{"name": "pods", "kind": "Pod", "namespaced": true}]}),
        );
    }

    /// Adds the Image `app`: `v1` and `v2` are `digest`, `lost` has a blob without a copy, and one manifest has no tag.
    fn add_object(&self, digest: &Digest, conditions: [&str; 2]) {
        let [lost, layer, untagged] =
            ["lost", "layer", "untagged"].map(|text| Digest::of(text.as_bytes()).to_string());
        let digest = digest.to_string();
        let blob = json!({"size": 1500, "holders": ["a", "b"]});
        let status = json!({
            "tags": {"v1": digest, "v2": digest, "lost": lost},
            "manifests": {&digest: {}, &lost: {"blobs": [layer]}, &untagged: {}},
            "blobs": {&digest: blob, &lost: blob, &untagged: blob, &layer: {}},
            "conditions": [{"type": "Available", "status": conditions[0]}, {"type": "Replicated", "status": conditions[1]}],
        });
        let image = json!({"metadata": {"name": "app", "namespace": "shop"}, "spec": {"repository": "app"}, "status": status});
        self.cluster.set(&format!("{IMAGES}/app"), image.clone());
        self.set_list(IMAGES, "ImageList", json!([image]));
        self.set_list("/apis/orlop.dev/v1/images", "ImageList", json!([image]));
    }
}

fn command_error_text(error: anyhow::Error) -> String {
    crate::error::command_error(error).lines().join("\n")
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

#[test]
fn flags_do_not_conflict() {
    Cli::command().debug_assert();
}

#[tokio::test]
async fn pull_copies_the_platforms_of_the_nodes_or_those_that_are_named() {
    let setup = Setup::new().await;
    let index = setup
        .remote
        .add_index("team/app", &["amd64", "arm64", "s390x"]);
    setup.set_list(
        "/api/v1/nodes",
        "NodeList",
        json!([{"metadata": {"labels": {"kubernetes.io/arch": "arm64"}}}]),
    );
    setup.cluster.state().failing_uploads = 1;
    let pull = "pull --docker-config DIR --plain-http -q REMOTE/team/app:v1";
    assert_eq!(setup.lines(pull).await, ["cluster.local/shop/team/app:v1"]);
    assert_eq!(
        setup.cluster.config("shop/team/app", "v1")["architecture"],
        "arm64"
    );
    setup
        .lines(&format!("{pull} two --platform linux/amd64,linux/aarch64"))
        .await;
    assert_eq!(
        setup
            .cluster
            .manifest("shop/two", "latest")
            .unwrap()
            .1
            .manifests
            .len(),
        2
    );
    let report = setup
        .run(&format!("{pull} all:v2 --all-platforms"))
        .await
        .unwrap();
    assert_eq!(
        report.items,
        [json!({"name": "cluster.local/shop/all:v2", "digest": index})]
    );
    setup
        .fails(
            &format!("{pull} --platform riscv64"),
            "linux/amd64, linux/arm64, linux/s390x",
        )
        .await;
}

#[tokio::test]
async fn corrupt_content_is_never_tagged() {
    for collection in ["/blobs/", "/manifests/sha256"] {
        let setup = Setup::new().await;
        setup.remote.add_index("app", &["amd64"]);
        for (_, bytes) in setup
            .remote
            .state()
            .paths
            .iter_mut()
            .filter(|(path, _)| path.contains(collection))
        {
            *bytes = String::from_utf8_lossy(bytes)
                .replace("layers", "layerz")
                .into();
        }
        setup
            .fails(
                "pull --docker-config DIR --plain-http --all-platforms REMOTE/app:v1",
                "is corrupt",
            )
            .await;
        assert!(setup.cluster.manifest("shop/app", "v1").is_none());
    }
}

#[tokio::test]
async fn push_gets_a_token_with_the_credentials_of_docker() {
    let setup = Setup::new().await;
    let index = setup.cluster.add_index("shop/app", &["amd64", "arm64"]);
    setup.remote.state().needs_token = true;
    let push = "push --docker-config DIR -q app:v1 REMOTE/team/app:v2";
    setup
        .fails(&format!("{push} --plain-http"), "docker login")
        .await;
    setup.write(
        "config.json",
        json!({"auths": {&setup.remote.host: {"username": "user", "password": "secret"}}})
            .to_string(),
    );
    // Loopback needs no flag for plain HTTP.
    setup.lines(push).await;
    assert_eq!(setup.remote.manifest("team/app", "v2").unwrap().0, index);
    let requests = setup.remote.state().requests.join("\n");
    assert!(
        requests.contains("scope=repository%3Ateam%2Fapp%3Apull%2Cpush")
            && !requests.contains("PATCH")
    );
    setup
        .fails(
            &format!("{push} --registry-ca DIR/config.json"),
            "has no certificates",
        )
        .await;
}

#[tokio::test]
async fn registry_cannot_refer_to_a_metadata_service() {
    let setup = Setup::new().await;
    for (status, header) in [
        (
            http::StatusCode::UNAUTHORIZED,
            (
                "www-authenticate",
                r#"Bearer realm="http://169.254.169.254/""#,
            ),
        ),
        (
            http::StatusCode::TEMPORARY_REDIRECT,
            ("location", "http://169.254.169.254/"),
        ),
    ] {
        let host =
            serve(axum::Router::new().fallback(move || async move { (status, [header]) })).await;
        setup
            .fails(
                &format!("pull --docker-config DIR --plain-http {host}/app:v1"),
                "link-local",
            )
            .await;
    }
}

#[tokio::test]
async fn tag_mounts_the_blobs() {
    let setup = Setup::new().await;
    let index = setup.cluster.add_index("shop/app", &["amd64"]);
    assert_eq!(
        setup.lines("tag app:v1 cluster.local/prod/web").await,
        ["cluster.local/prod/web:latest"]
    );
    assert_eq!(
        setup.cluster.manifest("prod/web", "latest").unwrap().0,
        index
    );
    assert!(
        !setup
            .cluster
            .state()
            .requests
            .iter()
            .any(|it| it.starts_with("GET") && it.contains("/blobs/"))
    );
    setup
        .fails(
            "tag app web",
            "cannot read cluster.local/shop/app:latest: unknown (404",
        )
        .await;
}

#[tokio::test]
async fn saved_archive_has_both_formats_and_loads_with_the_same_digest() {
    let setup = Setup::new().await;
    let other = Setup::new().await;
    let index = setup.cluster.add_index("shop/app", &["amd64", "arm64"]);
    setup.lines("save app:v1 --output DIR/app.tar").await;
    let mut files = setup.archive("app.tar");
    let docker: Value = serde_json::from_slice(&files["manifest.json"]).unwrap();
    assert_eq!(docker[0]["RepoTags"], json!(["cluster.local/shop/app:v1"]));
    assert!(
        files.contains_key(docker[0]["Layers"][0].as_str().unwrap())
            && files.contains_key("oci-layout")
    );
    other.write(
        "app.tgz",
        gzip(&std::fs::read(setup.dir.path().join("app.tar")).unwrap()),
    );
    assert_eq!(
        other.lines("load -q --input DIR/app.tgz").await,
        ["cluster.local/shop/app:v1"]
    );
    assert_eq!(other.cluster.manifest("shop/app", "v1").unwrap().0, index);

    // Docker saves only the platforms that it has.
    files.remove(docker[0]["Layers"][0].as_str().unwrap());
    other.write(
        "part.tar",
        tar(&files
            .iter()
            .map(|(path, bytes)| (&path[..], &bytes[..]))
            .collect::<Vec<_>>()),
    );
    other.lines("load -q DIR/part.tar --tag part").await;
    assert_eq!(
        other
            .cluster
            .manifest("shop/part", "latest")
            .unwrap()
            .1
            .manifests
            .len(),
        1
    );

    setup
        .cluster
        .state()
        .paths
        .retain(|_, bytes| !bytes.starts_with(b"arm64"));
    setup.fails("save app:v1 -o DIR/broken.tar", "404").await;
    assert_eq!(std::fs::read_dir(setup.dir.path()).unwrap().count(), 1);
}

#[tokio::test]
async fn layers_of_a_docker_archive_are_verified_and_compressed() {
    let setup = Setup::new().await;
    let layer = tar(&[("file", b"content")]);
    let config =
        json!({"os": "linux", "rootfs": {"diff_ids": [Digest::of(&layer), Digest::of(&layer)]}})
            .to_string();
    let write = |tags: Value, layer: &[u8]| {
        let manifest =
            json!([{"Config": "c.json", "RepoTags": tags, "Layers": ["a/layer.tar", "b/layer.tar"]}])
                .to_string();
        let layers = [
            ("b/layer.tar", &b"-> ../a/layer.tar"[..]),
            ("a/layer.tar", layer),
        ];
        setup.write(
            "a.tar",
            tar(&[
                layers,
                [
                    ("c.json", config.as_bytes()),
                    ("manifest.json", manifest.as_bytes()),
                ],
            ]
            .concat()),
        );
    };
    write(json!(["nginx:1", "example.com/a/b:2"]), &layer);
    assert_eq!(
        setup.lines("load -q DIR/a.tar").await,
        ["cluster.local/shop/a/b:2", "cluster.local/shop/nginx:1"]
    );
    assert_eq!(
        setup.cluster.manifest("shop/nginx", "1").unwrap().1.layers[1].media_type,
        media_type::OCI_LAYER_GZIP
    );
    write(Value::Null, &layer);
    setup.fails("load DIR/a.tar", "--tag").await;
    write(json!(["a:1"]), &tar(&[("file", b"changed")]));
    setup.fails("load DIR/a.tar", "is corrupt").await;
    setup.write("a.tar", layer);
    setup.fails("load DIR/a.tar", "orlop image import").await;
}

#[tokio::test]
async fn import_applies_changes() {
    let setup = Setup::new().await;
    let layer = tar(&[("app", b"program")]);
    setup.write("root.tzst", zstd::encode_all(&layer[..], 1).unwrap());
    setup.lines(r#"import DIR/root.tzst app -q --change CMD_["/app"] -c workdir_/a --message first --platform arm64"#).await;
    let config = setup.cluster.config("shop/app", "latest");
    assert_eq!(
        (&config["config"]["Cmd"], &config["config"]["WorkingDir"]),
        (&json!(["/app"]), &json!("/a"))
    );
    assert_eq!(
        (&config["architecture"], &config["history"][0]["comment"]),
        (&json!("arm64"), &json!("first"))
    );
    assert_eq!(config["rootfs"]["diff_ids"], json!([Digest::of(&layer)]));
    setup
        .fails("import DIR/root.tzst app -c RUN_x", "does not support RUN")
        .await;
    setup.write("text", [b'x'; 2000]);
    setup.fails("import DIR/text app", "as a tar file").await;
    for file in [
        ("./oci-layout", &b"{}"[..]),
        ("manifest.json", br#"[{"Layers": []}]"#),
    ] {
        setup.write("image.tgz", gzip(&tar(&[("blobs/a", b"layer"), file])));
        setup
            .fails("import DIR/image.tgz app", "orlop image load")
            .await;
    }
    setup.write(
        "site.tar",
        tar(&[("manifest.json", br#"{"name": "shop"}"#)]),
    );
    setup.lines("import -q DIR/site.tar site").await;
}

#[tokio::test]
async fn commit_adds_a_layer_to_an_image_of_the_cluster_and_flattens_others() {
    let setup = Setup::new().await;
    let index = setup.cluster.add_index("shop/app", &["amd64", "arm64"]);
    let base = setup
        .cluster
        .manifest("shop/app", "v1")
        .unwrap()
        .1
        .manifests
        .remove(1)
        .digest;
    let config = setup.cluster.config("shop/app", base.as_str());
    let path = "/v2/_containers/shop/web/app";
    let changes = tar(&[("changed", b"1")]);
    let export = tar(&[("all", b"2")]);
    setup.add_pod("app");
    setup
        .cluster
        .state()
        .paths
        .insert(format!("{path}/changes"), changes.clone().into());
    setup
        .cluster
        .state()
        .paths
        .insert(format!("{path}/export"), export.clone().into());
    setup.cluster.set(
        &format!("{path}/image"),
        json!({"config": config, "reference": format!("cluster.local/shop/app@{index}")}),
    );
    setup
        .lines("commit -q web layered --container app --change ENV_A=1 --author me")
        .await;
    let layered = setup.cluster.config("shop/layered", "latest");
    assert_eq!(
        layered["rootfs"]["diff_ids"],
        json!([config["rootfs"]["diff_ids"][0], Digest::of(&changes)])
    );
    assert_eq!(
        (&layered["author"], &layered["config"]["OnBuild"]),
        (&json!("me"), &json!(["RUN x"]))
    );
    assert!(
        layered["config"]["Env"]
            .as_array()
            .unwrap()
            .contains(&json!("A=1"))
    );

    setup.cluster.set(
        &format!("{path}/image"),
        json!({"config": config, "reference": null}),
    );
    setup.lines("commit -q web flat -c app").await;
    let flat = setup.cluster.config("shop/flat", "latest");
    assert_eq!(
        (&flat["rootfs"]["diff_ids"], &flat["config"]),
        (&json!([Digest::of(&export)]), &config["config"])
    );
    setup.lines("export web -c app -o DIR/web.tar").await;
    assert_eq!(setup.archive("web.tar")["all"], b"2");
}

#[tokio::test]
async fn ls_shows_no_image_as_ready_unless_that_is_known() {
    let setup = Setup::new().await;
    let digest = Digest::of(b"");
    let states = async |line: &str| {
        let items = setup.run(line).await.unwrap().items;
        items
            .iter()
            .map(|it| format!("{} {} {}", it["tag"], it["copies"], it["status"]).replace('"', ""))
            .collect::<Vec<_>>()
    };
    setup.add_object(&digest, ["True", "True"]);
    assert_eq!(
        states("ls").await,
        ["lost 0 Lost", "v1 2 Ready", "v2 2 Ready"]
    );
    assert_eq!(states("ls --all").await.last().unwrap(), "null 2 Ready");
    assert_eq!(
        setup.lines("ls --quiet app:v2").await,
        ["cluster.local/shop/app:v2"]
    );
    let table = setup.lines("ls --all-namespaces --digests app:v1").await;
    assert!(
        table[0].starts_with("NAMESPACE")
            && table[1].contains(digest.as_str())
            && table[1].contains("1.5kB")
    );
    for (conditions, status) in [
        (["True", "False"], "2 Degraded"),
        (["False", "False"], "null Unavailable"),
        (["", ""], "2 Unknown"),
    ] {
        setup.add_object(&digest, conditions);
        assert_eq!(states("ls app:v1").await, [format!("v1 {status}")]);
    }
    setup.cluster.state().paths.clear();
    setup.fails("ls", "cannot list the images").await;
}

#[tokio::test]
async fn inspect_and_history_show_one_platform() {
    let setup = Setup::new().await;
    let index = setup.cluster.add_index("shop/app", &["amd64", "s390x"]);
    setup.add_object(&index, ["True", "True"]);
    let shown = setup.run("inspect app:v1").await.unwrap().items.remove(0);
    assert_eq!(
        shown["RepoTags"],
        json!(["cluster.local/shop/app:v1", "cluster.local/shop/app:v2"])
    );
    assert_eq!(
        (&shown["Platforms"], &shown["Config"]["Cmd"]),
        (&json!(["linux/amd64", "linux/s390x"]), &json!(["app"]))
    );
    assert_eq!(
        setup
            .lines("inspect app:v1 --platform s390x --format {{.Architecture}}")
            .await,
        ["s390x"]
    );
    let history = setup.lines("history app:v1").await;
    assert!(
        history[1].starts_with("<none>") && history[2].contains("xx…"),
        "{history:?}"
    );
    assert!(setup.lines("history app:v1 --no-trunc").await[2].contains(&"x".repeat(50)));
    assert_eq!(setup.lines("history -q app:v1").await.len(), 1);
}

#[tokio::test]
async fn rm_needs_force_for_what_pods_use() {
    let setup = Setup::new().await;
    let index = setup.cluster.add_index("shop/app", &["amd64"]);
    setup.add_object(&index, ["True", "True"]);
    setup.set_workloads("", json!({}));
    setup.add_pod("cluster.local/shop/app:v1");
    setup.fails("rm app:v1", "Pod web uses").await;
    setup
        .fails(&format!("rm app@{index}"), "several tags")
        .await;
    assert!(setup.cluster.manifest("shop/app", "v1").is_some());
    setup
        .fails("rm --force app:v9 app:v1", "app:v9 does not exist")
        .await;
    assert!(setup.cluster.manifest("shop/app", "v1").is_none());
    assert_eq!(
        setup.lines(&format!("rm -f app@{index}")).await[2],
        format!("Deleted: cluster.local/shop/app@{index}")
    );
}

#[tokio::test]
async fn rm_needs_force_for_what_templates_name() {
    let setup = Setup::new().await;
    setup.add_object(
        &setup.cluster.add_index("shop/app", &["amd64"]),
        ["True", "True"],
    );
    let template = json!({"spec": {"containers": [{"image": "cluster.local/shop/app:v1"}]}});
    let mut object =
        json!({"metadata": {"name": "web", "namespace": "shop"}, "spec": {"template": template}});
    setup.cluster.state().forbidden = "/apis/apps/v1/namespaces/shop/daemonsets".to_owned();
    for (plural, expected) in [
        ("deployments", "Deployment web uses"),
        ("cronjobs", "CronJob web uses"),
    ] {
        setup.set_workloads(plural, object.clone());
        setup.fails("rm app:v1", expected).await;
    }
    object["status"] = json!({"conditions": [{"type": "Complete", "status": "True"}]});
    setup.set_workloads("jobs", object);
    assert_eq!(
        setup.lines("rm app:v1").await,
        ["Untagged: cluster.local/shop/app:v1"]
    );
}

#[tokio::test]
async fn prune_passes_its_flags_and_fails_if_a_node_does() {
    let setup = Setup::new().await;
    setup.cluster.set(
        "/v2/_prune/shop",
        json!({"names": ["web:v1", "web@sha256:1"], "bytes": 1}),
    );
    let lines = setup.lines("prune --all --filter until=1h --force").await;
    assert_eq!(lines[..2], ["Untagged: web:v1", "Deleted: web@sha256:1"]);
    assert_eq!(
        setup.lines("prune --dry-run").await[0],
        "Would untag: web:v1"
    );
    let expected = [
        "POST /v2/_prune/shop?all=true&dryRun=false&minAgeSeconds=3600",
        "POST /v2/_prune/shop?all=false&dryRun=true&minAgeSeconds=0",
    ];
    assert_eq!(setup.cluster.state().requests, expected);

    setup
        .fails("prune --force --filter label=a", "the only filter")
        .await;
    setup.cluster.set(
        "/v2/_prune/shop",
        json!({"failures": ["node a: no tunnel"]}),
    );
    setup.fails("prune --force", "node a: no tunnel").await;
}
