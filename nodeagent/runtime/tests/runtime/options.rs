//! Tests of what Docker's containers have: process options, volumes filled from an image, and 127.0.0.11.

use std::fs::{self, Permissions};
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use cri::*;
use futures::FutureExt;
use image_store::ImageRecord;
use preconditions::timeouts::scaled;

use super::fixture::{
    Outcome, RuntimeFixture, Test, check_contains, check_equal, exec_workload, start, wait_for_exit,
};

/// Returns all tests with their names.
pub fn all() -> Vec<(&'static str, Test)> {
    vec![
        ("options_reach_the_process", |w| process(w).boxed_local()),
        ("options_redirect_the_dns_address_of_docker", |w| {
            docker_dns(w).boxed_local()
        }),
        ("seed_fills_a_volume_once", |w| {
            async { seed_once(w).await.map_err(text) }.boxed_local()
        }),
        ("seed_survives_crashes_and_symlinks", |w| {
            async { seed_safely(w).await.map_err(text) }.boxed_local()
        }),
    ]
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

/// Adds an image with the user `web`, who owns `/data` and `/empty`. Returns its id.
fn add_image(fixture: &RuntimeFixture) -> io::Result<String> {
    let store = fixture.nodes[0].images();
    let id = format!("sha256:{:064}", 2);
    let mut record = ImageRecord {
        id,
        tags: Vec::new(),
        ..ImageRecord::clone(&store.list()[0])
    };
    let layer = format!("{:032}", 2);
    let top = store.layers_dir().join(&layer);
    record.layers.push(layer);
    for dir in ["etc", "data/sub", "empty"] {
        fs::create_dir_all(top.join(dir))?;
    }
    fs::write(top.join("etc/passwd"), "web:x:101:102::/:/bin/sh\n")?;
    fs::write(top.join("etc/group"), "audio:x:29:\n")?;
    fs::write(top.join("data/sub/file"), "seed")?;
    for path in ["data", "data/sub/file", "empty"] {
        chown(top.join(path), Some(101), Some(102))?;
        fs::set_permissions(top.join(path), Permissions::from_mode(0o750))?;
    }
    symlink("/etc/passwd", top.join("data/link"))?;
    symlink("/data", top.join("alias"))?;
    symlink(fixture.dir.path(), top.join("host"))?;
    Ok(store
        .import_from_node(&record)
        .map_err(io::Error::other)?
        .id
        .clone())
}

async fn process(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let image_id = add_image(fixture).map_err(text)?;
    for share_process_namespace in [false, true] {
        let mut config = ContainerConfig {
            image_id: image_id.clone(),
            ..fixture.container(&["sleep"])
        };
        config.resources.pids_limit = Some(23);
        config.process = ProcessOptions {
            user: Some("web".to_owned()),
            groups: vec!["audio".to_owned()],
            rlimits: [(
                "nofile".to_owned(),
                Rlimit {
                    soft: 123,
                    hard: 456,
                },
            )]
            .into(),
            stop_signal: Some(libc::SIGUSR1),
            init: true,
            foreground: false,
            single_process_oom_kill: false,
        };
        let (_, id) = start(
            node,
            SandboxConfig {
                share_process_namespace,
                ..fixture.pod()
            },
            config,
        )
        .await?;
        // The limit is in the first file with cgroup v2, and in the second with v1.
        let show = "show /proc/self/status /proc/self/limits /sys/fs/cgroup/pids.max /sys/fs/cgroup/pids/pids.max";
        let shown = exec_workload(node, &id, &Vec::from_iter(show.split(' '))).await?;
        let shown = Vec::from_iter(shown.split_whitespace()).join(" ") + " ";
        for part in [
            "Uid: 101 ",
            "Gid: 102 ",
            "Groups: 29 102 ",
            "Max open files 123 456 ",
            " 23 ",
        ] {
            check_contains("process", &shown, part)?;
        }
        // Without a handler, process 1 would ignore the signal.
        node.stop_container(&id, scaled(Duration::from_secs(20)))
            .await
            .map_err(text)?;
        let state = wait_for_exit(node, &id).await?.state;
        let is_forwarded = matches!(state, ContainerState::Exited { exit_code: 138, .. });
        check_equal(
            &format!("stopped by SIGUSR1: {state:?}"),
            is_forwarded,
            true,
        )?;
    }
    let mut missing = ContainerConfig {
        command: vec!["/missing".into()],
        ..fixture.container(&[])
    };
    missing.process.init = true;
    check_contains(
        "error",
        &start(node, fixture.pod(), missing)
            .await
            .err()
            .unwrap_or_default(),
        "/missing",
    )
}

async fn docker_dns(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let (server, _) = start(node, fixture.pod(), fixture.container(&["serve", "53"])).await?;
    let Some(IpAddr::V4(address)) = server.ips.first() else {
        return Err("no IPv4 address".to_owned());
    };
    let pod = SandboxConfig {
        docker_dns: Some(*address),
        ..fixture.pod()
    };
    let (_, id) = start(node, pod, fixture.container(&["serve", "80"])).await?;
    for address in ["127.0.0.11:53", "127.0.0.1:80"] {
        check_contains(
            address,
            &exec_workload(node, &id, &["fetch", address]).await?,
            "hello",
        )?;
    }
    Ok(())
}

/// A volume, and the image from which it is filled.
struct Volume<'a> {
    fixture: &'a RuntimeFixture,
    image: &'a str,
    root: PathBuf,
}

