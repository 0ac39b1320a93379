//! Data directories: those of older releases, and the manifests that a cluster applies.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context, Result, ensure};
use e2e::cluster::{Cluster, ClusterDir};
use e2e::kubectl::Kubectl;
use e2e::wait::eventually;
use e2e::{binary, harness};
use nix::sys::signal::Signal;
use preconditions::{KUBECTL, TAR};
use serde_json::Value;

/// Data of each release: see its README.
const RELEASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/releases");
/// Columns of `objects.txt`.
const COLUMNS: &str = "-o=custom-columns=KIND:.kind,NAMESPACE:.metadata.namespace,NAME:.metadata.name,UID:.metadata.uid";

pub fn main() -> ExitCode {
    harness::run_sequentially(&[
        ("data_of_each_release_is_served", &[TAR], release_data),
        ("backup_of_each_release_is_restored", &[], release_backups),
        ("manifests_are_applied_and_pruned", &[KUBECTL], manifests),
        (
            "several_servers_apply_the_same_manifests",
            &[KUBECTL],
            manifests_of_several_servers,
        ),
    ])
}

/// Returns the directories of all releases.
fn releases() -> Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(RELEASES)?.map(|entry| Ok(entry?.path()));
    let mut found = entries.collect::<Result<Vec<_>>>()?;
    found.retain(|path| path.is_dir());
    ensure!(!found.is_empty(), "no releases in {RELEASES}");
    Ok(found)
}

/// Runs the `orlop` binary under test, and returns its standard output.
fn orlop(kubeconfig: &Path, arguments: &[&str]) -> Result<String> {
    let output = Command::new(binary::path()?)
        .args(arguments)
        .env("KUBECONFIG", kubeconfig)
        .output()?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "orlop {}: {errors}",
        arguments.join(" ")
    );
    Ok(String::from_utf8(output.stdout)?)
}

/// Starts `orlop server` with the data directory of `dir`, and checks that all objects of a release exist and have
/// their content.
fn check_objects(dir: &ClusterDir, release: &Path) -> Result<()> {
    let mut command = Command::new(binary::path()?);
    command.args([
        "server",
        "--bind-address",
        "127.0.0.1",
        "--advertise-address",
        "127.0.0.1",
        "--port",
    ]);
    command
        .arg(dir.port().to_string())
        .args(["--disable-agent", "--data-dir"])
        .arg(dir.data_dir())
        .stdin(Stdio::null());
    let cluster = dir.start_command(command)?;
    let kubeconfig = cluster.kubeconfig();

    let expected = std::fs::read_to_string(release.join("objects.txt"))?;
    let rows = |text: &str| -> BTreeSet<Vec<String>> {
        let columns = |line: &str| line.split_whitespace().map(str::to_owned).collect();
        text.lines().skip(1).map(columns).collect()
    };
    let expected = rows(&expected);
    let kinds: BTreeSet<&str> = expected.iter().map(|row| row[0].as_str()).collect();
    let kinds = kinds.into_iter().collect::<Vec<_>>().join(",");
    let found = rows(&orlop(
        &kubeconfig,
        &["get", &kinds, "--all-namespaces", COLUMNS],
    )?);
    let missing: Vec<_> = expected.difference(&found).collect();
    ensure!(missing.is_empty(), "missing objects: {missing:?}");

    for file in ["objects.yaml", "later.yaml"] {
        let file = release.join(file);
        let found = orlop(
            &kubeconfig,
            &["get", "-o=json", "-f", &file.to_string_lossy()],
        )?;
        let found: Value = serde_json::from_str(&found)?;
        let expected: Vec<Value> = serde_saphyr::from_multiple(&std::fs::read_to_string(file)?)?;
        check_contains(&found["items"], &Value::Array(expected), "objects")?;
    }
    orlop(&kubeconfig, &["create", "configmap", "new", "-n=shop"])?;
    cluster.stop(Signal::SIGTERM)
}

/// Fails unless `found` has all values of `expected`. Its objects can have additional fields.
fn check_contains(found: &Value, expected: &Value, path: &str) -> Result<()> {
    match (found, expected) {
        (Value::Object(_), Value::Object(fields)) => fields.iter().try_for_each(|(name, value)| {
            check_contains(&found[name], value, &format!("{path}.{name}"))
        }),
        (Value::Array(found), Value::Array(items)) if found.len() == items.len() => {
            let mut pairs = found.iter().zip(items).enumerate();
            pairs.try_for_each(|(index, (found, item))| {
                check_contains(found, item, &format!("{path}[{index}]"))
            })
        }
        (found, expected) => {
            ensure!(found == expected, "{path} is {found}, expected {expected}");
            Ok(())
        }
    }
}

fn release_data() -> Result<()> {
    for release in releases()? {
        let dir = ClusterDir::new(0)?;
        let mut unpack = Command::new("tar");
        unpack
            .arg("--extract")
            .arg("--file")
            .arg(release.join("data.tar.gz"));
        ensure!(
            unpack
                .arg("--directory")
                .arg(dir.folder())
                .status()?
                .success(),
            "cannot unpack the data"
        );
        check_objects(&dir, &release).with_context(|| release.display().to_string())?;
    }
    Ok(())
}

