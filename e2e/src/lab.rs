//! Client of `e2e/hosts`, the command line of the lab. `e2e/lab/README.md` describes the hosts that it simulates.
//!
//! The lab creates and changes the hosts. Commands on a host bypass it, because each start of Python costs CPU time.

use std::fs::File;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};

use anyhow::{Context, Result, ensure};
use nix::sched::{CloneFlags, setns};
use preconditions::{BASH, IP, MOUNT, NFT, Need, PYTHON_VENV, UNSHARE, programs};
use tempfile::TempDir;

use crate::{binary, netns};

/// What a lab needs besides containers. Unlike `PYTHON`, [`PYTHON_VENV`] also checks the version.
pub const NEEDS: &[Need] = &[BASH, IP, MOUNT, NFT, PYTHON_VENV, UNSHARE];

const PROGRAM: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/hosts");

/// Hosts and their networks. They are removed when this is dropped, or the test is killed.
pub struct Lab {
    dir: TempDir,
}

/// Place of a host in the lab.
pub struct Location {
    /// IPv4 address on its interface.
    pub address: Option<Ipv4Addr>,
    /// IPv4 address that other sites see.
    pub public: Option<Ipv4Addr>,
    /// Name of its router.
    pub router: String,
}

/// Returns the name of a host of [`Lab::lan`]. The first host has the number 1.
pub fn lan_host(number: usize) -> String {
    format!("host-{number}")
}

/// Returns an address in the network of [`Lab::lan`]. Hosts start with their number, and the test has 254.
pub const fn lan_address(last: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 1, last)
}

// === impl Lab ===

impl Lab {
    /// Creates the sites, with the binary under test on each host. Flags of `e2e/hosts up` can precede them.
    ///
    /// # Errors
    /// If a machine cannot be created.
    pub fn up(sites: &str) -> Result<Lab> {
        let orlop = binary::path()?.to_string_lossy();
        let owner = std::process::id().to_string();
        let mut words: Vec<&str> = vec!["up", "--orlop", &orlop, "--owner", &owner];
        words.extend(sites.split_whitespace());

        let lab = Lab {
            dir: tempfile::Builder::new().prefix("lab").tempdir()?,
        };
        lab.command(&words)?;
        Ok(lab)
    }

    /// Moves this thread to a new network namespace, and creates `count` hosts on a bridge in it.
    ///
    /// # Errors
    /// If a machine cannot be created.
    pub fn lan(count: usize, flags: &str) -> Result<Lab> {
        netns::isolate()?;
        let names: Vec<String> = (1..=count).map(lan_host).collect();
        Lab::up(&format!("{flags} {}=lan", names.join(",")))
    }

    /// Runs a command of the lab, and returns its output.
    ///
    /// # Errors
    /// If the command fails; contains its output.
    pub fn command(&self, words: &[&str]) -> Result<String> {
        let output = self
            .program(PROGRAM)
            .args(words)
            .output()
            .context("cannot start e2e/hosts")?;
        stdout_of(&format!("e2e/hosts {}", words.join(" ")), output)
    }

    /// Runs a shell script on a machine, and returns its standard output.
    ///
    /// # Errors
    /// If one of its commands fails; contains its output.
    pub fn run(&self, machine: &str, script: &str) -> Result<String> {
        stdout_of(script, self.output(machine, &["sh", "-ec", script])?)
    }

    /// Runs a command on a machine, whatever its exit status.
    ///
    /// # Errors
    /// If the machine is off.
    pub fn output(&self, machine: &str, words: &[&str]) -> Result<Output> {
        Ok(self
            .spawn(machine, words, Stdio::piped(), Stdio::piped())?
            .wait_with_output()?)
    }

