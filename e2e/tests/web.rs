//! The web page in Chromium. Each script in `e2e/web/gate` and `e2e/web/long` is a test, with a cluster and a network
//! namespace of its own.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context, Result, ensure};
use e2e::cluster::{Cluster, ClusterDir};
use e2e::harness::{self, Test, Threads};
use e2e::{binary, netns};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use preconditions::{BUSYBOX, CHROMIUM, NODE, PLAYWRIGHT, PYTHON, programs};
use serde_json::{Value, json};

/// Folder of the scripts.
const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/web");
/// Beginning of the line of a script that has the flags of its cluster.
const UP_PREFIX: &str = "// $ orlop up";
/// Default number of tests that run at the same time.
const THREADS: usize = 2;

pub fn main() -> Result<ExitCode> {
    let long = tests("long")?
        .into_iter()
        .map(|test| test.ignored("long tier: cargo xtask nightly --only web"));
    Ok(harness::run(
        Threads::Default(THREADS),
        tests("gate")?.into_iter().chain(long),
    ))
}

/// Returns the commands under test. The scripts depend on the effect of each flag.
fn commands() -> Value {
    json!({
        "local": "ui --port 8001 --no-browser",
        "team": "ui serve --url https://127.0.0.1:8002 --listen 127.0.0.1:8002 \
                 --tls-cert-file tls.crt --tls-private-key-file tls.key",
        "link": "ui link --url https://127.0.0.1:8002 --url-ca-file tls.crt --duration 30m",
        "oidc": "ui serve --url https://127.0.0.1:8003 --listen 127.0.0.1:8004 --behind-proxy \
                 --oidc-issuer-url https://127.0.0.1:8005 --oidc-ca-file tls.crt --oidc-client-id page \
                 --oidc-client-secret-file client-secret --oidc-scopes groups,offline_access",
    })
}

fn tests(folder: &str) -> Result<Vec<Test>> {
    let entries = Path::new(SOURCES).join(folder).read_dir()?;
    let mut scripts = entries
        .map(|entry| Ok(entry?.path()))
        .collect::<Result<Vec<_>>>()?;
    scripts.sort();
    let test = |script: PathBuf| {
        let name = script
            .file_stem()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        let needs: &[_] = match folder {
            "long" => &[NODE, CHROMIUM, PLAYWRIGHT, BUSYBOX, PYTHON],
            _ => &[NODE, CHROMIUM, PLAYWRIGHT],
        };
        harness::test(&name, needs, move || run(&script))
    };
    Ok(scripts.into_iter().map(test).collect())
}

fn run(script: &Path) -> Result<()> {
    // This moves only the thread of this test, so all tests can use the same ports.
    netns::isolate()?;
    // Chromium aborts its requests when a device gets its link-local address. A kernel without IPv6 lacks the file.
    let _ = std::fs::write("/proc/sys/net/ipv6/conf/default/disable_ipv6", "1");
    let dir = ClusterDir::new(1)?;
    let tls = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
    std::fs::write(dir.folder().join("tls.crt"), tls.cert.pem())?;
    std::fs::write(
        dir.folder().join("tls.key"),
        tls.signing_key.serialize_pem(),
    )?;

    let text = std::fs::read_to_string(script)?;
    let flags = text.lines().find_map(|line| line.strip_prefix(UP_PREFIX));
    let flags =
        flags.with_context(|| format!("the script has no line that starts with `{UP_PREFIX}`"))?;
    let up_line = format!("up --port {}{flags}", dir.port());
    let mut up = Command::new(binary::path()?);
    up.args(up_line.split(' '))
        .current_dir(dir.folder())
        .env("ORLOP_DATA_DIR", dir.data_dir())
        .stdin(Stdio::null());
    let cluster = dir.start_command(up)?;
    if !flags.contains("hollow") {
        cluster.load_tool(Path::new(env!("CARGO_BIN_EXE_e2e-tool")))?;
    }
    run_script(script, &dir, &cluster, &up_line)
}

/// Runs a script, which has a timeout of its own. Its standard output is shown at once.
fn run_script(script: &Path, dir: &ClusterDir, cluster: &Cluster, up_line: &str) -> Result<()> {
    let settings = json!({
        "binary": binary::path()?,
        "chromium": programs::find(CHROMIUM.name),
        "packages": programs::clients_dir().join("browser/package.json").canonicalize()?,
        "commands": commands(),
        "up": {"command": up_line, "pid": cluster.pid()},
    });
    let errors = dir.folder().join("script.stderr");
    let mut process = Command::new("node")
        .arg(script)
        .arg(settings.to_string())
        .current_dir(dir.folder())
        .env("KUBECONFIG", cluster.kubeconfig())
        .env("ORLOP_DATA_DIR", dir.data_dir())
        .env("HOME", dir.folder())
        .process_group(0)
        .stdin(Stdio::null())
        .stderr(std::fs::File::create(&errors)?)
        .spawn()
        .context("cannot start node")?;
    let status = process.wait()?;
    // This fails if the script has left no process.
    let _ = killpg(Pid::from_raw(process.id().try_into()?), Signal::SIGKILL);
    ensure!(
        status.success(),
        "the script has failed ({status}):\n{}",
        std::fs::read_to_string(errors)?
    );
    Ok(())
}