fn release_backups() -> Result<()> {
    for release in releases()? {
        let dir = ClusterDir::new(0)?;
        let [backup, key, data_dir] = [
            release.join("backup"),
            release.join("backup.key"),
            dir.data_dir(),
        ];
        let [backup, key, data_dir] = [&backup, &key, &data_dir].map(|path| path.to_string_lossy());
        let restore = [
            "backup",
            "restore",
            &backup,
            "--key-file",
            &key,
            "--data-dir",
            &data_dir,
            "--name",
            "a",
        ];
        orlop(Path::new("/dev/null"), &restore)?;
        check_objects(&dir, &release).with_context(|| release.display().to_string())?;
    }
    Ok(())
}

const CRD: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Widget, plural: widgets}
  versions:
    - {name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}
";

/// Returns the manifest of a ConfigMap with one value.
fn config_map(name: &str, value: &str) -> String {
    format!(
        "---\napiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}}}\ndata: {{value: {value}}}\n"
    )
}

/// Writes files into the manifests directory of a cluster.
fn write(dir: &ClusterDir, files: &[(&str, &str)]) -> Result<()> {
    for (name, text) in files {
        let path = dir.data_dir().join("manifests").join(name);
        std::fs::create_dir_all(path.parent().context("a file has a parent")?)?;
        std::fs::write(path, text)?;
    }
    Ok(())
}

fn wait_until_deleted(kubectl: &Kubectl, object: &str) -> Result<()> {
    eventually(&format!("{object} is deleted"), || {
        ensure!(
            kubectl
                .ok(&["get", object, "--ignore-not-found", "-o=name"])?
                .is_empty()
        );
        Ok(())
    })
}

fn manifests() -> Result<()> {
    let dir = ClusterDir::new(0)?;
    let widget =
        "apiVersion: example.com/v1\nkind: Widget\nmetadata: {name: one}\nspec: {size: 3}\n";
    write(
        &dir,
        &[
            ("a/widget.yaml", widget),
            ("crd.yml", CRD),
            (
                "web.yaml",
                &(config_map("a", "\"1\"") + &config_map("b", "\"1\"") + &config_map("c", "\"1\"")),
            ),
            (
                "namespace.json",
                r#"{"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}}"#,
            ),
            ("broken.yaml", "kind: ConfigMap\n"),
            ("off.yaml", &config_map("off", "\"1\"")),
            ("off.yaml.skip", ""),
        ],
    )?;
    let cluster = dir.start_hollow()?;
    let kubectl = cluster.kubectl()?;
    // Its CRD is in a file that is applied later.
    kubectl.until("widget/one", "{.spec.size}", "3")?;
    kubectl.until("configmap/a", "{.data.value}", "1")?;
    kubectl.until("namespace/shop", "{.status.phase}", "Active")?;
    eventually("the invalid manifest is reported", || {
        let events = kubectl.ok(&[
            "get",
            "events",
            "-n=kube-system",
            "--field-selector=reason=ApplyManifestFailed",
        ])?;
        ensure!(
            events.contains("broken.yaml") && events.contains("apiVersion not set"),
            "{events}"
        );
        ensure!(
            cluster.stderr().contains("broken.yaml"),
            "{}",
            cluster.stderr()
        );
        Ok(())
    })?;

    // `c` moves to another file, `b` disappears, and the value of `a` was changed by hand.
    kubectl.ok(&[
        "patch",
        "configmap/a",
        "-p",
        r#"{"data": {"value": "2", "more": "x"}}"#,
    ])?;
    let uid = kubectl.path("configmap/c", "{.metadata.uid}")?;
    write(
        &dir,
        &[
            ("web.yaml", &config_map("a", "\"3\"")),
            ("x.yaml", &config_map("c", "\"3\"")),
        ],
    )?;
    kubectl.until("configmap/a", "{.data.value}", "3")?;
    kubectl.until("configmap/c", "{.data.value}", "3")?;
    wait_until_deleted(&kubectl, "configmap/b")?;
    ensure!(
        kubectl.path("configmap/c", "{.metadata.uid}")? == uid,
        "the object was deleted while it moved"
    );
    ensure!(
        kubectl.path("configmap/a", "{.data.more}")? == "x",
        "a field of another manager was removed"
    );
    cluster.stop(Signal::SIGTERM)?;

    // Changes are found after a restart, too. Objects of a deleted file stay.
    std::fs::remove_file(dir.data_dir().join("manifests/x.yaml"))?;
    write(&dir, &[("web.yaml", "# nothing\n")])?;
    let cluster = dir.start_hollow()?;
    let kubectl = cluster.kubectl()?;
    wait_until_deleted(&kubectl, "configmap/a")?;
    kubectl.until("configmap/c", "{.data.value}", "3")?;
    ensure!(
        kubectl
            .ok(&["get", "configmap", "off", "--ignore-not-found", "-o=name"])?
            .is_empty()
    );
    cluster.stop(Signal::SIGTERM)
}

fn manifests_of_several_servers() -> Result<()> {
    let dir = ClusterDir::new(0)?;
    write(&dir, &[("web.yaml", &config_map("a", "\"1\""))])?;
    let mut command = dir.up()?;
    command.args(["--runtime", "hollow", "--servers", "2"]);
    let cluster: Cluster = dir.start_command(command)?;
    cluster
        .kubectl()?
        .until("configmap/a", "{.data.value}", "1")?;
    cluster.stop(Signal::SIGTERM)
}
