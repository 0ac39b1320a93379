//! Third-party clients on a cluster with two nodes: several versions of kubectl, helm, Python and Node.js clients,
//! kube-rs. Their scripts and transcripts are in `e2e/clients`. Tests of clients that are not installed are reported as
//! ignored.

mod help_comparison;
mod kube_rs;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use e2e::cluster::{Cluster, ClusterDir};
use e2e::harness::{self, Test, Threads};
use e2e::kubectl::{self, Kubectl};
use e2e::transcript::{self, TranscriptEnv, Version};
use e2e::{image, wait};
use nix::sys::signal::Signal;
use parking_lot::Mutex;
use preconditions::programs::clients_dir;
use preconditions::{BASH, CURL, HELM, KUBECTL, NODE, NODE_CLIENT, OPENSSL, PYTHON_CLIENTS};

/// Folder of the scripts and transcripts.
const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/clients");
/// Timeout of a script.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(240);
/// Default number of tests that run at the same time.
const THREADS: usize = 3;
/// Prefix of a warning that Kubernetes does not have. Transcripts ignore it.
const STORAGE_ONLY_WARNING: &str = "Warning: no controller handles ";

/// Keeps the test image in use. Otherwise image garbage collection could remove it when the disk is nearly full.
const IMAGE_USER: &str = r#"
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: image-user}
spec:
  selector: {matchLabels: {app: image-user}}
  template:
    metadata: {labels: {app: image-user}}
    spec:
      terminationGracePeriodSeconds: 1
      tolerations: [{operator: Exists}]
      containers: [{name: main, image: 'orlop.dev/e2e-tool:v1'}]
"#;

/// Versions of kubectl that the transcripts do not support: their output is a mix of that of older and newer versions.
const UNSUPPORTED_VERSIONS: [RangeInclusive<Version>; 2] = [(1, 21)..=(1, 32), (1, 34)..=(1, 36)];
/// Reason why the transcripts of kubectl are ignored.
const NO_KUBECTL: &str =
    "no kubectl of version 1.20 or older, 1.33, or 1.37 or newer: run e2e/clients/prepare";

struct Shared {
    dir: ClusterDir,
    cluster: Cluster,
    /// One lock for each transcript, because its runs with different versions of kubectl use the same object names.
    transcript_locks: Mutex<BTreeMap<String, &'static Mutex<()>>>,
}

/// Started by the first test that needs it.
static SHARED: OnceLock<Result<Shared, String>> = OnceLock::new();

pub fn main() -> ExitCode {
    let mut tests = kubectl_tests();
    tests.extend(orlop_tests());
    tests.push(harness::test(
        "orlop_has_the_commands_and_flags_of_kubectl",
        &[KUBECTL],
        help_comparison::test,
    ));
    tests.extend(chart_tests());
    tests.extend(python_tests());
    tests.push(harness::test(
        "node_client",
        &[KUBECTL, NODE, NODE_CLIENT],
        node_client,
    ));
    tests.push(harness::test(
        "kube_rs_runs_a_controller",
        &[KUBECTL],
        || kube_rs::test(&shared()?.cluster.kubeconfig()),
    ));
    let status = harness::run(Threads::Default(THREADS), tests);
    if let Some(Ok(shared)) = SHARED.get()
        && let Err(error) = shared.cluster.stop(Signal::SIGTERM)
    {
        eprintln!("{error:#}");
        return ExitCode::FAILURE;
    }
    status
}

fn transcripts(folder: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(Path::new(SOURCES).join(folder))
        .into_iter()
        .flatten()
        .flatten();
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    files.retain(|path| path.extension().is_some_and(|extension| extension == "txt"));
    files.sort();
    files
}

fn name_of(file: &Path) -> String {
    file.file_stem()
        .map(|stem| stem.to_string_lossy().into_owned())
        .unwrap_or_default()
}

fn kubectl_tests() -> Vec<Test> {
    let mut kubectls = kubectl::oldest_and_newest(&[clients_dir().join("bin/kubectl")]);
    kubectls.retain(|(version, _)| {
        !UNSUPPORTED_VERSIONS
            .iter()
            .any(|range| range.contains(version))
    });
    let mut tests = Vec::new();
    for file in transcripts("kubectl") {
        for (version, program) in kubectls.clone() {
            let name = format!("kubectl_{}_{}_{}", version.0, version.1, name_of(&file));
            let file = file.clone();
            tests.push(harness::test(
                &name,
                &[KUBECTL, BASH, CURL, OPENSSL],
                move || run_transcript(&file, version, &[("kubectl", &program)]),
            ));
        }
        if kubectls.is_empty() {
            let test = harness::test(&format!("kubectl_{}", name_of(&file)), &[], || {
                bail!(NO_KUBECTL)
            });
            tests.push(test.ignored(NO_KUBECTL));
        }
    }
    tests
}

fn orlop_tests() -> Vec<Test> {
    let test = |file: PathBuf| {
        harness::test(
            &format!("orlop_{}", name_of(&file)),
            &[KUBECTL, BASH, CURL, OPENSSL],
            move || {
                // These transcripts have no commands for certain versions of kubectl.
                run_transcript(&file, (0, 0), &[("orlop", e2e::binary::path()?)])
            },
        )
    };
    transcripts("orlop").into_iter().map(test).collect()
}

