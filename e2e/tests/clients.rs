//! Third-party clients on a cluster with two nodes: several versions of kubectl, helm, Python and Node.js clients,
//! kube-rs. Their scripts and transcripts are in `e2e/clients`. Tests of clients that are not installed are reported as
//! ignored.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test without the usual harness"
)]

#[path = "clients/kube_rs.rs"]
mod kube_rs;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use e2e::cluster::{Cluster, ClusterDir};
use e2e::kubectl::{self, Kubectl};
use e2e::transcript::{self, TranscriptEnv, Version};
use e2e::{harness, image, wait};
use libtest_mimic::{Arguments, Trial};
use nix::sys::signal::Signal;

/// Environment variable with the folder to which `e2e/clients/prepare` downloads the clients. Default:
/// `target/clients`.
const VARIABLE: &str = "ORLOP_TEST_CLIENTS";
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

struct Shared {
    dir: ClusterDir,
    cluster: Cluster,
    /// One lock for each transcript, because its runs with different versions of kubectl use the same object names.
    transcript_locks: Mutex<BTreeMap<String, &'static Mutex<()>>>,
}

/// Started by the first test that needs it.
static SHARED: OnceLock<Result<Shared, String>> = OnceLock::new();

fn main() -> ExitCode {
    let mut arguments = Arguments::from_args();
    arguments.test_threads = arguments.test_threads.or(Some(THREADS));
    let missing = harness::missing(true);
    if missing.is_none()
        && let Err(error) = harness::isolate()
    {
        eprintln!("{error:#}");
        return ExitCode::FAILURE;
    }
    let mut trials = kubectl_trials(missing.as_deref());
    trials.extend(chart_trials(missing.as_deref()));
    trials.extend(python_trials(missing.as_deref()));
    trials.push(node_trial(missing.as_deref()));
    trials.push(harness::test_or_ignore("kube_rs_runs_a_controller", missing.as_deref(), || {
        kube_rs::test(&shared()?.cluster.kubeconfig())
    }));
    let conclusion = libtest_mimic::run(&arguments, trials);
    if let Some(Ok(shared)) = SHARED.get()
        && let Err(error) = shared.cluster.stop(Signal::SIGTERM)
    {
        eprintln!("{error:#}");
        return ExitCode::FAILURE;
    }
    conclusion.exit_code()
}

/// Folder of the downloaded clients.
fn clients_dir() -> PathBuf {
    let default = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/clients");
    std::env::var_os(VARIABLE).map_or(default, PathBuf::from)
}

/// Reason why a test is ignored: `missing`, or that `file` does not exist.
fn missing_or_absent(missing: Option<&str>, file: &Path) -> Option<String> {
    let absent = || (!file.exists()).then(|| "needs e2e/clients/prepare".to_owned());
    missing.map(str::to_owned).or_else(absent)
}

fn transcripts(folder: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(Path::new(SOURCES).join(folder)).into_iter().flatten().flatten();
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    files.retain(|path| path.extension().is_some_and(|extension| extension == "txt"));
    files.sort();
    files
}

fn name_of(file: &Path) -> String {
    file.file_stem().map(|stem| stem.to_string_lossy().into_owned()).unwrap_or_default()
}

fn kubectl_trials(missing: Option<&str>) -> Vec<Trial> {
    let mut kubectls = match missing {
        Some(_) => Vec::new(),
        None => kubectl::oldest_and_newest(&[clients_dir().join("bin/kubectl")]),
    };
    kubectls.retain(|(version, _)| !UNSUPPORTED_VERSIONS.iter().any(|range| range.contains(version)));
    let mut trials = Vec::new();
    for file in transcripts("kubectl") {
        for (version, program) in kubectls.clone() {
            let name = format!("kubectl_{}_{}_{}", version.0, version.1, name_of(&file));
            let file = file.clone();
            trials.push(harness::test_or_ignore(&name, missing, move || {
                run_transcript(&file, version, &[("kubectl", &program)])
            }));
        }
        if kubectls.is_empty() {
            let reason = missing.unwrap_or("needs kubectl 1.20 or older, 1.33, or 1.37 or newer");
            trials.push(harness::test_or_ignore(
                &format!("kubectl_{}", name_of(&file)),
                Some(reason),
                || Ok(()),
            ));
        }
    }
    trials
}

