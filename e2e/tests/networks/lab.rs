//! Runs the commands of `e2e/networks/lab`.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use preconditions::{IP, NFT, Need, PYTHON, UNSHARE, programs};
use tempfile::TempDir;

/// What a lab needs besides containers.
pub const NEEDS: &[Need] = &[IP, NFT, PYTHON, UNSHARE];

const PROGRAM: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/networks/lab");

/// Hosts, their routers and the internet. They are removed when this is dropped, or the test is killed.
pub struct Lab {
    dir: TempDir,
}

/// Place of a host in the lab.
pub struct Location {
    /// IPv4 address on its interface.
    pub address: Option<Ipv4Addr>,
    /// IPv4 address that other sites see.
    pub public: Option<Ipv4Addr>,
    pub router: String,
}

// === impl Lab ===

impl Lab {
    /// Creates the sites, with the binary under test on each host. Flags of `lab up` can precede them.
    pub fn up(sites: &str) -> Result<Lab> {
        let lab = Lab { dir: tempfile::Builder::new().prefix("lab").tempdir()? };
        let orlop = e2e::binary::path()?.to_string_lossy();
        let owner = std::process::id().to_string();
        let mut words: Vec<&str> = vec!["up", "--orlop", &orlop, "--owner", &owner];
        words.extend(sites.split_whitespace());
        lab.command(&words)?;
        Ok(lab)
    }

    /// Runs a command of the lab, and returns its output.
    pub fn command(&self, words: &[&str]) -> Result<String> {
        let mut command = Command::new(PROGRAM);
        command.env("LAB_DIR", self.dir.path()).env("PATH", std::env::join_paths(programs::search_path())?);
        let output = command.args(words).current_dir("/").stdin(Stdio::null()).output()?;
        let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        ensure!(output.status.success(), "`lab {}`: {}\n{stdout}{stderr}", words.join(" "), output.status);
        Ok(stdout.into_owned())
    }

    /// Runs a shell script on a machine, and returns its output.
    pub fn run(&self, machine: &str, script: &str) -> Result<String> {
        self.command(&["run", machine, "sh", "-ec", script])
    }

    pub fn location(&self, host: &str) -> Result<Location> {
        let table = self.command(&["hosts"])?;
        let mut rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
        let row = rows.find(|row| row[0] == host).with_context(|| format!("no host {host}"))?;
        Ok(Location { address: row[2].parse().ok(), public: row[3].parse().ok(), router: row[5].to_owned() })
    }

    /// Returns the directory in `/proc` of process 1 of a machine.
    pub fn init(&self, machine: &str) -> Result<PathBuf> {
        let text = std::fs::read_to_string(self.dir.path().join(machine).join("init"))?;
        Ok(PathBuf::from("/proc").join(text.split(' ').next().unwrap_or_default()))
    }

    pub fn netns(&self, machine: &str) -> Result<PathBuf> {
        Ok(self.init(machine)?.join("ns/net"))
    }

    /// Returns the directory in the host's `/proc` of a process whose `file`, such as `cmdline`, contains `text`.
    pub fn process(&self, host: &str, file: &str, text: &str) -> Result<PathBuf> {
        let matches = |process: &PathBuf| {
            // An error means that the process has exited.
            let bytes = std::fs::read(process.join(file)).unwrap_or_default();
            String::from_utf8_lossy(&bytes).replace('\0', " ").contains(text)
        };
        let processes = std::fs::read_dir(self.init(host)?.join("root/proc"))?;
        let found = processes.flatten().map(|entry| entry.path()).find(matches);
        found.with_context(|| format!("{host} has no process with `{text}` in its {file}"))
    }

    /// Returns the directory of a host's WireGuard process, like [`Lab::process`].
    pub fn wireguard_process(&self, host: &str) -> Result<PathBuf> {
        self.process(host, "comm", "orlop-wireguard")
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if let Err(error) = self.command(&["down"]) {
            eprintln!("{error:#}");
        }
    }
}
