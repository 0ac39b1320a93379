//! Mounts of built-in drivers. All functions block.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};

use nix::mount::{MsFlags, mount};

/// Mount options that are flags of a mount, and not settings of its file system.
const FLAGS: &[(&str, MsFlags)] = &[
    ("defaults", MsFlags::empty()),
    ("noatime", MsFlags::MS_NOATIME),
    ("nodev", MsFlags::MS_NODEV),
    ("nodiratime", MsFlags::MS_NODIRATIME),
    ("noexec", MsFlags::MS_NOEXEC),
    ("nosuid", MsFlags::MS_NOSUID),
    ("relatime", MsFlags::MS_RELATIME),
    ("ro", MsFlags::MS_RDONLY),
    ("rw", MsFlags::empty()),
    ("strictatime", MsFlags::MS_STRICTATIME),
];

/// Splits the `mountOptions` of a volume into the flags and the data of mount(2).
pub(crate) fn parse_options(options: &[String]) -> (MsFlags, String) {
    let mut flags = MsFlags::empty();
    let mut data = Vec::new();
    for option in options.iter().flat_map(|option| option.split(',')) {
        match FLAGS.iter().find(|(name, _)| *name == option) {
            Some((_, flag)) => flags |= *flag,
            None => data.push(option),
        }
    }
    (flags, data.join(","))
}

/// Creates `target` and bind-mounts a directory or device there, unless that was done before.
/// Applies the flags among the `options`.
pub(crate) fn bind(
    source: &Path,
    target: &Path,
    options: &[String],
    read_only: bool,
) -> io::Result<()> {
    // A loop device may have got another number since the target was mounted.
    if hostfs::mounts::is_mount_point(target)?
        && fs::metadata(target)?.rdev() != fs::metadata(source)?.rdev()
    {
        hostfs::mounts::unmount(target)?;
    }

    if !hostfs::mounts::is_mount_point(target)? {
        if fs::metadata(source)?.is_dir() {
            fs::create_dir_all(target)?;
        } else {
            fs::OpenOptions::new()
                .create(true)
                .append(true)
                .open(target)?;
        }
        hostfs::mounts::bind_mount(source, target)?;
    }

    let (mut flags, _) = parse_options(options);
    if read_only {
        flags |= MsFlags::MS_RDONLY;
    }
    if flags.is_empty() {
        return Ok(());
    }

    // A remount replaces all flags, so it must repeat the restrictions of the source. statvfs(3)
    // and mount(2) use the same bits for them.
    let restrictions =
        MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    let inherited =
        MsFlags::from_bits_truncate(rustix::fs::statvfs(source)?.f_flag.bits()) & restrictions;
    let flags = flags | inherited | MsFlags::MS_REMOUNT | MsFlags::MS_BIND;
    Ok(mount(
        None::<&str>,
        target,
        None::<&str>,
        flags,
        None::<&str>,
    )?)
}

/// Returns the command that mounts a file system with the host's `mount` program, which knows its
/// helpers and options.
pub(super) fn command(
    fs_type: &str,
    source: &str,
    target: &Path,
    options: &[String],
    read_only: bool,
) -> Command {
    let mut command = Command::new("mount");
    command.args(["-t", fs_type]);
    for option in options {
        command.arg("-o").arg(option);
    }
    if read_only {
        command.args(["-o", "ro"]);
    }
    command.arg("--").arg(source).arg(target);
    command
}

/// Runs a program of the host, and returns its standard output if it succeeds.
pub(super) fn run(command: &mut Command) -> io::Result<String> {
    run_accepting(command, 0)
}

/// Like [`run`], but the exit code `accepted` also counts as a success.
pub(super) fn run_accepting(command: &mut Command, accepted: i32) -> io::Result<String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.stdin(Stdio::null()).output().map_err(|error| {
        io::Error::new(
            error.kind(),
            format!("cannot run {program}: {error}; install it on the node"),
        )
    })?;

    if output.status.success() || output.status.code() == Some(accepted) {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let message = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!(
        "{program} failed with {}: {}",
        output.status,
        message.trim()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_split_into_flags_and_data() {
        let options = ["noatime,commit=30", "rw", "nosuid", "discard"].map(String::from);
        let expected = (
            MsFlags::MS_NOATIME | MsFlags::MS_NOSUID,
            "commit=30,discard".to_owned(),
        );
        assert_eq!(parse_options(&options), expected);
    }
}