    /// Starts a command on a machine. The machine cannot be turned off until the caller has waited for the child.
    ///
    /// # Errors
    /// If the machine is off.
    pub fn spawn(
        &self,
        machine: &str,
        words: &[&str],
        stdout: Stdio,
        stderr: Stdio,
    ) -> Result<Child> {
        let init = self.init(machine)?;
        let path = std::iter::once("/usr/local/bin".into()).chain(programs::search_path());
        let mut command = self.program("nsenter");
        for (flag, file) in [("uts", "uts"), ("ipc", "ipc"), ("mount", "mnt")] {
            command.arg(format!("--{flag}={}/ns/{file}", init.display()));
        }
        command
            .env("HOME", "/var/lib/root")
            .env("PATH", std::env::join_paths(path)?);
        command.args(words).stdout(stdout).stderr(stderr);

        // With `--pid`, nsenter would fork, and signals to the child would not reach the command.
        let processes = File::open(init.join("ns/pid"))?;
        netns::within(&init.join("ns/net"), move || {
            setns(&processes, CloneFlags::CLONE_NEWPID)
                .context("cannot enter the PID namespace")?;
            command.spawn().context("cannot start nsenter")
        })
    }

    /// Returns the current addresses and the router of a host.
    ///
    /// # Errors
    /// If the host does not exist.
    pub fn location(&self, host: &str) -> Result<Location> {
        let table = self.command(&["hosts"])?;
        let mut rows = table
            .lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>());
        let row = rows
            .find(|row| row[0] == host)
            .with_context(|| format!("no host {host}"))?;
        Ok(Location {
            address: row[2].parse().ok(),
            public: row[3].parse().ok(),
            router: row[5].to_owned(),
        })
    }

    /// Returns the folder of a machine, with the logs of its daemons. It has the same path on all machines.
    pub fn folder(&self, machine: &str) -> PathBuf {
        self.dir.path().join(machine)
    }

    /// Returns a folder for files and data directories that the test and all hosts see.
    pub fn shared(&self) -> PathBuf {
        self.dir.path().join("shared")
    }

    /// Returns the directory in `/proc` of process 1 of a machine.
    ///
    /// # Errors
    /// If the machine is off.
    pub fn init(&self, machine: &str) -> Result<PathBuf> {
        let file = self.folder(machine).join("init");
        let text = std::fs::read_to_string(file).with_context(|| format!("{machine} is off"))?;
        let (pid, _start_time) = text.split_once(' ').context("invalid file `init`")?;
        Ok(PathBuf::from("/proc").join(pid))
    }

    /// Returns the path of the network namespace of a machine.
    ///
    /// # Errors
    /// If the machine is off.
    pub fn netns(&self, machine: &str) -> Result<PathBuf> {
        Ok(self.init(machine)?.join("ns/net"))
    }

    /// Returns the directory in the host's `/proc` of a process whose `file`, such as `cmdline`, contains `text`.
    ///
    /// # Errors
    /// If there is no such process.
    pub fn process(&self, host: &str, file: &str, text: &str) -> Result<PathBuf> {
        let matches = |process: &PathBuf| {
            // An error means that the process has exited.
            std::fs::read(process.join(file)).is_ok_and(|bytes| {
                String::from_utf8_lossy(&bytes)
                    .replace('\0', " ")
                    .contains(text)
            })
        };
        let processes = std::fs::read_dir(self.init(host)?.join("root/proc"))?;
        let found = processes.flatten().map(|entry| entry.path()).find(matches);
        found.with_context(|| format!("{host} has no process with `{text}` in its {file}"))
    }

    /// Returns the directory of a host's WireGuard process, like [`Lab::process`].
    ///
    /// # Errors
    /// If there is no such process.
    pub fn wireguard_process(&self, host: &str) -> Result<PathBuf> {
        self.process(host, "comm", "orlop-wireguard")
    }

    fn program(&self, name: &str) -> Command {
        let mut command = Command::new(name);
        command
            .env_remove("KUBECONFIG")
            .env_remove("ORLOP_LOG")
            .env_remove("ORLOP_LOG_FORMAT");
        command
            .env("LAB_DIR", self.dir.path())
            .current_dir("/")
            .stdin(Stdio::null());
        command
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if let Err(error) = self.command(&["down"]) {
            eprintln!("{error:#}");
        }
    }
}

/// Returns the standard output of a command that had to succeed.
pub(crate) fn stdout_of(command: &str, output: Output) -> Result<String> {
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "`{command}` ended with {}: {stderr}{stdout}",
        output.status
    );
    Ok(stdout.into_owned())
}