fn chart_tests() -> Vec<Test> {
    let test = |file: PathBuf| {
        harness::test(
            &format!("helm_{}", name_of(&file)),
            &[KUBECTL, HELM, BASH],
            move || {
                let helm = clients_dir().join("bin/helm");
                let kubectl = clients_dir().join("bin/kubectl");
                run_transcript(
                    &file,
                    kubectl::version_of(&kubectl)?,
                    &[("helm", &helm), ("kubectl", &kubectl)],
                )
            },
        )
    };
    transcripts("helm").into_iter().map(test).collect()
}

fn python_tests() -> [Test; 4] {
    [
        "official",
        "kr8s_client",
        "lightkube_client",
        "operator_kopf",
    ]
    .map(|script| {
        harness::test(
            &format!("python_{script}"),
            &[KUBECTL, PYTHON_CLIENTS],
            move || {
                let folder = Path::new(SOURCES).join("python");
                let mut command = Command::new(clients_dir().join("python/bin/python"));
                command
                    .arg(folder.join(format!("{script}.py")))
                    .env("PYTHONDONTWRITEBYTECODE", "1");
                run_script(command)
            },
        )
    })
}

fn node_client() -> Result<()> {
    // Node.js searches for modules beside the script.
    let script = clients_dir().join("node/client.mjs");
    std::fs::copy(Path::new(SOURCES).join("node/client.mjs"), &script)
        .context("copying the script")?;
    let mut command = Command::new("node");
    command.arg(script);
    run_script(command)
}

fn shared() -> Result<&'static Shared> {
    let shared = SHARED.get_or_init(|| Shared::start().map_err(|error| format!("{error:#}")));
    shared.as_ref().map_err(|error| anyhow!(error.clone()))
}

/// Runs a transcript with these programs on its `PATH`, in a new namespace and a new folder.
fn run_transcript(file: &Path, version: Version, programs: &[(&str, &Path)]) -> Result<()> {
    let shared = shared()?;
    let name = name_of(file);
    let lock = shared.transcript_lock(&name);
    let _guard = lock.lock();
    let namespace = format!("{name}-{}-{}", version.0, version.1);
    let folder = tempfile::tempdir_in(shared.dir.folder())?;
    let bin = folder.path().join("bin");
    let work = folder.path().join("work");
    let kubeconfig = folder.path().join("kubeconfig");
    std::fs::create_dir_all(&bin)?;
    std::fs::create_dir_all(&work)?;
    std::fs::copy(shared.cluster.kubeconfig(), &kubeconfig)?;
    for (name, program) in programs {
        std::os::unix::fs::symlink(program.canonicalize()?, bin.join(name))?;
    }
    let admin = Kubectl::new(&kubeconfig, folder.path())?;
    admin.create_namespace(&namespace)?;
    admin.ok(&[
        "config",
        "set-context",
        "--current",
        &format!("--namespace={namespace}"),
    ])?;
    let path = format!(
        "{}:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
        bin.display()
    );
    let environment = [
        ("PATH", path),
        ("HOME", folder.path().display().to_string()),
        ("KUBECONFIG", kubeconfig.display().to_string()),
        ("NAMESPACE", namespace.clone()),
        ("DATA_DIR", shared.dir.data_dir().display().to_string()),
        ("LC_ALL", "C.UTF-8".to_owned()),
    ];
    let env = TranscriptEnv {
        folder: &work,
        environment: &environment,
        version,
        ignored: STORAGE_ONLY_WARNING,
    };
    let result = transcript::run(&std::fs::read_to_string(file)?, &env);
    admin.ok(&["delete", "namespace", &namespace, "--wait=false"])?;
    result.map(drop)
}

/// Runs a script as administrator. Its exit status must be 0.
fn run_script(mut command: Command) -> Result<()> {
    let shared = shared()?;
    let mut log = tempfile::NamedTempFile::new_in(shared.dir.folder())?;
    let mut script = command
        .env("KUBECONFIG", shared.cluster.kubeconfig())
        .env("HOME", shared.dir.folder())
        .env("ORLOP_TEST_IMAGE", image::TOOL)
        .stdin(Stdio::null())
        .stdout(log.as_file().try_clone()?)
        .stderr(log.as_file_mut().try_clone()?)
        .spawn()
        .context("starting the script")?;
    let status = wait::eventually_within(SCRIPT_TIMEOUT, "the script exits", || {
        script.try_wait()?.context("it is still running")
    });
    if status.is_err() {
        script.kill()?;
        script.wait()?;
    }
    let output = std::fs::read_to_string(log.path()).unwrap_or_default();
    match status {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => bail!("the script exited with {status}:\n{output}"),
        Err(error) => Err(error.context(output)),
    }
}

// === impl Shared ===

impl Shared {
    fn start() -> Result<Shared> {
        let dir = ClusterDir::new(2)?;
        let cluster = dir.start()?;
        cluster.load_tool(Path::new(env!("CARGO_BIN_EXE_e2e-tool")))?;
        cluster
            .kubectl()?
            .namespaced("kube-system")
            .apply(IMAGE_USER)?;
        Ok(Shared {
            dir,
            cluster,
            transcript_locks: Mutex::default(),
        })
    }

    fn transcript_lock(&self, name: &str) -> &'static Mutex<()> {
        let mut locks = self.transcript_locks.lock();
        locks
            .entry(name.to_owned())
            .or_insert_with(|| Box::leak(Box::default()))
    }
}
