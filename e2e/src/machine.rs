//! Simulated hosts that boot, lose power, get another address, have a wrong clock and a disk that stalls.
//!
//! A [`Machine`] has its own network, mount, process and host name namespaces, its own `/run`, `/var/lib`, `/var/log`
//! and boot ID, and an ext4 file system as its disk. It restarts `orlop server` and `orlop agent` when they exit, as the
//! units in `deploy/systemd` do.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use preconditions::{IP, LOOP_DEVICES, MKFS_EXT4, MOUNT, Need, UNSHARE, programs};

use crate::binary;
use crate::wait::{eventually, scale_timeouts};

/// Preconditions of machines, besides those of containers. [`Machine::set_clock`] also needs libfaketime.
pub const NEEDS: &[Need] = &[IP, LOOP_DEVICES, MKFS_EXT4, MOUNT, UNSHARE];

const BRIDGE: &str = "machines";
/// Address of the test on the bridge. It is the machines' default gateway, but forwards nothing.
const GATEWAY: Ipv4Addr = address(254);
/// `EXT4_IOC_SHUTDOWN`, and its flag that discards all data that was not synced (linux/ext4.h).
const EXT4_SHUTDOWN: (u32, u32) = (0x8004_587d, 2);

/// Simulated host. Dropping it cuts its power.
pub struct Machine {
    /// Host name: `host-NUMBER`.
    pub name: String,
    /// Address that it gets at its next boot.
    pub address: Ipv4Addr,
    /// Mount point of its disk. The data directories are `server` and `agent` in it.
    pub disk: String,
    /// Disk image, logs and clock.
    folder: PathBuf,
    /// Parent of the machine's first process, which exits when its standard input is closed.
    init: Option<Child>,
}

/// Stall of a disk. Dropping it waits for its end.
pub struct Stall(Child);

/// Returns an address in the machines' network.
pub const fn address(last: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, last)
}

/// Moves this thread to a new network namespace with a bridge, and boots `N` machines on it.
///
/// # Errors
/// If a namespace, link or disk cannot be created.
pub fn boot_machines<const N: usize>(folder: &Path) -> Result<[Machine; N]> {
    crate::netns::isolate()?;
    // Without an address of its own, a bridge takes that of one of its ports, and changes it with them.
    shell(&format!(
        "ip link add {BRIDGE} address 02:00:00:00:00:fe type bridge
         ip address add {GATEWAY}/24 dev {BRIDGE}
         ip link set {BRIDGE} up"
    ))?;
    let mut numbers = 1..;
    let mut machines = [(); N].map(|()| {
        let number = numbers.next().unwrap_or_default();
        let name = format!("host-{number}");
        let folder = folder.join(&name);
        Machine {
            address: address(number),
            disk: format!("{}/mounted", folder.display()),
            folder,
            name,
            init: None,
        }
    });
    for machine in &mut machines {
        fs::create_dir_all(&machine.disk)?;
        let image = machine.folder.join("disk");
        File::create(&image)?.set_len(2 << 30)?;
        shell(&format!("mkfs.ext4 -q -J size=4 -E lazy_itable_init=0 {}", image.display()))?;
        machine.boot()?;
    }
    Ok(machines)
}

// === impl Machine ===