impl<'a> Volume<'a> {
    /// Creates a volume that looks like a new ext4 file system.
    fn new(fixture: &'a RuntimeFixture, image: &'a str, name: &str) -> io::Result<Self> {
        let root = fixture.dir.path().join(name);
        fs::create_dir_all(root.join("lost+found"))?;
        Ok(Volume {
            fixture,
            image,
            root,
        })
    }

    async fn fill(&self, path: &str) -> io::Result<bool> {
        let image = self.image.to_owned();
        let target = self.root.clone();
        let seed = VolumeSeed {
            image,
            path: path.into(),
            required: false,
            target,
            fs_group: None,
        };
        self.fixture.nodes[0]
            .seed_volume(seed)
            .await
            .map_err(io::Error::other)
    }

    fn entries(&self) -> io::Result<String> {
        let names = fs::read_dir(&self.root)?
            .flatten()
            .map(|it| it.file_name().display().to_string());
        let mut names = Vec::from_iter(names);
        names.sort();
        Ok(names.join(" "))
    }
}

fn owner_and_mode(path: &Path) -> io::Result<String> {
    path.metadata()
        .map(|meta| format!("{}:{} {:o}", meta.uid(), meta.gid(), meta.mode() & 0o7777))
}

async fn seed_once(fixture: &RuntimeFixture) -> io::Result<()> {
    let image = add_image(fixture)?;
    let volume = Volume::new(fixture, &image, "shared")?;
    let (first, second) = futures::try_join!(volume.fill("/alias"), volume.fill("/data"))?;
    assert!(first != second, "exactly one of two containers fills it");
    assert_eq!(volume.entries()?, "link sub");
    assert_eq!(fs::read_to_string(volume.root.join("sub/file"))?, "seed");
    assert_eq!(
        fs::read_link(volume.root.join("link"))?,
        Path::new("/etc/passwd")
    );
    for path in ["", "sub/file"] {
        assert_eq!(owner_and_mode(&volume.root.join(path))?, "101:102 750");
    }
    fs::remove_file(volume.root.join("link"))?;
    assert!(!volume.fill("/data").await?);
    assert_eq!(volume.entries()?, "sub");

    let volume = Volume::new(fixture, &image, "database")?;
    // The second directory is missing in the image, and must not be that of the host.
    for path in ["/empty", "/host"] {
        assert!(!volume.fill(path).await?);
        assert_eq!(
            (&*volume.entries()?, &*owner_and_mode(&volume.root)?),
            ("", "101:102 750")
        );
    }
    Ok(())
}

async fn seed_safely(fixture: &RuntimeFixture) -> io::Result<()> {
    let image = add_image(fixture)?;
    for (state, expected) in [("partial", "link sub"), ("complete", "left")] {
        let volume = Volume::new(fixture, &image, state)?;
        fs::remove_dir(volume.root.join("lost+found"))?;
        fs::write(volume.root.join(".orlop-seed.lock"), "")?;
        fs::create_dir_all(volume.root.join(format!(".orlop-seed.{state}/left")))?;
        assert!(volume.fill("/data").await?);
        assert_eq!(volume.entries()?, expected);
    }
    let outside = Volume::new(fixture, &image, "outside")?;
    let before = owner_and_mode(&outside.root)?;
    for name in ["lock", "partial", "complete"] {
        let volume = Volume::new(fixture, &image, &format!("linked-{name}"))?;
        symlink(
            &outside.root,
            volume.root.join(format!(".orlop-seed.{name}")),
        )?;
        // It may fail, as long as it stays in the volume.
        let _ = volume.fill("/data").await;
        assert_eq!(
            (&*outside.entries()?, &owner_and_mode(&outside.root)?),
            ("lost+found", &before)
        );
    }
    Ok(())
}
