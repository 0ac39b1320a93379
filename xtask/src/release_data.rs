//! `release-data`: keeps a data directory and a backup of this version in `e2e/releases`, for the upgrade test.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, bail, ensure};

use crate::sources;

/// API server port.
const PORT: &str = "16443";
/// Files of the data directory that a server writes again when it starts.
const EXCLUDED: [&str; 2] = ["data/lock", "data/kubeconfig"];

/// Server that is killed if this process fails.
struct RunningServer(Child);

impl Drop for RunningServer {
    fn drop(&mut self) {
        // It has usually exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts a server of this version, creates objects, rotates keys, and stores the result in `e2e/releases/VERSION`.
pub fn create() -> Result<()> {
    let root = sources::root();
    let releases = root.join("e2e/releases");
    let target = releases.join(env!("CARGO_PKG_VERSION"));
    ensure!(
        !target.exists(),
        "{} already exists; delete it first",
        target.display()
    );
    run(Command::new(env!("CARGO"))
        .current_dir(&root)
        .args(["build", "--package", "orlop"]))?;
    let work = std::env::temp_dir().join(format!("orlop-release-data-{}", std::process::id()));
    fs::create_dir(&work).with_context(|| format!("creating {}", work.display()))?;
    let stored = create_in(&root.join("target/debug/orlop"), &work, &releases, &target);
    fs::remove_dir_all(&work).with_context(|| format!("deleting {}", work.display()))?;
    stored
}

fn create_in(program: &Path, work: &Path, releases: &Path, target: &Path) -> Result<()> {
    let data_dir = work.join("data");
    let orlop = |arguments: &[&str]| {
        let mut command = Command::new(program);
        command
            .args(arguments)
            .env("KUBECONFIG", data_dir.join("kubeconfig"));
        command
    };
    let mut server = orlop(&[
        "server",
        "--disable-agent",
        "--name",
        "server-1",
        "--port",
        PORT,
    ]);
    server.args([
        "--bind-address",
        "127.0.0.1",
        "--advertise-address",
        "127.0.0.1",
        "--data-dir",
    ]);
    let server = server
        .arg(&data_dir)
        .stdout(Stdio::piped())
        .spawn()
        .context("starting the server")?;
    let mut server = RunningServer(server);
    let mut ready = String::new();
    BufReader::new(server.0.stdout.take().context("no standard output")?).read_line(&mut ready)?;
    ensure!(ready.contains("is ready"), "the server did not start");

    run(orlop(&["apply", "-f"]).arg(releases.join("objects.yaml")))?;
    run(&mut orlop(&[
        "wait",
        "-n=shop",
        "--for=jsonpath={.status.replicas}=2",
        "deployment/web",
    ]))?;
    for key in ["service-account", "encryption"] {
        // The rotation of the encryption key also writes a checkpoint.
        run(&mut orlop(&["key", "rotate", key, "--wait"]))?;
    }
    run(orlop(&["apply", "-f"]).arg(releases.join("later.yaml")))?;
    let copy = |file: &str| fs::copy(releases.join(file), target.join(file));
    fs::create_dir(target).with_context(|| format!("creating {}", target.display()))?;
    run(orlop(&["backup", "create"])
        .arg(target.join("backup"))
        .arg("--key-file")
        .arg(target.join("backup.key")))?;
    copy("objects.yaml")
        .and_then(|_| copy("later.yaml"))
        .context("copying the manifests")?;
    fs::write(target.join("objects.txt"), list_objects(&orlop)?)?;
    run(Command::new("kill").arg(server.0.id().to_string()))?;
    ensure!(server.0.wait()?.success(), "the server failed");

    let mut archive = Command::new("tar");
    archive.args([
        "--create",
        "--gzip",
        "--sort=name",
        "--owner=0",
        "--group=0",
        "--file",
    ]);
    archive
        .arg(target.join("data.tar.gz"))
        .arg("--directory")
        .arg(work);
    run(archive
        .args(EXCLUDED.map(|path| format!("--exclude={path}")))
        .arg("data"))?;
    println!("{}", target.display());
    Ok(())
}

/// Lists all objects with their UIDs, except events, which expire, and objects that are not stored.
fn list_objects(orlop: &impl Fn(&[&str]) -> Command) -> Result<String> {
    let resources = output(&mut orlop(&["api-resources", "--verbs=list", "-o=name"]))?;
    let listed = |name: &&str| {
        let excluded = ["events", "componentstatuses"];
        !excluded.contains(&name.split('.').next().unwrap_or(name))
            && !name.ends_with(".metrics.k8s.io")
    };
    let resources = resources
        .lines()
        .filter(listed)
        .collect::<Vec<_>>()
        .join(",");
    let columns = "-o=custom-columns=KIND:.kind,NAMESPACE:.metadata.namespace,NAME:.metadata.name,UID:.metadata.uid";
    output(&mut orlop(&[
        "get",
        &resources,
        "--all-namespaces",
        columns,
    ]))
}

fn run(command: &mut Command) -> Result<()> {
    let status = command
        .status()
        .with_context(|| format!("starting {command:?}"))?;
    if !status.success() {
        bail!("{command:?} failed");
    }
    Ok(())
}

fn output(command: &mut Command) -> Result<String> {
    let output = command
        .stderr(Stdio::inherit())
        .output()
        .with_context(|| format!("starting {command:?}"))?;
    ensure!(output.status.success(), "{command:?} failed");
    Ok(String::from_utf8(output.stdout)?)
}
