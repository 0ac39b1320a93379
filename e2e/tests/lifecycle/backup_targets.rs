//! Repositories that are shared by clusters or are full, real SFTP and S3 servers, restic as a reader, and the schedule.

use std::fs;
use std::io::Read as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use e2e::cluster::{Cluster, ClusterDir};
use e2e::wait::{eventually, eventually_within};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::signal::Signal;
use preconditions::programs;

use super::local_volumes::{DATABASE, exec, start};

/// Access key and secret key of the S3 server.
const S3_KEY: &str = "orlop-test";
const S3_PORT: u16 = 9000;
/// Time limit for one scheduled backup on a busy host.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(300);

/// Repository at a location, for the cluster in a folder.
struct Target<'a>(&'a ClusterDir, &'a str);

/// Small tmpfs.
struct Disk(PathBuf);

/// Process that is killed when it is dropped.
struct Server(Child);

impl Target<'_> {
    /// Adds the credentials of all servers to a command.
    fn prepare(&self, mut command: Command) -> Result<Command> {
        let path = [self.0.folder().join("bin")]
            .into_iter()
            .chain(programs::search_path());
        command
            .current_dir(self.0.folder())
            .env("PATH", std::env::join_paths(path)?);
        command
            .env("AWS_ACCESS_KEY_ID", S3_KEY)
            .env("AWS_SECRET_ACCESS_KEY", S3_KEY);
        command.env("KUBECONFIG", self.0.data_dir().join("kubeconfig"));
        Ok(command)
    }

    /// Runs a program with the words of a line, and returns its standard output and then its messages.
    fn run(&self, program: impl AsRef<std::ffi::OsStr>, line: &str) -> Result<String> {
        let output = self
            .prepare(Command::new(program))?
            .args(line.split(' '))
            .output()?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(output.status.success(), "{line}: {text}");
        Ok(text)
    }

    fn backup(&self, line: &str) -> Result<String> {
        self.run(
            e2e::binary::path()?,
            &format!("backup {line} --repository {} --key-file key", self.1),
        )
    }

    fn fails(&self, line: &str, reason: &str) -> Result<()> {
        let result = self.backup(line);
        ensure!(
            result
                .as_ref()
                .is_err_and(|error| error.to_string().contains(reason)),
            "{line}: {result:?}"
        );
        Ok(())
    }

    fn restic(&self, line: &str) -> Result<String> {
        self.run(
            "restic",
            &format!("--no-cache -r {} --password-file key {line}", self.1),
        )
    }

    /// Returns the ID and the cluster of each backup.
    fn list(&self) -> Result<Vec<(String, String)>> {
        let row = |line: &str| {
            Some((
                line.split(' ').next()?.to_owned(),
                line.rsplit(' ').next()?.to_owned(),
            ))
        };
        Ok(self
            .backup("list")?
            .lines()
            .skip(1)
            .filter_map(row)
            .collect())
    }

    /// Starts the cluster with a backup every few seconds.
    fn start_with_schedule(&self, runtime: &[&str]) -> Result<Cluster> {
        let mut up = self.prepare(self.0.up()?)?;
        up.args([
            "--backup-repository",
            self.1,
            "--backup-schedule",
            "@every 5s",
            "--backup-keep",
            "2",
        ]);
        up.arg("--backup-key-file")
            .arg(self.0.folder().join("key"))
            .args(runtime);
        self.0.start_command(up)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // A failure only leaves the folder behind.
        let _ = umount2(&self.0, MntFlags::MNT_DETACH);
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Waits until the metrics of the server have a line with this start and this end.
fn expect_metric(cluster: &Cluster, start: &str, end: &str) -> Result<()> {
    eventually(&format!("the metrics have {start}...{end}"), || {
        let text = cluster.api()?.get("/metrics")?.text();
        let lines: Vec<_> = text
            .lines()
            .filter(|line| line.starts_with("orlop_backup"))
            .collect();
        ensure!(
            lines
                .iter()
                .any(|line| line.starts_with(start) && line.ends_with(end)),
            "{lines:?}"
        );
        Ok(())
    })
}

pub fn full_shared_and_missing() -> Result<()> {
    let dir = ClusterDir::new(1)?;
    let disk = Disk(dir.folder().join("disk"));
    let target = Target(&dir, "disk/repository");
    fs::create_dir(&disk.0)?;
    mount(
        Some("orlop-test"),
        &disk.0,
        Some("tmpfs"),
        MsFlags::empty(),
        Some("size=4m"),
    )?;
    let cluster = dir.start_hollow()?;
    // The space of all but one of them must be enough for a slightly larger backup.
    for _ in 0..3 {
        target.backup("create")?;
    }
    let filled = std::io::copy(
        &mut std::io::repeat(1).take(8 << 20),
        &mut fs::File::create(disk.0.join("rest"))?,
    );
    ensure!(filled.is_err(), "the disk is not full");
    ensure!(target.backup("create --keep 1")?.contains("freeing space"));
    fs::remove_file(disk.0.join("rest"))?;

    // The host is installed again, and its schedule names a repository that does not exist.
    cluster.stop(Signal::SIGTERM)?;
    fs::remove_dir_all(dir.data_dir())?;
    let cluster = Target(&dir, "missing").start_with_schedule(&["--runtime", "hollow"])?;
    target.backup("create --keep 1")?;
    expect_metric(&cluster, "orlop_backup_failed{", " 1")?;
    eventually("the status shows the failure", || {
        let status = target.run(e2e::binary::path()?, "status");
        ensure!(
            status
                .as_ref()
                .is_err_and(|it| it.to_string().contains("the last backup has failed")),
            "{status:?}"
        );
        Ok(())
    })?;
    cluster.stop(Signal::SIGTERM)?;

    let backups = target.list()?;
    ensure!(
        backups.len() == 2 && backups[0].1 != backups[1].1,
        "{backups:?}"
    );
    target.fails(
        &format!("delete {}", backups[1].0),
        "the last backup of cluster",
    )?;
    target.backup(&format!("delete --of-cluster {} --force", backups[1].1))?;
    ensure!(target.backup("verify")? == format!("backup {} is intact\n", backups[0].0));
    Ok(())
}

/// Backs up a volume by hand and on a schedule, reads it with restic, and restores it into a restored cluster.
fn check_server(target: &Target) -> Result<()> {
    let dir = target.0;
    let (cluster, kubectl) = start(dir)?;
    let shop = kubectl.create_namespace("shop")?;
    shop.apply(DATABASE)?;
    exec(&shop, "db-0", &["write", "/data/row", "older"])?;
    target.backup("create")?;
    exec(&shop, "db-0", &["write", "/data/row", "saved"])?;
    // Concurrent backups wait for each other.
    std::thread::scope(|scope| {
        let other = scope.spawn(|| target.backup("create --keep 1"));
        target
            .backup("create --keep 1")
            .and(other.join().expect("a result"))
    })?;
    let original = target.list()?;
    ensure!(original.len() == 1, "{original:?}");
    shop.until(
        "pvc/data-db-0",
        "{.status.conditions[?(@.type==\"BackedUp\")].status}",
        "True",
    )?;
    target.backup("verify")?;
    ensure!(
        target
            .backup("verify --latest")?
            .contains(&format!("backup {} is intact", original[0].0))
    );
    target.restic("check --read-data")?;
    let volume = shop.path("pvc/data-db-0", "{.spec.volumeName}")?;
    ensure!(
        target
            .restic(&format!(
                "dump --tag shop/data-db-0 latest /volumes/{volume}/row"
            ))?
            .contains("saved")
    );

    cluster.stop(Signal::SIGTERM)?;
    fs::remove_dir_all(dir.data_dir())?;
    target.backup(&format!("restore --data-dir {}", dir.data_dir().display()))?;
    let (cluster, kubectl) = start(dir)?;
    target.backup("restore-volumes")?;
    ensure!(exec(&kubectl.namespaced("shop"), "db-0", &["cat", "/data/row"])? == "saved");
    check_restic_after_enable(dir)?;
    cluster.stop(Signal::SIGTERM)?;

    let cluster = target.start_with_schedule(&[])?;
    wait_for_scheduled_backups(&cluster, 4)?;
    expect_metric(
        &cluster,
        "orlop_backup_volume_failed{namespace=\"shop\"",
        " 0",
    )?;
    cluster.stop(Signal::SIGTERM)?;
    let backups = target.list()?;
    ensure!(
        backups.first() == original.first(),
        "the restored cluster has deleted the original's backup"
    );
    // The stop may have come between a backup and its retention.
    ensure!(
        (2..=3).contains(&(backups.len() - 1)),
        "the schedule has not kept two backups: {backups:?}"
    );
    Ok(())
}

/// Enables backups into a directory, and reads them with restic, as the comment in the recovery file says.
fn check_restic_after_enable(dir: &ClusterDir) -> Result<()> {
    let location = dir.folder().join("enabled").display().to_string();
    let target = Target(dir, &location);
    target.run(
        e2e::binary::path()?,
        &format!(
            "backup enable --repository {location} --schedule @yearly --verify-interval 0 \
             --recovery-file orlop-recovery.txt"
        ),
    )?;

    let recovery_file = fs::read_to_string(dir.folder().join("orlop-recovery.txt"))?;
    let commands = Vec::from_iter(
        recovery_file
            .lines()
            .filter_map(|line| line.strip_prefix("#   ")),
    );
    let first = commands
        .iter()
        .position(|line| line.starts_with("sed "))
        .context("no command for the key")?;
    let script = commands[first..]
        .join(" && ")
        .replace("FILE", "orlop-recovery.txt");
    fs::write(
        dir.folder().join("read"),
        script.replace("REPOSITORY", &format!("{location} --no-cache")),
    )?;
    ensure!(target.run("sh", "read")?.contains("shop/data-db-0"));
    target.run(
        "restic",
        &format!("--no-cache -r {location} --password-file backup.key check --read-data"),
    )?;

    // Without the Secret, the flags of the server apply again.
    target.run(
        e2e::binary::path()?,
        "delete secret orlop-backups -n kube-system",
    )?;
    Ok(())
}

/// Waits until the schedule has succeeded this many times. Polling the repository instead would hold a lock that the
/// backups wait for.
fn wait_for_scheduled_backups(cluster: &Cluster, count: usize) -> Result<()> {
    let mut seen = std::collections::BTreeSet::new();
    while seen.len() < count {
        eventually_within(
            BACKUP_TIMEOUT,
            "the schedule creates another backup",
            || {
                let text = cluster.api()?.get("/metrics")?.text();
                let is_success = |line: &&str| {
                    line.starts_with("orlop_backup_last_success") && !line.ends_with(" 0")
                };
                let line = text
                    .lines()
                    .find(is_success)
                    .context("no backup has succeeded")?;
                ensure!(seen.insert(line.to_owned()), "{line}");
                Ok(())
            },
        )?;
    }
    Ok(())
}

pub fn sftp() -> Result<()> {
    let dir = ClusterDir::new(1)?;
    let folder = dir.folder().display();
    let location = format!("sftp:server:{}/repository", dir.folder().display());
    let target = Target(&dir, &location);
    for name in ["host", "user"] {
        ensure!(
            Command::new("ssh-keygen")
                .args(["-q", "-ted25519", "-N", "", "-f"])
                .arg(dir.folder().join(name))
                .status()?
                .success()
        );
    }
    // sshd requires this directory, which its service usually creates.
    fs::create_dir_all("/run/sshd")?;
    let server = format!(
        "HostKey {folder}/host\nAuthorizedKeysFile {folder}/user.pub\nStrictModes no\nSubsystem sftp internal-sftp\n"
    );
    fs::write(dir.folder().join("sshd_config"), server)?;
    let (ssh, sshd) = programs::find("ssh")
        .zip(programs::find("sshd"))
        .context("OpenSSH is not installed")?;
    let client = format!(
        "IdentityFile {folder}/user\nUserKnownHostsFile {folder}/known\nStrictHostKeyChecking accept-new\nLogLevel ERROR\n\
         ProxyCommand {} -i -f {folder}/sshd_config\n",
        sshd.display()
    );
    fs::write(dir.folder().join("ssh_config"), client)?;
    let wrapper = dir.folder().join("bin/ssh");
    fs::create_dir(dir.folder().join("bin"))?;
    fs::write(
        &wrapper,
        format!(
            "#!/bin/sh\nexec {} -F {folder}/ssh_config \"$@\"\n",
            ssh.display()
        ),
    )?;
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755))?;
    check_server(&target)
}

pub fn s3() -> Result<()> {
    let dir = ClusterDir::new(1)?;
    // MinIO takes a directory for a bucket.
    fs::create_dir_all(dir.folder().join("s3/bucket"))?;
    let mut minio = Command::new(programs::clients_dir().join("minio/bin/minio"));
    minio
        .args([
            "server",
            "--quiet",
            "--address",
            &format!("127.0.0.1:{S3_PORT}"),
        ])
        .arg(dir.folder().join("s3"));
    minio
        .env("MINIO_ROOT_USER", S3_KEY)
        .env("MINIO_ROOT_PASSWORD", S3_KEY)
        .env("HOME", dir.folder());
    let _server = Server(
        minio
            .env("MINIO_UPDATE", "off")
            .stdout(Stdio::null())
            .spawn()?,
    );
    eventually("MinIO is ready", || {
        let response = e2e::netns::get([127, 0, 0, 1].into(), S3_PORT, "/minio/health/cluster")?;
        ensure!(response.contains(" 200 "), "{response}");
        Ok(())
    })?;
    check_server(&Target(
        &dir,
        &format!("s3:http://127.0.0.1:{S3_PORT}/bucket/prefix"),
    ))
}
