//! Runs one test program: apart from the mounts of the others, with a timeout, and with its output in files.

use std::ffi::CStr;
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use preconditions::{ROOT, kernel};

use super::program::{Harness, Program};
use super::results::ProgramResult;
use super::schedule;

/// Time after which a program counts as hanging. `ORLOP_TIMEOUT_FACTOR` multiplies it.
const TIMEOUT: Duration = Duration::from_secs(20 * 60);
/// The same for pytest, and for programs in the background, which get little processor time until the others have ended.
const LONG_TIMEOUT: Duration = Duration::from_secs(60 * 60);
/// Niceness of programs in the background.
const NICENESS: i32 = 15;
/// Directory in which all clusters of a host keep their namespaces.
const RUN_DIR: &CStr = c"/run/orlop";
/// Exit code with which Rust's harnesses and cargo report failed tests. Any other is a failure of the program itself.
const TESTS_FAILED: i32 = 101;
/// Exit code with which pytest reports failed tests.
const PYTEST_FAILED: i32 = 1;
/// Exit code of pytest if its filter matches no test.
pub const PYTEST_NO_TESTS: i32 = 5;
/// Number of lines of standard error to show for a program that failed.
const STDERR_LINES: usize = 60;

/// Runs a program with further arguments. `pass` is a part of the names of its log files.
pub fn run(program: &Program, pass: &str, arguments: &[&str]) -> ProgramResult {
    let is_long = schedule::is_background(&program.name) || program.harness == Harness::Pytest;
    let timeout = if is_long { LONG_TIMEOUT } else { TIMEOUT };
    run_within(
        preconditions::timeouts::scaled(timeout),
        program,
        pass,
        arguments,
    )
}

fn run_within(
    timeout: Duration,
    program: &Program,
    pass: &str,
    arguments: &[&str],
) -> ProgramResult {
    let log = |stream| {
        program
            .log_dir
            .join(format!("{}.{pass}.{stream}", program.name).replace('/', "-"))
    };
    let stdout = log("stdout");
    let stderr = log("stderr");
    let status = start(program, arguments, &stdout, &stderr).and_then(|child| wait(child, timeout));
    // A file is missing only if the start failed, which is reported.
    let read = |path| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
    let mut result = match program.harness {
        Harness::Rust(_) | Harness::Pytest => {
            ProgramResult::from_json(&program.name, &read(&stdout))
        }
        Harness::Rustdoc => ProgramResult::from_text(&program.name, &read(&stdout)),
    };

    let is_pytest = program.harness == Harness::Pytest;
    let tests_failed = if is_pytest {
        PYTEST_FAILED
    } else {
        TESTS_FAILED
    };
    match status {
        Err(error) => result.error = Some(format!("{error:#}")),
        Ok(status) if status.success() => {}
        Ok(status) if is_pytest && status.code() == Some(PYTEST_NO_TESTS) => {}
        Ok(status)
            if status.code() == Some(tests_failed)
                && result.error.is_none()
                && result.has_failed() => {}
        Ok(status) => result.error = Some(format!("the program failed with {status}")),
    }
    if result.has_failed() {
        let text = read(&stderr);
        let lines: Vec<&str> = text.lines().collect();
        let last = lines[lines.len().saturating_sub(STDERR_LINES)..].join("\n");
        result.log = format!("{last}\nwhole output: {} and .stderr\n", stdout.display());
    }
    result
}

fn start(program: &Program, arguments: &[&str], stdout: &Path, stderr: &Path) -> Result<Child> {
    let create = |path: &Path| {
        File::create(path).with_context(|| format!("cannot create {}", path.display()))
    };
    let mut command = program.command()?;
    // Files instead of pipes: a process that a test leaves behind would keep a pipe open.
    command
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(create(stdout)?)
        .stderr(create(stderr)?);
    if schedule::is_background(&program.name) {
        let lower_priority = || {
            // SAFETY: a system call with an integer argument. Lowering the priority cannot fail.
            unsafe { libc::nice(NICENESS) };
            Ok(())
        };
        // SAFETY: the closure only makes system calls.
        unsafe { command.pre_exec(lower_priority) };
    } else if ROOT.is_met() {
        isolate(&mut command)?;
    }
    command.spawn().context("cannot start the program")
}

/// Gives the command mounts of its own. Otherwise each container of another program would start with a copy of them,
/// which keeps loop devices busy, and counts as a leak.
fn isolate(command: &mut Command) -> Result<()> {
    fs::create_dir_all(RUN_DIR.to_str()?).with_context(|| format!("cannot create {RUN_DIR:?}"))?;
    let isolate =
        || kernel::unshare_mounts().and_then(|()| kernel::mount(c"tmpfs", RUN_DIR, c"mode=755"));
    // SAFETY: the closure only makes system calls.
    unsafe { command.pre_exec(isolate) };
    Ok(())
}

fn wait(mut child: Child, timeout: Duration) -> Result<ExitStatus> {
    let started = Instant::now();
    while started.elapsed() < timeout {
        if let Some(status) = child.try_wait()? {
            return Ok(status);
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    terminate_children(child.id());
    child.kill()?;
    child.wait()?;
    bail!("the program was killed after {} s", timeout.as_secs())
}

/// Sends SIGTERM to the children of a process, so that its clusters shut down.
fn terminate_children(pid: u32) {
    for thread in fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten()
    {
        // Errors mean that the thread or the child has exited.
        let children = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        for child in children
            .split_whitespace()
            .filter_map(|child| child.parse().ok())
        {
            // SAFETY: a system call with integer arguments.
            unsafe { libc::kill(child, libc::SIGTERM) };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSES: &str = r#"echo '{ "type": "suite", "event": "started", "test_count": 1 }
        { "type": "test", "name": "a", "event": "ok" }'"#;

    /// Returns the error of a program that is this shell script.
    fn error_of(script: &str, timeout: Duration) -> Option<String> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("program");
        // Another process writes the file: it cannot be executed while a fork of this one has it open.
        let mut write = Command::new("sh");
        write
            .args([
                "-c",
                r#"printf '#!/bin/sh\n%s\n' "$1" > "$0" && chmod +x "$0""#,
            ])
            .arg(&path)
            .arg(script);
        assert!(write.status().unwrap().success());
        run_within(
            timeout,
            &Program::new("test-core", Harness::Rust(path), directory.path()),
            "all",
            &[],
        )
        .error
    }

    #[test]
    fn failed_test_hides_no_failure_of_its_program() {
        let fails = PASSES.replace("ok", "failed");
        assert_eq!(error_of(&format!("{fails}; exit 101"), TIMEOUT), None);
        assert!(
            error_of(&format!("{fails}; exit 1"), TIMEOUT)
                .unwrap()
                .contains("exit status: 1")
        );
    }

    #[test]
    fn program_fails_if_it_crashes_hangs_or_reports_nothing() {
        assert_eq!(error_of(PASSES, TIMEOUT), None);
        assert!(
            error_of(&format!("{PASSES}; exit 1"), TIMEOUT)
                .unwrap()
                .contains("exit status: 1")
        );
        assert!(
            error_of(&format!("{PASSES}; kill -9 $$"), TIMEOUT)
                .unwrap()
                .contains("SIGKILL")
        );
        assert!(error_of("true", TIMEOUT).unwrap().contains("no result"));
        let hangs = format!("{PASSES}; exec sleep 600");
        assert!(
            error_of(&hangs, Duration::from_millis(200))
                .unwrap()
                .contains("was killed")
        );
    }
}
