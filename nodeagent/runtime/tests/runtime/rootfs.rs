//! Tests of what a container gets from its image and its sandbox: layers, mount points, volumes and defaults.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{chown, symlink};
use std::path::Path;

use cri::*;
use futures::FutureExt;
use image_store::ImageRecord;

use super::fixture::{
    Outcome, RuntimeFixture, Test, check_contains, check_equal, exec_workload, start,
};

/// Returns all tests with their names.
pub fn all() -> Vec<(&'static str, Test)> {
    vec![
        ("rootfs_has_layers_and_volumes_of_images", |w| {
            images(w).boxed_local()
        }),
        ("rootfs_outlasts_a_concurrent_image_removal", |w| {
            concurrent_removal(w).boxed_local()
        }),
        ("rootfs_errors_name_path_and_cause", |w| {
            errors(w).boxed_local()
        }),
        ("process_gets_low_ports_ping_and_raw_bytes", |w| {
            process(w).boxed_local()
        }),
    ]
}

/// The host's user namespace, and one of the pod.
const USER_NAMESPACES: [Option<IdMapping>; 2] = [
    None,
    Some(IdMapping {
        host_id: 0x7000_0000,
    }),
];

/// Adds an image with 500 layers, the lowest of which has the workload. Returns its id.
fn add_image(fixture: &RuntimeFixture) -> io::Result<String> {
    let store = fixture.nodes[0].images();
    let mut record = ImageRecord {
        id: format!("sha256:{:064}", 1),
        tags: Vec::new(),
        ..ImageRecord::clone(&store.list()[0])
    };
    for number in 1..500 {
        record.layers.push(format!("{number:032}"));
        std::fs::create_dir(store.layers_dir().join(&record.layers[number]))?;
    }
    let top = store.layers_dir().join(&record.layers[499]);
    std::fs::create_dir(top.join("data"))?;
    std::fs::write(top.join("data/seed"), "seed")?;
    chown(top.join("data/seed"), Some(7), Some(8))?;
    symlink("../no/where", top.join("dangling"))?;
    symlink("/data/seed", top.join("data/link"))?;
    symlink(fixture.dir.path(), top.join("host"))?;
    record.run.volumes = ["/data", "/new", "/host", "/", "/proc/sys", "/orlop"]
        .map(|path| (path.into(), ().into()))
        .into();
    Ok(store
        .import_from_node(&record)
        .map_err(io::Error::other)?
        .id
        .clone())
}

fn mount(source: &Path, target: &str) -> Mount {
    Mount {
        host_path: source.into(),
        image: None,
        container_path: target.into(),
        read_only: true,
        options: Vec::new(),
        propagation: MountPropagation::None,
    }
}

fn image_mount(image: &str, sub_path: &str, target: &str) -> Mount {
    let image = Some(ImageMount {
        reference: image.into(),
        sub_path: sub_path.into(),
    });
    Mount {
        image,
        ..mount(Path::new(""), target)
    }
}

async fn images(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let image = add_image(fixture).map_err(|error| error.to_string())?;
    for user_namespace in USER_NAMESPACES {
        let mut config = ContainerConfig {
            image_id: image.clone(),
            ..fixture.container(&["sleep"])
        };
        config.security.read_only_root = true;
        config.mounts = vec![
            image_mount(&image, "data/link", "/dangling"),
            image_mount(&fixture.image, "", "/data/image"),
        ];
        let (_, id) = start(
            node,
            SandboxConfig {
                user_namespace,
                ..fixture.pod()
            },
            config,
        )
        .await?;
        for (command, expected) in [
            ("show /data/link /no/where", "seedseed"),
            (
                "owner /data/seed /dangling /new /data/image/orlop",
                "7:8\n7:8\n0:0\n0:0\n",
            ),
            ("write /data/seed changed", ""),
            ("write /new/file text", ""),
            ("read-only /data/image", "true\n"),
            ("read-only /orlop", "true\n"),
            ("list /host", ""),
        ] {
            let args: Vec<&str> = command.split(' ').collect();
            check_equal(
                command,
                exec_workload(node, &id, &args).await?.as_str(),
                expected,
            )?;
        }
    }
    check_equal(
        "the image of a volume is kept",
        node.remove_image(&fixture.image).await.is_err(),
        true,
    )
}

async fn concurrent_removal(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    let image = add_image(fixture).map_err(|error| error.to_string())?;
    let config = ContainerConfig {
        image_id: image.clone(),
        ..fixture.container(&["sleep"])
    };
    let (sandbox, _) = start(node, fixture.pod(), fixture.container(&["sleep"])).await?;

    // The removal begins when the creation has found the image, and writes its files.
    let creation = node.create_container(&sandbox.id, config);
    let (created, removed) = futures::future::join(creation, node.remove_image(&image)).await;

    let id = created.map_err(|error| error.to_string())?;
    node.start_container(&id)
        .await
        .map_err(|error| error.to_string())?;
    check_equal("the image is kept", removed.is_err(), true)
}

async fn errors(fixture: &mut RuntimeFixture) -> Outcome {
    let dir = fixture.dir.path();
    for (mounts, path, cause) in [
        (
            vec![mount(&dir.join("missing"), "/v")],
            "missing at /v",
            "No such file",
        ),
        (
            vec![image_mount(&fixture.image, "missing", "/v")],
            "subPath missing",
            "No such file",
        ),
        (
            vec![mount(dir, "/v"), mount(dir, "/v/inner")],
            "/v/inner",
            "Read-only file system",
        ),
    ] {
        let config = ContainerConfig {
            mounts,
            ..fixture.container(&["sleep"])
        };
        let error = start(&fixture.nodes[0], fixture.pod(), config)
            .await
            .err()
            .unwrap_or_default();
        check_contains("error", &error, path)?;
        check_contains("error", &error, cause)?;
    }
    Ok(())
}

async fn process(fixture: &mut RuntimeFixture) -> Outcome {
    let node = &fixture.nodes[0];
    for user_namespace in USER_NAMESPACES {
        let mut config = fixture.container(&["sleep"]);
        (config.security.run_as_user, config.security.run_as_group) = (Some(1000), Some(1000));
        config.env = vec![("RAW".to_owned(), OsString::from_vec(vec![97, 255]))];
        let (_, id) = start(
            node,
            SandboxConfig {
                user_namespace,
                ..fixture.pod()
            },
            config,
        )
        .await?;
        for call in ["ping", "port-80"] {
            check_equal(
                call,
                exec_workload(node, &id, &["call", call]).await?.trim(),
                "0",
            )?;
        }
        check_equal(
            "variable",
            exec_workload(node, &id, &["bytes", "RAW"]).await?.trim(),
            "[97, 255]",
        )?;
    }
    Ok(())
}
