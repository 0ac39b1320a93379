//! Driver of `nfs` volumes. As with the kubelet, the node needs `mount.nfs`.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use nix::sched::{CloneFlags, setns};
use nodeagent_core::volume::policy::{DriverPolicy, FsGroupPolicy};

use super::driver::{DriverError, DriverFuture, NodeDriver, Request, blocking};
use super::mount;

pub(super) struct NfsDriver {
    /// Network namespace from which the server is reached. `None` means the agent's own namespace.
    pub(super) netns: Option<PathBuf>,
    /// Whether to refuse all mounts. A test restore sets this, because the original cluster may
    /// still use the same directories.
    pub(super) denies_egress: bool,
}

impl NodeDriver for NfsDriver {
    fn policy(&self) -> Option<DriverPolicy> {
        Some(DriverPolicy {
            inline: true,
            fs_group: FsGroupPolicy::None,
            ..DriverPolicy::BUILT_IN
        })
    }

    fn publish<'a>(&'a self, request: &'a Request) -> DriverFuture<'a, ()> {
        let mut command = command(request);
        let target = request.target.clone();
        let netns = self.netns.clone();
        let is_block = request.volume.is_block;
        let denies_egress = self.denies_egress;

        blocking(&request.target, move || {
            if denies_egress {
                let message =
                    "a test restore mounts no nfs volumes; restore it with --allow-egress";
                return Err(DriverError::Failed(message.to_owned()));
            }
            if is_block {
                return Err(DriverError::Failed(
                    "nfs does not support volumeMode Block".to_owned(),
                ));
            }
            if hostfs::mounts::is_mount_point(&target)? {
                return Ok(());
            }

            fs::create_dir_all(&target)?;
            if let Some(netns) = netns.map(File::open).transpose()? {
                // SAFETY: one system call, with a descriptor that the closure owns.
                unsafe { command.pre_exec(move || Ok(setns(&netns, CloneFlags::CLONE_NEWNET)?)) };
            }
            mount::run(&mut command)?;
            Ok(())
        })
    }
}

/// Returns the `mount` command for a request.
fn command(Request { volume, target, .. }: &Request) -> Command {
    let server = volume.attribute("server");
    let path = volume.attribute("path");
    let is_ipv6 = server.parse::<std::net::Ipv6Addr>().is_ok();
    let source = if is_ipv6 {
        format!("[{server}]:{path}")
    } else {
        format!("{server}:{path}")
    };
    mount::command(
        "nfs",
        &source,
        target,
        &volume.mount_options,
        volume.read_only,
    )
}

#[cfg(test)]
mod tests {
    use nodeagent_core::volume::spec::VolumeSpec;

    use super::*;

    #[test]
    fn server_cannot_become_an_option() {
        let arguments = |server: &str| {
            let volume = VolumeSpec {
                attributes: [
                    ("server".into(), server.into()),
                    ("path".into(), "/x".into()),
                ]
                .into(),
                mount_options: vec!["vers=4.1".into()],
                read_only: true,
                ..VolumeSpec::default()
            };
            let command = command(&Request {
                volume,
                target: "/t".into(),
                ..Request::default()
            });
            command
                .get_args()
                .map(|argument| argument.to_string_lossy())
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(
            arguments("fd00::1"),
            "-t nfs -o vers=4.1 -o ro -- [fd00::1]:/x /t"
        );
        assert!(arguments("--bind").ends_with(" -- --bind:/x /t"));
    }
}
