//! Hosts of the [lab](crate::lab) that lose power, get another address, have a wrong clock and a disk that stalls.
//!
//! A [`Machine`] restarts `orlop server` and `orlop agent` when they exit, as the units in `deploy/systemd` do.

use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::Output;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use preconditions::{LOOP_DEVICES, MKFS_EXT4, Need};

use crate::binary;
use crate::lab::{self, Lab};
use crate::wait::scale_timeouts;

/// Preconditions of machines, besides [`lab::NEEDS`].
pub const NEEDS: &[Need] = &[LOOP_DEVICES, MKFS_EXT4];

/// Host with a disk of its own. The lab is removed with its last machine.
pub struct Machine {
    /// Host name: `host-NUMBER`.
    pub name: String,
    /// Current address.
    pub address: Ipv4Addr,
    /// Mount point of its disk. The data directories are `server` and `agent` in it.
    pub disk: String,
    lab: Arc<Lab>,
}

/// Stall of a disk, which exits.
pub struct Stall(JoinHandle<Result<()>>);

/// Boots `N` machines with [`Lab::lan`]. `flags` are further flags of `e2e/hosts up`.
///
/// # Errors
/// If the lab cannot be created.
pub fn boot_machines<const N: usize>(flags: &str) -> Result<[Machine; N]> {
    let lab = Arc::new(Lab::lan(N, &format!("--disk 2G {flags}"))?);
    Ok(std::array::from_fn(|index| {
        let name = lab::lan_host(index + 1);
        let disk = lab.folder(&name).join("data").display().to_string();
        Machine {
            name,
            address: lab::lan_address(index as u8 + 1),
            disk,
            lab: lab.clone(),
        }
    }))
}

// === impl Machine ===

impl Machine {
    /// Boots the machine. It starts no unit.
    ///
    /// # Errors
    /// If its namespaces or its link cannot be created.
    pub fn boot(&mut self) -> Result<()> {
        self.lab.command(&["power", &self.name, "on"]).map(drop)
    }

    /// Ends all processes of the machine at once. Peers get no packet, and the disk keeps only what was synced.
    ///
    /// # Errors
    /// If the disk stays in use.
    pub fn cut_power(&mut self) -> Result<()> {
        self.lab.command(&["power", &self.name, "off"]).map(drop)
    }

    /// Gives the machine another address.
    ///
    /// # Errors
    /// If the kernel rejects the change.
    pub fn renumber(&mut self) -> Result<()> {
        self.lab.command(&["renumber", &self.name])?;
        self.address = self
            .lab
            .location(&self.name)?
            .address
            .context("the host has no IPv4 address")?;
        Ok(())
    }

    /// Blocks all writes to the disk for `duration`.
    ///
    /// # Errors
    /// If the file system cannot be frozen.
    pub fn stall_disk(&self, duration: Duration) -> Result<Stall> {
        self.lab.command(&["disk", &self.name, "freeze"])?;

        let lab = self.lab.clone();
        let name = self.name.clone();
        // The start of the lab's command would prolong the stall on a busy host.
        let thaw = format!("fsfreeze --unfreeze {}", self.disk);
        Ok(Stall(std::thread::spawn(move || {
            std::thread::sleep(duration);
            lab.run(&name, &thaw).map(drop)
        })))
    }

    /// Sets the offset of the wall clock, in seconds.
    ///
    /// # Errors
    /// If the machines were booted without `--clocks`.
    pub fn set_clock(&self, offset: i64) -> Result<()> {
        self.lab
            .command(&["clock", &self.name, &offset.to_string()])
            .map(drop)
    }

    /// Gives the machine a copy of the binary on its disk, which its units then run. An upgrade replaces that file.
    ///
    /// # Errors
    /// If the machine is off.
    pub fn install_binary(&self) -> Result<()> {
        self.shell(&format!(
            "install -D {0} {1}/bin/orlop; sync -f {1}",
            binary::path()?.display(),
            self.disk
        ))
        .map(drop)
    }

    /// Starts the unit `server` or `agent` with `flags`, in the syntax of the shell.
    ///
    /// # Errors
    /// If the machine is off.
    pub fn start(&self, unit: &str, flags: &str) -> Result<()> {
        let disk = &self.disk;
        // The copy of `install_binary` takes precedence.
        let script =
            format!("PATH={disk}/bin:$PATH; exec orlop {unit} --data-dir {disk}/{unit} {flags}");
        self.lab
            .command(&["supervise", &self.name, unit, "sh", "-c", &script])
            .map(drop)
    }

    /// Stops a unit permanently, and waits for its exit.
    ///
    /// # Errors
    /// If the machine is off.
    pub fn stop(&self, unit: &str) -> Result<()> {
        self.lab.command(&["stop", &self.name, unit]).map(drop)
    }

    /// Returns the process ID of a unit, as the machine sees it.
    ///
    /// # Errors
    /// If the unit is not running.
    pub fn pid(&self, unit: &str) -> Result<u32> {
        let file = self.lab.folder(&self.name).join(format!("{unit}.pid"));
        Ok(fs::read_to_string(file)
            .with_context(|| format!("{unit} is not running"))?
            .trim()
            .parse()?)
    }

    /// Sends a signal, such as `TERM`, to the process of a unit. It is restarted a second after its exit.
    ///
    /// # Errors
    /// If the unit is not running.
    pub fn signal(&self, unit: &str, signal: &str) -> Result<()> {
        self.shell(&format!("kill -{signal} {}", self.pid(unit)?))
            .map(drop)
    }

    /// Returns the output of a unit, of all boots. It is empty before the first start.
    pub fn log(&self, unit: &str) -> String {
        fs::read_to_string(self.lab.folder(&self.name).join(format!("{unit}.log")))
            .unwrap_or_default()
    }

    /// Runs `orlop` with `arguments`, as the administrator of this machine's server. See [`scale_timeouts`].
    ///
    /// # Errors
    /// If the machine is off.
    pub fn orlop(&self, arguments: &str) -> Result<Output> {
        let script = format!(
            "KUBECONFIG={}/server/kubeconfig orlop {}",
            self.disk,
            scale_timeouts(arguments)
        );
        self.lab.output(&self.name, &["sh", "-ec", &script])
    }

    /// Like [`Machine::orlop`], but must succeed. Returns its standard output.
    ///
    /// # Errors
    /// If it fails; contains its output.
    pub fn orlop_ok(&self, arguments: &str) -> Result<String> {
        Ok(lab::stdout_of(arguments, self.orlop(arguments)?)?
            .trim()
            .to_owned())
    }

    /// Runs a shell script on the machine, and returns its standard output.
    ///
    /// # Errors
    /// If one of its commands fails.
    pub fn shell(&self, script: &str) -> Result<String> {
        Ok(self.lab.run(&self.name, script)?.trim().to_owned())
    }

    /// Returns the path of the machine's network namespace.
    ///
    /// # Errors
    /// If the machine is off.
    pub fn netns(&self) -> Result<PathBuf> {
        self.lab.netns(&self.name)
    }
}

// === impl Stall ===

impl Stall {
    /// Whether the disk still stalls.
    pub fn lasts(&self) -> bool {
        !self.0.is_finished()
    }

    /// Waits for the end of the stall.
    ///
    /// # Errors
    /// If the file system cannot be thawed.
    pub fn wait(self) -> Result<()> {
        self.0
            .join()
            .map_err(|_| anyhow!("the thread that thaws the disk panicked"))?
    }
}