impl Machine {
    /// Boots the machine. It starts no unit.
    ///
    /// # Errors
    /// If its namespaces or its link cannot be created.
    pub fn boot(&mut self) -> Result<()> {
        let name = &self.name;
        let address = self.address;
        let disk = &self.disk;
        let folder = self.folder.display();
        let script = format!(
            "echo {name} > /proc/sys/kernel/hostname
             mount -o loop {folder}/disk {disk}
             for part in lib log; do mkdir -p {disk}/$part; mount --bind {disk}/$part /var/$part; done
             mount -t tmpfs -o mode=755 none /run
             cat /proc/sys/kernel/random/uuid > /run/boot_id
             mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
             mount --make-rshared /
             echo booted
             cat > /dev/null
             exit"
        );
        let mut init = command("unshare")
            .args(["--net", "--mount", "--pid", "--uts", "--fork", "--mount-proc", "sh", "-ec", &script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("starting unshare")?;
        let pid = init.id();
        let output = init.stdout.take().context("no output")?;
        self.init = Some(init);
        ensure!(BufReader::new(output).read_line(&mut String::new())? > 0, "{name} does not boot");
        let mac = format!("02:00:00:00:00:{:02x}", address.octets()[3]);
        shell(&format!(
            "ip link add {name} type veth peer name eth0 address {mac} netns {pid}
             ip link set {name} master {BRIDGE} up"
        ))?;
        self.shell(&format!(
            "ip link set lo up
             ip address add {address}/24 dev eth0
             ip link set eth0 up
             ip route add default via {GATEWAY}"
        ))?;
        Ok(())
    }

    /// Ends all processes of the machine at once. Peers get no packet, and the disk keeps only what was synced.
    ///
    /// # Errors
    /// If the link or the disk cannot be removed.
    pub fn cut_power(&mut self) -> Result<()> {
        if self.init.is_none() {
            return Ok(());
        }
        let cgroup = self.cgroup();
        let disconnected =
            shell(&format!("ip link delete {}", self.name)).and_then(|_| self.shut_down_disk());
        // `wait` closes the standard input first.
        self.init.take().map(|mut init| init.wait()).transpose()?;
        cgroup.iter().for_each(|cgroup| remove_cgroup(cgroup));
        disconnected?;
        eventually("the disk is released", || {
            let devices = shell(&format!("losetup -j {}/disk", self.folder.display()))?;
            ensure!(devices.is_empty(), "{devices}");
            Ok(())
        })
    }

    /// Blocks all writes to the disk for `duration`.
    ///
    /// # Errors
    /// If the file system cannot be frozen.
    pub fn stall_disk(&self, duration: Duration) -> Result<Stall> {
        // Outside the machine's process namespace, so that the file system is thawed even if the test is killed.
        let disk = &self.disk;
        let script =
            format!("fsfreeze -f {disk} && echo frozen; sleep {}; fsfreeze -u {disk}", duration.as_secs());
        let mut freeze = command("nsenter");
        freeze.arg(format!("--mount={}", self.proc("ns/mnt")?.display())).args(["sh", "-c", &script]);
        let mut stall = Stall(freeze.stdout(Stdio::piped()).spawn()?);
        let output = stall.0.stdout.take().context("no output")?;
        ensure!(BufReader::new(output).read_line(&mut String::new())? > 0, "cannot freeze the disk");
        Ok(stall)
    }

    /// Sets the offset of the wall clock, in seconds. It applies to `orlop` processes that were started after the first
    /// call, within a second.
    ///
    /// # Errors
    /// If the file with the offset cannot be written.
    pub fn set_clock(&self, offset: i64) -> Result<()> {
        let next = self.folder.join("clock.next");
        fs::write(&next, format!("{offset:+}\n"))?;
        Ok(fs::rename(next, self.folder.join("clock"))?)
    }

    /// Gives the machine a copy of the binary on its disk, which its units then run. An upgrade replaces that file.
    ///
    /// # Errors
    /// If the machine is off.
    pub fn install_binary(&self) -> Result<()> {
        self.shell(&format!("cp {0} {1}/orlop; sync -f {1}", binary::path()?.display(), self.disk)).map(drop)
    }

    /// Starts the unit `server` or `agent` with `flags`, in the syntax of the shell.
    ///
    /// # Errors
    /// If the machine is off.
    pub fn start(&self, unit: &str, flags: &str) -> Result<()> {
        let orlop = self.orlop_command()?;
        let disk = &self.disk;
        let folder = self.folder.display();
        self.shell(&format!(
            "touch /run/{unit}.enabled
             orlop() {{ if [ -e {disk}/orlop ]; then exec {disk}/orlop \"$@\"; else exec env {orlop} \"$@\"; fi; }}
             (set +e; while [ -e /run/{unit}.enabled ]; do
                 orlop {unit} --data-dir {disk}/{unit} {flags} &
                 echo $! > /run/{unit}.pid; wait $!; sleep 1
             done) >> {folder}/{unit}.log 2>&1 &"
        ))?;
        Ok(())
    }

    /// Sends a signal, such as `TERM`, to the process of a unit. It is restarted a second after its exit.
    ///
    /// # Errors
    /// If the unit is not running.
    pub fn signal(&self, unit: &str, signal: &str) -> Result<()> {
        self.shell(&format!("kill -{signal} $(cat /run/{unit}.pid)")).map(drop)
    }

    /// Returns the output of a unit, of all boots.
    pub fn log(&self, unit: &str) -> String {
        fs::read_to_string(self.folder.join(format!("{unit}.log"))).unwrap_or_default()
    }

    /// Runs `orlop` with `arguments`, as the administrator of this machine's server. See [`scale_timeouts`].
    ///
    /// # Errors
    /// If the machine is off.
    pub fn orlop(&self, arguments: &str) -> Result<Output> {
        let arguments = scale_timeouts(arguments);
        let script =
            format!("KUBECONFIG={}/server/kubeconfig {} {arguments}", self.disk, self.orlop_command()?);
        Ok(self.enter(&script)?.output()?)
    }

    /// Like [`Machine::orlop`], but must succeed. Returns its standard output.
    ///
    /// # Errors
    /// If it fails; contains its output.
    pub fn orlop_ok(&self, arguments: &str) -> Result<String> {
        stdout_of(arguments, self.orlop(arguments)?)
    }

    /// Runs a shell script on the machine, and returns its standard output.
    ///
    /// # Errors
    /// If one of its commands fails.
    pub fn shell(&self, script: &str) -> Result<String> {
        stdout_of(script, self.enter(script)?.output()?)
    }

    /// Returns the path of the machine's network namespace.
    ///
    /// # Errors
    /// If the machine is off.
    pub fn netns(&self) -> Result<PathBuf> {
        self.proc("ns/net")
    }

    fn proc(&self, path: &str) -> Result<PathBuf> {
        let init = self.init.as_ref().with_context(|| format!("{} is off", self.name))?;
        Ok(format!("/proc/{}/{path}", init.id()).into())
    }

    fn enter(&self, script: &str) -> Result<Command> {
        let mut enter = command("nsenter");
        for (flag, file) in [("net", "net"), ("mount", "mnt"), ("uts", "uts"), ("pid", "pid_for_children")] {
            enter.arg(format!("--{flag}={}", self.proc("ns")?.join(file).display()));
        }
        enter.args(["sh", "-ec", script]);
        Ok(enter)
    }

    /// Returns the beginning of a shell command that runs `orlop` with the machine's clock.
    fn orlop_command(&self) -> Result<String> {
        let orlop = binary::path()?.display();
        let clock = self.folder.join("clock");
        if !clock.exists() {
            return Ok(orlop.to_string());
        }
        let library = programs::libfaketime().context("libfaketime is not installed")?;
        Ok(format!(
            "LD_PRELOAD={} FAKETIME_TIMESTAMP_FILE={} FAKETIME_CACHE_DURATION=1 FAKETIME_DONT_FAKE_MONOTONIC=1 \
             FAKETIME_DISABLE_SHM=1 NO_FAKE_STAT=1 {orlop}",
            library.display(),
            clock.display()
        ))
    }

    fn shut_down_disk(&self) -> Result<()> {
        let disk = File::open(self.proc(&format!("root{}", self.disk))?)?;
        let (request, flags) = EXT4_SHUTDOWN;
        // SAFETY: the kernel only reads the flags, which are valid during the call.
        let result = unsafe { libc::ioctl(disk.as_raw_fd(), request as libc::Ioctl, &raw const flags) };
        ensure!(result == 0, "cannot shut down the disk: {}", std::io::Error::last_os_error());
        Ok(())
    }

    /// Returns the cgroup of the machine's node, if it has one.
    fn cgroup(&self) -> Option<PathBuf> {
        let file =
            self.shell(&format!("find {} -maxdepth 5 -name agent.json -exec cat {{}} +", self.disk)).ok()?;
        let config: serde_json::Value = serde_json::from_str(&file).ok()?;
        Some(config["role"]["Embedded"]["cgroup_root"].as_str()?.strip_prefix('/')?.into())
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if let Err(error) = self.cut_power() {
            eprintln!("cannot turn off {}: {error:#}", self.name);
        }
    }
}

// === impl Stall ===

impl Stall {
    /// Whether the disk still stalls.
    pub fn lasts(&mut self) -> bool {
        matches!(self.0.try_wait(), Ok(None))
    }
}

impl Drop for Stall {
    fn drop(&mut self) {
        // An error means that it has already ended.
        let _ = self.0.wait();
    }
}

// === commands ===

fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    command.env("PATH", std::env::join_paths(programs::search_path()).unwrap_or_default());
    command.env_remove("ORLOP_LOG").env_remove("ORLOP_LOG_FORMAT").stdin(Stdio::null());
    command
}

fn shell(script: &str) -> Result<String> {
    stdout_of(script, command("sh").args(["-ec", script]).output()?)
}

fn stdout_of(script: &str, output: Output) -> Result<String> {
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`{script}` ended with {}: {stderr}{stdout}", output.status);
    Ok(stdout.trim().to_owned())
}

/// Removes an empty cgroup from all hierarchies, and its parent if that has no other child. Machines share the kernel,
/// so their cgroups would outlast a reboot.
fn remove_cgroup(cgroup: &Path) {
    fn remove_tree(path: &Path) {
        let children = fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path());
        children.filter(|child| child.is_dir()).for_each(|child| remove_tree(&child));
        // Most hierarchies do not have the cgroup.
        let _ = fs::remove_dir(path);
    }
    let root = Path::new("/sys/fs/cgroup");
    let hierarchies = fs::read_dir(root).into_iter().flatten().flatten().map(|entry| entry.path());
    for path in hierarchies.chain([root.to_owned()]).map(|hierarchy| hierarchy.join(cgroup)) {
        remove_tree(&path);
        let _ = path.parent().map(fs::remove_dir);
    }
}
