//! `orlop up` and `orlop demo` for users who are not root.

use std::fs::{self, Permissions};
use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use tempfile::TempDir;

const NOBODY: u32 = 65534;

/// Returns a home directory, and a command that runs there without root. Only that directory is on its `PATH`.
fn orlop(arguments: &[&str]) -> (TempDir, Command) {
    let home = tempfile::tempdir().unwrap();
    fs::set_permissions(home.path(), Permissions::from_mode(0o777)).unwrap();
    // Another user may have no access to the build directory.
    let built = env!("CARGO_BIN_EXE_orlop");
    let program = home.path().join("orlop");
    if fs::hard_link(built, &program).is_err() {
        // Not `fs::copy`: a process that another test starts meanwhile would keep the file open for writing.
        assert!(
            Command::new("cp")
                .arg(built)
                .arg(&program)
                .status()
                .unwrap()
                .success()
        );
    }
    let mut command = Command::new(program);
    command
        .args(arguments)
        .env_clear()
        .env("HOME", home.path())
        .env("PATH", home.path())
        .current_dir(home.path());
    if nix::unistd::geteuid().is_root() {
        command.uid(NOBODY).gid(NOBODY);
    }
    (home, command)
}

#[test]
fn demo_and_up_say_why_they_need_root_and_continue_through_sudo() {
    for arguments in [
        &["demo"][..],
        &["up", "--nodes", "2"],
        &["up", "--runtime=hollow", "--servers=3"],
    ] {
        let (home, mut command) = orlop(arguments);
        std::os::unix::fs::symlink("/bin/echo", home.path().join("sudo")).unwrap();
        let output = command.env("ORLOP_TOKEN", "secret").output().unwrap();
        let program = home.path().canonicalize().unwrap().join("orlop");
        let expected = format!(
            "--preserve-env=ORLOP_TOKEN -- {} {}\n",
            program.display(),
            arguments.join(" ")
        );
        assert_eq!(String::from_utf8_lossy(&output.stdout), expected);
        assert!(
            String::from_utf8_lossy(&output.stderr)
                .starts_with("Containers and --servers need root, for")
        );
    }
}

#[test]
fn demo_simulates_its_nodes_if_sudo_refuses() {
    let (home, mut command) = orlop(&["demo"]);
    std::os::unix::fs::symlink("/bin/false", home.path().join("sudo")).unwrap();

    let output = command.output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    assert!(String::from_utf8_lossy(&output.stdout).contains("Containers cannot run here"));
}

#[test]
fn hint_for_hosts_without_sudo_works() {
    let (_home, mut command) = orlop(&["up"]);
    let error = String::from_utf8(command.output().unwrap().stderr).unwrap();
    let hint = error
        .split('`')
        .find_map(|part| part.strip_prefix("orlop "))
        .expect(&error);

    let port = TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .port();
    let (home, mut command) = orlop(&hint.split(' ').collect::<Vec<_>>());
    let mut cluster = command
        .arg(format!("--port={port}"))
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = String::new();
    BufReader::new(cluster.stdout.take().unwrap())
        .read_line(&mut line)
        .unwrap();
    let pid = nix::unistd::Pid::from_raw(cluster.id().cast_signed());
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM).unwrap();
    assert!(cluster.wait().unwrap().success());
    let kubeconfig = home
        .path()
        .canonicalize()
        .unwrap()
        .join(".local/state/orlop/kubeconfig");
    assert!(
        line.starts_with("1 node is ready")
            && line.ends_with(&format!("={}\n", kubeconfig.display())),
        "{line}"
    );
}
