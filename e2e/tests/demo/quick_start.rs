//! Runs the commands in the code blocks of `docs/quick-start.md`, and compares their output with that on the page.
//!
//! A block that begins with `$ ` is a transcript. In other blocks, each line is a command without output.

use std::fs::{File, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};

use anyhow::{Context, Result, anyhow, ensure};
use e2e::transcript::{self, Step, TranscriptEnv};
use e2e::{binary, wait};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

/// Root folder of the workspace.
const WORKSPACE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
/// Beginning of the command that builds and installs the binary. The test has the binary already, and runs the rest.
const BUILD: &str = "cargo build --release --locked && ";
/// Result of [`BUILD`], relative to the checkout.
const BUILT: &str = "target/release/orlop";
/// Part of the command that runs the cluster until Ctrl-C.
const UP: &str = "orlop up";
/// Part of the other command that runs until Ctrl-C.
const PORT_FORWARD: &str = "orlop port-forward";
/// Beginning of the paragraph that stops both.
const INTERRUPT: &str = "\nPress Ctrl-C";

/// Command that runs until Ctrl-C. Dropping it stops the command.
struct Terminal {
    command: String,
    process: Child,
}

pub fn test() -> Result<()> {
    let page = std::fs::read_to_string(Path::new(WORKSPACE).join("docs/quick-start.md"))?;
    let folder = tempfile::Builder::new().prefix("orlop-e2e-").tempdir()?;
    let root = folder.path().to_owned();
    let _locks = lock_default_cluster()?;
    create_files(&root)?;
    // Only this thread and its child processes are in the mount namespace.
    let thread = std::thread::spawn(move || {
        hide_host_directories(&root)?;
        follow(&page, &root)
    });
    thread
        .join()
        .map_err(|_| anyhow!("the thread in the mount namespace panicked"))?
}

/// Takes locks that keep this test apart from a cluster in the host's `/var/lib/orlop`, and from itself. Their cgroups are
/// named after that path, so each would kill the containers of the other when it stops.
fn lock_default_cluster() -> Result<Vec<File>> {
    let mut locks = vec![File::open("/var/lib")?];
    locks[0].lock()?;
    if let Ok(lock) = File::open("/var/lib/orlop/lock") {
        lock.try_lock()
            .context("a cluster is running in /var/lib/orlop; stop it before this test")?;
        locks.push(lock);
    }
    Ok(locks)
}

/// Creates a home directory, a checkout with the binary, and a `sudo` that only runs its arguments.
fn create_files(root: &Path) -> Result<()> {
    for folder in ["home", "bin", "lib", "checkout/target/release"] {
        std::fs::create_dir_all(root.join(folder))?;
    }
    std::fs::copy(binary::path()?, root.join("checkout").join(BUILT))?;
    symlink(
        Path::new(WORKSPACE).join("deploy"),
        root.join("checkout/deploy"),
    )?;
    let sudo = root.join("bin/sudo");
    std::fs::write(&sudo, "#!/bin/sh\nexec \"$@\"\n")?;
    Ok(std::fs::set_permissions(
        &sudo,
        Permissions::from_mode(0o755),
    )?)
}

/// Moves this thread to a mount namespace in which the directories that the page changes are temporary ones.
fn hide_host_directories(root: &Path) -> Result<()> {
    unshare(CloneFlags::CLONE_NEWNS).context("cannot create a mount namespace")?;
    mount(
        None::<&str>,
        "/",
        None::<&str>,
        MsFlags::MS_REC | MsFlags::MS_PRIVATE,
        None::<&str>,
    )?;
    for (source, target) in [("bin", "/usr/local/bin"), ("lib", "/var/lib")] {
        mount(
            Some(root.join(source).as_path()),
            target,
            None::<&str>,
            MsFlags::MS_BIND,
            None::<&str>,
        )
        .with_context(|| format!("cannot mount over {target}"))?;
    }
    Ok(())
}

/// Does what the page says, up to the first command that fails.
fn follow(page: &str, root: &Path) -> Result<()> {
    let checkout = root.join("checkout");
    let environment = [
        (
            "PATH",
            "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin".to_owned(),
        ),
        ("HOME", root.join("home").display().to_string()),
        wait::factor_variable()?,
    ];
    let env = TranscriptEnv {
        folder: &checkout,
        environment: &environment,
        version: (0, 0),
        ignored: "",
    };
    // Each command has its own shell, so it repeats the exports before it.
    let mut exports = String::new();
    let mut terminals: Vec<Terminal> = Vec::new();
    let mut has_stopped_cluster = false;
    for (index, part) in page.split("```").enumerate() {
        let is_code = index % 2 == 1;
        if is_code {
            for step in steps(part)? {
                let command = format!("{exports}{}", step.command.trim_start_matches(BUILD));
                if step.command.starts_with("export ") {
                    exports = format!("{command}\n");
                } else if step.command.contains(UP) || step.command.contains(PORT_FORWARD) {
                    let output = root.join(format!("output-{}", terminals.len()));
                    terminals.push(Terminal::start(command, &output, &env)?);
                    let command = format!("cat '{}'", output.display());
                    Step {
                        command,
                        eventually: true,
                        ..step
                    }
                    .run(&env)?;
                } else {
                    Step { command, ..step }.run(&env)?;
                }
            }
        } else if part.contains(INTERRUPT) {
            while let Some(mut terminal) = terminals.pop() {
                let status = terminal.interrupt()?;
                if terminal.command.contains(UP) {
                    ensure!(status.success(), "{UP} exited with {status}");
                    has_stopped_cluster = true;
                }
            }
        }
    }
    ensure!(
        has_stopped_cluster,
        "the page does not start and stop a cluster"
    );
    Ok(())
}

/// Parses a code block. Its first line is the rest of the opening fence.
fn steps(block: &str) -> Result<Vec<Step>> {
    let (_, code) = block
        .split_once('\n')
        .context("a code block has no lines")?;
    if code.starts_with("$ ") {
        return transcript::parse(code);
    }
    let commands: Vec<String> = code.lines().map(|line| format!("$ {line}")).collect();
    transcript::parse(&commands.join("\n"))
}

// === impl Terminal ===

impl Terminal {
    /// Starts a command in its own process group. All of its output goes to the file `output`.
    fn start(command: String, output: &Path, env: &TranscriptEnv<'_>) -> Result<Terminal> {
        let file = File::create(output)?;
        // A test that a script has started in the background ignores SIGINT, and so would its child processes.
        let process = Command::new("env")
            .args(["--default-signal=INT", "bash", "-c", &command])
            .current_dir(env.folder)
            .env_clear()
            .envs(env.environment.iter().map(|(name, value)| (name, value)))
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file)
            .spawn()
            .context("cannot start a shell")?;
        Ok(Terminal { command, process })
    }

    /// Presses Ctrl-C, and waits until the command exits.
    fn interrupt(&mut self) -> Result<ExitStatus> {
        if let Some(status) = self.process.try_wait()? {
            return Ok(status);
        }
        killpg(
            Pid::from_raw(i32::try_from(self.process.id())?),
            Signal::SIGINT,
        )?;
        wait::eventually(&self.command, || {
            self.process
                .try_wait()?
                .context("it still runs after Ctrl-C")
        })
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        if self.interrupt().is_err() {
            // Errors mean that it has exited in the meantime.
            let _ = self.process.kill();
            let _ = self.process.wait();
        }
    }
}