fn chart_trials(missing: Option<&str>) -> Vec<Trial> {
    let bin = clients_dir().join("bin");
    let (helm, kubectl) = (bin.join("helm"), bin.join("kubectl"));
    let missing = missing_or_absent(missing, &helm);
    let trial = |file: PathBuf| {
        let (helm, kubectl) = (helm.clone(), kubectl.clone());
        harness::test_or_ignore(&format!("helm_{}", name_of(&file)), missing.as_deref(), move || {
            run_transcript(&file, kubectl::version_of(&kubectl)?, &[("helm", &helm), ("kubectl", &kubectl)])
        })
    };
    transcripts("helm").into_iter().map(trial).collect()
}

fn python_trials(missing: Option<&str>) -> Vec<Trial> {
    let python = clients_dir().join("python/bin/python");
    let missing = missing_or_absent(missing, &python);
    let scripts = ["official", "kr8s_client", "lightkube_client", "operator_kopf"];
    let trial = |script: &'static str| {
        let python = python.clone();
        harness::test_or_ignore(&format!("python_{script}"), missing.as_deref(), move || {
            let folder = Path::new(SOURCES).join("python");
            let mut command = Command::new(python);
            command.arg(folder.join(format!("{script}.py"))).env("PYTHONDONTWRITEBYTECODE", "1");
            run_script(command)
        })
    };
    scripts.into_iter().map(trial).collect()
}

fn node_trial(missing: Option<&str>) -> Trial {
    let modules = clients_dir().join("node/node_modules");
    let missing = missing_or_absent(missing, &modules);
    harness::test_or_ignore("node_client", missing.as_deref(), move || {
        // Node.js searches for modules beside the script.
        let script = modules.with_file_name("client.mjs");
        std::fs::copy(Path::new(SOURCES).join("node/client.mjs"), &script).context("copying the script")?;
        let mut command = Command::new("node");
        command.arg(script);
        run_script(command)
    })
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
    let _guard = lock.lock().unwrap_or_else(PoisonError::into_inner);
    let namespace = format!("{name}-{}-{}", version.0, version.1);
    let folder = tempfile::tempdir_in(shared.dir.folder())?;
    let (bin, work, kubeconfig) =
        (folder.path().join("bin"), folder.path().join("work"), folder.path().join("kubeconfig"));
    std::fs::create_dir_all(&bin)?;
    std::fs::create_dir_all(&work)?;
    std::fs::copy(shared.cluster.kubeconfig(), &kubeconfig)?;
    for (name, program) in programs {
        std::os::unix::fs::symlink(program.canonicalize()?, bin.join(name))?;
    }
    let admin = Kubectl::new(&kubeconfig, folder.path())?;
    admin.create_namespace(&namespace)?;
    admin.ok(&["config", "set-context", "--current", &format!("--namespace={namespace}")])?;
    let path = format!("{}:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", bin.display());
    let environment = [
        ("PATH", path),
        ("HOME", folder.path().display().to_string()),
        ("KUBECONFIG", kubeconfig.display().to_string()),
        ("NAMESPACE", namespace.clone()),
        ("LC_ALL", "C.UTF-8".to_owned()),
    ];
    let env =
        TranscriptEnv { folder: &work, environment: &environment, version, ignored: STORAGE_ONLY_WARNING };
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
        cluster.kubectl()?.namespaced("kube-system").apply(IMAGE_USER)?;
        Ok(Shared { dir, cluster, transcript_locks: Mutex::default() })
    }

    fn transcript_lock(&self, name: &str) -> &'static Mutex<()> {
        let mut locks = self.transcript_locks.lock().unwrap_or_else(PoisonError::into_inner);
        locks.entry(name.to_owned()).or_insert_with(|| Box::leak(Box::default()))
    }
}
