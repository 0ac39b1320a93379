//! Tests of the image store: unpacking valid and malicious layers, loading archives, pulling from fake registries,
//! and the blob API.
//!
//! The tests need root, because layers contain owners and devices. They do not use Rust's test harness, so that they
//! can be reported as ignored without root.

#![expect(
    clippy::unwrap_used,
    reason = "clippy does not recognise tests without the test harness"
)]

#[path = "images/blobs.rs"]
mod blobs;
#[path = "images/cluster.rs"]
mod cluster;
#[path = "images/hostile_layers.rs"]
mod hostile_layers;
#[path = "images/pulls.rs"]
mod pulls;

use std::io::Write;
use std::os::unix::fs::{FileTypeExt, MetadataExt};

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cri::Image;
use image_store::*;
use jiff::Timestamp;
use oci::ARCHITECTURE;
use preconditions::ROOT;
use preconditions::harness::{self, Test, Threads};
use serde_json::{Value, json};

const TESTS: &[(&str, fn())] = &[
    (
        "files_and_directories_are_unpacked",
        files_and_directories_are_unpacked,
    ),
    (
        "digest_is_that_of_uncompressed_archive",
        digest_is_that_of_uncompressed_archive,
    ),
    (
        "paths_with_parent_dir_are_rejected",
        paths_with_parent_dir_are_rejected,
    ),
    (
        "links_cannot_lead_out_of_root",
        links_cannot_lead_out_of_root,
    ),
    (
        "whiteouts_are_converted_for_overlayfs",
        whiteouts_are_converted_for_overlayfs,
    ),
    (
        "later_entry_replaces_earlier_one",
        later_entry_replaces_earlier_one,
    ),
    (
        "fifo_without_device_numbers_is_created",
        fifo_without_device_numbers_is_created,
    ),
    (
        "blank_header_fields_count_as_zero",
        blank_header_fields_count_as_zero,
    ),
    (
        "docker_archive_can_be_loaded_found_and_removed",
        docker_archive_can_be_loaded_found_and_removed,
    ),
    (
        "shared_content_is_kept_while_any_node_uses_it",
        shared_content_is_kept_while_any_node_uses_it,
    ),
    (
        "layer_with_wrong_digest_is_rejected",
        layer_with_wrong_digest_is_rejected,
    ),
    ("self_image_is_reproducible", self_image_is_reproducible),
    (
        "self_image_is_packed_when_it_is_needed",
        self_image_is_packed_when_it_is_needed,
    ),
    (
        "images_added_by_other_processes_are_found",
        images_added_by_other_processes_are_found,
    ),
    (
        "loaded_images_are_pinned_until_replaced",
        loaded_images_are_pinned_until_replaced,
    ),
    (
        "layer_inherits_from_lower_layers",
        layer_inherits_from_lower_layers,
    ),
    (
        "replaced_layers_are_removed_with_their_image",
        replaced_layers_are_removed_with_their_image,
    ),
    ("missing_parents_are_limited", missing_parents_are_limited),
    ("size_of_headers_is_limited", size_of_headers_is_limited),
    (
        "attestations_in_archives_are_skipped",
        attestations_in_archives_are_skipped,
    ),
    (
        "pull_is_authorized_resumed_and_shared",
        pulls::pull_is_authorized_resumed_and_shared,
    ),
    (
        "nodes_with_shared_content_download_layer_once",
        pulls::nodes_with_shared_content_download_layer_once,
    ),
    (
        "registry_error_is_reported",
        pulls::registry_error_is_reported,
    ),
    (
        "password_goes_only_to_the_registry",
        pulls::password_goes_only_to_the_registry,
    ),
    (
        "registry_cannot_refer_to_a_metadata_service",
        pulls::registry_cannot_refer_to_a_metadata_service,
    ),
    (
        "registries_file_sets_mirrors_and_tls",
        pulls::registries_file_sets_mirrors_and_tls,
    ),
    (
        "endless_layers_are_stopped",
        hostile_layers::endless_layers_are_stopped,
    ),
    (
        "attributes_are_set_except_those_of_overlayfs",
        hostile_layers::attributes_are_set_except_those_of_overlayfs,
    ),
    (
        "owner_does_not_wrap_around_to_root",
        hostile_layers::owner_does_not_wrap_around_to_root,
    ),
    (
        "blobs_belong_to_a_namespace",
        blobs::blobs_belong_to_a_namespace,
    ),
    (
        "uploads_survive_a_restart_and_are_limited",
        blobs::uploads_survive_a_restart_and_are_limited,
    ),
    (
        "corrupt_copies_are_not_served",
        blobs::corrupt_copies_are_not_served,
    ),
    (
        "maintenance_removes_only_what_is_corrupt_or_expired",
        blobs::maintenance_removes_only_what_is_corrupt_or_expired,
    ),
    (
        "full_disk_refuses_writes_and_loses_nothing",
        blobs::full_disk_refuses_writes_and_loses_nothing,
    ),
    (
        "cluster_images_come_only_from_the_cluster",
        cluster::cluster_images_come_only_from_the_cluster,
    ),
    (
        "cluster_images_share_nothing_with_other_images",
        cluster::cluster_images_share_nothing_with_other_images,
    ),
    (
        "node_notices_that_a_tag_has_moved",
        cluster::node_notices_that_a_tag_has_moved,
    ),
    (
        "recreated_namespace_inherits_no_cached_image",
        cluster::recreated_namespace_inherits_no_cached_image,
    ),
    (
        "corrupt_cluster_layer_is_fetched_again",
        cluster::corrupt_cluster_layer_is_fetched_again,
    ),
    (
        "only_public_layers_are_kept_for_other_nodes",
        cluster::only_public_layers_are_kept_for_other_nodes,
    ),
    (
        "public_layers_come_from_other_nodes_if_possible",
        cluster::public_layers_come_from_other_nodes_if_possible,
    ),
    (
        "base_images_are_resolved_for_a_namespace",
        cluster::base_images_are_resolved_for_a_namespace,
    ),
    (
        "pull_onto_a_full_disk_leaves_nothing",
        cluster::pull_onto_a_full_disk_leaves_nothing,
    ),
];

static IS_DISK_FULL: AtomicBool = AtomicBool::new(false);

/// Reserves the whole disk until it is dropped.
struct FullDisk;

impl FullDisk {
    fn start() -> FullDisk {
        IS_DISK_FULL.store(true, Ordering::Relaxed);
        FullDisk
    }
}

impl Drop for FullDisk {
    fn drop(&mut self) {
        IS_DISK_FULL.store(false, Ordering::Relaxed);
    }
}

fn main() -> ExitCode {
    disk_space::set_reserve(|capacity| {
        if IS_DISK_FULL.load(Ordering::Relaxed) {
            capacity
        } else {
            Default::default()
        }
    });
    let test = |&(name, test): &(&str, fn())| {
        Test::new(name, &[ROOT], move || {
            test();
            Ok(())
        })
    };
    harness::run(Threads::One, TESTS.iter().map(test))
}

fn digest_of(bytes: &[u8]) -> String {
    oci::Digest::of(bytes).to_string()
}

struct Layer(tar::Builder<Vec<u8>>);

impl Layer {
    fn new() -> Layer {
        Layer(tar::Builder::new(Vec::new()))
    }

    fn entry(mut self, kind: tar::EntryType, path: &str, link: &str, body: &[u8]) -> Layer {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(1_000_000);
        header.set_size(body.len() as u64);
        // Write the name directly into the header, because the builder rejects malicious names.
        let name = &mut header.as_mut_bytes()[..100];
        name[..path.len()].copy_from_slice(path.as_bytes());
        header.as_mut_bytes()[157..157 + link.len()].copy_from_slice(link.as_bytes());
        header.set_cksum();
        self.0.append(&header, body).unwrap();
        self
    }

    fn file(self, path: &str, body: &str) -> Layer {
        self.entry(tar::EntryType::Regular, path, "", body.as_bytes())
    }

    fn dir(self, path: &str) -> Layer {
        self.entry(tar::EntryType::Directory, path, "", b"")
    }

    fn symlink(self, path: &str, target: &str) -> Layer {
        self.entry(tar::EntryType::Symlink, path, target, b"")
    }

    fn bytes(self) -> Vec<u8> {
        self.0.into_inner().unwrap()
    }
}

fn unpack_layer(layer: Layer) -> (tempfile::TempDir, std::io::Result<String>) {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("root")).unwrap();
    std::fs::write(dir.path().join("secret"), "untouched").unwrap();
    let outcome = unpack::unpack(layer.bytes().as_slice(), &dir.path().join("root"));
    assert_eq!(
        std::fs::read_to_string(dir.path().join("secret")).unwrap(),
        "untouched"
    );
    assert_eq!(
        std::fs::read_dir(dir.path()).unwrap().count(),
        2,
        "a file was created outside the root"
    );
    (dir, outcome)
}

fn files_and_directories_are_unpacked() {
    let layer = Layer::new()
        .dir("etc/")
        .file("etc/motd", "hello")
        .symlink("lib", "usr/lib")
        .file("lib/x", "x");
    let plain = Layer::new()
        .dir("etc/")
        .file("etc/motd", "hello")
        .symlink("lib", "usr/lib")
        .file("lib/x", "x")
        .bytes();
    let (dir, outcome) = unpack_layer(layer);
    assert_eq!(outcome.unwrap(), digest_of(&plain));
    let root = dir.path().join("root");
    assert_eq!(
        std::fs::read_to_string(root.join("etc/motd")).unwrap(),
        "hello"
    );
    assert_eq!(
        std::fs::metadata(root.join("etc")).unwrap().mtime(),
        1_000_000
    );
    assert_eq!(
        std::fs::metadata(root.join("etc/motd")).unwrap().mtime(),
        1_000_000
    );
}

fn digest_is_that_of_uncompressed_archive() {
    let plain = Layer::new().file("a", "content").bytes();
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(&plain).unwrap();
    for packed in [
        plain.clone(),
        gzip.finish().unwrap(),
        ::zstd::encode_all(plain.as_slice(), 1).unwrap(),
    ] {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(
            unpack::unpack(packed.as_slice(), dir.path()).unwrap(),
            digest_of(&plain)
        );
        assert_eq!(
            std::fs::read_to_string(dir.path().join("a")).unwrap(),
            "content"
        );
    }
}

fn paths_with_parent_dir_are_rejected() {
    for path in ["../secret", "a/../../secret", "/../secret"] {
        let (_dir, outcome) = unpack_layer(Layer::new().file(path, "overwritten"));
        assert!(outcome.is_err(), "{path}");
    }
}

fn links_cannot_lead_out_of_root() {
    let (dir, outcome) = unpack_layer(
        Layer::new()
            .symlink("up", "..")
            .file("up/secret", "overwritten"),
    );
    outcome.unwrap();
    assert_eq!(
        std::fs::read_to_string(dir.path().join("root/secret")).unwrap(),
        "overwritten"
    );
    let (_dir, outcome) = unpack_layer(
        Layer::new()
            .symlink("secret", "../secret")
            .file("secret", "overwritten"),
    );
    outcome.unwrap();
    let (_dir, outcome) = unpack_layer(
        Layer::new()
            .symlink("abs", "/")
            .symlink("abs/x", "/etc")
            .file("x/passwd", "mine"),
    );
    outcome.unwrap();
    let (_dir, outcome) = unpack_layer(
        Layer::new()
            .entry(tar::EntryType::Link, "stolen", "../secret", b"")
            .file("stolen", "overwritten"),
    );
    assert!(outcome.is_err());
    let (_dir, outcome) = unpack_layer(
        Layer::new()
            .symlink("up", "..")
            .entry(tar::EntryType::Link, "stolen", "up/secret", b"")
            .file("stolen", "x"),
    );
    assert!(outcome.is_err());
}

fn whiteouts_are_converted_for_overlayfs() {
    let (dir, outcome) = unpack_layer(
        Layer::new()
            .file("etc/.wh.gone", "")
            .dir("var/")
            .file("var/.wh..wh..opq", "")
            .file(".wh...", ""),
    );
    outcome.unwrap();
    let gone = std::fs::symlink_metadata(dir.path().join("root/etc/gone")).unwrap();
    assert!(gone.file_type().is_char_device());
    assert_eq!(gone.rdev(), 0);
    let mut value = [0u8; 8];
    let n = rustix::fs::getxattr(
        dir.path().join("root/var"),
        "trusted.overlay.opaque",
        &mut value[..],
    )
    .unwrap();
    assert_eq!(&value[..n], b"y");
}

fn later_entry_replaces_earlier_one() {
    let (dir, outcome) = unpack_layer(
        Layer::new()
            .dir("a/")
            .file("a/b", "1")
            .file("a", "2")
            .file("a", "3"),
    );
    outcome.unwrap();
    assert_eq!(
        std::fs::read_to_string(dir.path().join("root/a")).unwrap(),
        "3"
    );
}

fn fifo_without_device_numbers_is_created() {
    let (dir, outcome) = unpack_layer(Layer::new().entry(tar::EntryType::Fifo, "pipe", "", b""));
    outcome.unwrap();
    assert!(
        std::fs::symlink_metadata(dir.path().join("root/pipe"))
            .unwrap()
            .file_type()
            .is_fifo()
    );
}

fn store(dir: &Path, owner: &str) -> Arc<ImageStore> {
    ImageStore::open(ImageStoreConfig {
        content_dir: dir.to_owned(),
        namespace: owner.to_owned(),
        registries_file: dir.join("registries.yaml"),
        parallel_layers: 3,
        node_address: None,
    })
    .unwrap()
}

fn docker_archive(dir: &Path, tag: &str, body: &str) -> PathBuf {
    let layer = Layer::new().file("hello", body).bytes();
    let config = format!(
        r#"{{"architecture":"{ARCHITECTURE}","os":"linux","config":{{"Cmd":["/hello"],"User":"7"}},
            "rootfs":{{"type":"layers","diff_ids":["{}"]}}}}"#,
        digest_of(&layer)
    );
    let manifest =
        format!(r#"[{{"Config":"c.json","RepoTags":["{tag}"],"Layers":["l/layer.tar"]}}]"#);
    let archive = Layer::new()
        .file("manifest.json", &manifest)
        .file("c.json", &config)
        .dir("l/");
    let archive = archive
        .entry(tar::EntryType::Regular, "l/layer.tar", "", &layer)
        .bytes();
    let path = dir.join("image.tar");
    std::fs::write(&path, archive).unwrap();
    path
}

/// Go's `archive/tar` does the same.
fn blank_header_fields_count_as_zero() {
    for blank in [b' ', 0] {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Regular);
        header.set_mode(0o644);
        header.set_size(5);
        header.as_mut_bytes()[..5].copy_from_slice(b"blank");
        // User, group and time.
        header.as_mut_bytes()[108..124].fill(blank);
        header.as_mut_bytes()[136..148].fill(blank);
        header.set_cksum();
        let mut layer = Layer::new();
        layer.0.append(&header, &b"hello"[..]).unwrap();
        header.as_mut_bytes()[..6].copy_from_slice(b"device");
        header.set_entry_type(tar::EntryType::Char);
        header.set_size(0);
        header.as_mut_bytes()[100..108].fill(blank);
        header.as_mut_bytes()[329..345].fill(blank);
        header.set_cksum();
        layer.0.append(&header, &b""[..]).unwrap();
        let (dir, outcome) = unpack_layer(layer);
        outcome.unwrap();
        let file = dir.path().join("root/blank").metadata().unwrap();
        assert_eq!((file.uid(), file.gid(), file.mtime()), (0, 0, 0));
        let device = dir.path().join("root/device").metadata().unwrap();
        assert_eq!((device.rdev(), device.mode() & 0o7777), (0, 0));
    }
}

fn docker_archive_can_be_loaded_found_and_removed() {
    let dir = tempfile::tempdir().unwrap();
    let content = dir.path().join("content");
    let images = store(&content, "node-1");
    let loaded = images
        .load_archive(&docker_archive(dir.path(), "hello:1", "one"))
        .unwrap();
    assert_eq!(loaded[0].tags, ["docker.io/library/hello:1"]);
    assert_eq!(images.find("hello:1").unwrap().unwrap().run.user, "7");
    assert_eq!(
        images.find(&loaded[0].id).unwrap().unwrap().id,
        loaded[0].id
    );
    assert_eq!(images.find("hello:2").unwrap(), None);

    let newer = images
        .load_archive(&docker_archive(dir.path(), "hello:1", "two"))
        .unwrap();
    assert_ne!(newer[0].id, loaded[0].id);
    assert_eq!(images.find("hello:1").unwrap().unwrap().id, newer[0].id);
    assert!(images.find(&loaded[0].id).unwrap().unwrap().tags.is_empty());

    drop(images);
    let images = store(&content, "node-1");
    assert_eq!(images.list().len(), 2);
    images.remove(&loaded[0].id).unwrap();
    let layers = || std::fs::read_dir(content.join("layers")).unwrap().count();
    assert_eq!(layers(), 2, "the other image's layer and the empty one");
    images.remove("hello:1").unwrap();
    assert_eq!(layers(), 1);
}

fn shared_content_is_kept_while_any_node_uses_it() {
    let dir = tempfile::tempdir().unwrap();
    let content = dir.path().join("content");
    let one = store(&content, "node-1");
    let two = store(&content, "node-2");
    let archive = docker_archive(dir.path(), "hello:1", "one");
    let first = one.load_archive(&archive).unwrap();
    let second = two.load_archive(&archive).unwrap();
    assert_eq!(first[0].layers, second[0].layers);
    one.remove("hello:1").unwrap();
    drop(one);
    two.mark_used(&second[0].id, Timestamp::MAX);
    assert!(
        two.layers_dir()
            .join(&second[0].layers[0])
            .join("hello")
            .exists()
    );
    two.remove("hello:1").unwrap();
    assert!(!two.layers_dir().join(&second[0].layers[0]).exists());
}

fn layer_with_wrong_digest_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let images = store(&dir.path().join("content"), "node-1");
    let valid_layer = Layer::new().file("hello", "one").bytes();
    let archive = docker_archive(dir.path(), "a:1", "one");
    assert!(images.load_archive(&archive).is_ok());
    let text = std::fs::read(&archive).unwrap();
    let claim = digest_of(&valid_layer).into_bytes();
    let at = text
        .windows(claim.len())
        .position(|window| window == claim)
        .unwrap();
    let mut forged = text.clone();
    forged[at + 10] = if forged[at + 10] == b'0' { b'1' } else { b'0' };
    std::fs::write(&archive, forged).unwrap();
    assert!(matches!(
        images.load_archive(&archive),
        Err(ImageError::Malformed(_))
    ));
    assert_eq!(
        std::fs::read_dir(dir.path().join("content/tmp"))
            .unwrap()
            .count(),
        0
    );
    let junk = dir.path().join("junk");
    std::fs::write(&junk, "not an archive").unwrap();
    assert!(images.load_archive(&junk).is_err());
}

fn images_added_by_other_processes_are_found() {
    let dir = tempfile::tempdir().unwrap();
    let content = dir.path().join("content");
    let agent = store(&content, "node-1");
    let loader = store(&content, "node-1");
    assert_eq!(agent.find("hello:1").unwrap(), None);
    loader
        .load_archive(&docker_archive(dir.path(), "hello:1", "one"))
        .unwrap();
    assert!(agent.find("hello:1").unwrap().is_some());
}

fn loaded_images_are_pinned_until_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let images = store(&dir.path().join("content"), "node-1");
    let first = images
        .load_archive(&docker_archive(dir.path(), "hello:1", "one"))
        .unwrap();
    let is_pinned = |name: &str| Image::from(&*images.find(name).unwrap().unwrap()).pinned;
    assert!(is_pinned("hello:1"));
    let archive = docker_archive(dir.path(), "hello:1", "two");
    images.load_archive(&archive).unwrap();
    assert!(is_pinned("hello:1") && !is_pinned(&first[0].id));
    images.unpin("hello:1").unwrap();
    assert!(!is_pinned("hello:1"));
    images.load_archive(&archive).unwrap();
    assert!(is_pinned("hello:1"));
}

fn self_image_is_reproducible() {
    let dir = tempfile::tempdir().unwrap();
    let one = store(&dir.path().join("a"), "n");
    let two = store(&dir.path().join("b"), "n");
    let image = SelfImage {
        reference: "orlop.dev/demo:v1".to_owned(),
        ..SelfImage::default()
    };
    let first = one.build_self_image(&image).unwrap();
    assert_eq!(first.id, two.build_self_image(&image).unwrap().id);
    assert_eq!(first.id, one.build_self_image(&image).unwrap().id);
    let labels = BTreeMap::from([("version".to_owned(), "2".to_owned())]);
    let other = SelfImage {
        reference: "orlop.dev/demo:v2".to_owned(),
        labels,
        ..SelfImage::default()
    };
    let second = one.build_self_image(&other).unwrap();
    assert_ne!(first.id, second.id);
    assert_eq!(first.layers, second.layers);
    assert!(
        one.layers_dir()
            .join(&first.layers[0])
            .join("orlop")
            .exists()
    );
}

fn self_image_is_packed_when_it_is_needed() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(dir.path(), "n");
    let name = "orlop.dev/demo:v1";
    let image = |release: &str| SelfImage {
        reference: name.to_owned(),
        arguments: vec![release.to_owned()],
        ..SelfImage::default()
    };
    store.register_self_image(image("current")).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    assert!(
        runtime
            .block_on(store.find_or_pack("orlop.dev/demo:other"))
            .unwrap()
            .is_none()
    );
    assert!(store.find(name).unwrap().is_none());

    let previous = store.build_self_image(&image("previous")).unwrap();
    let current = runtime.block_on(store.find_or_pack(name)).unwrap().unwrap();
    assert_ne!(current.id, previous.id);
    store.remove(name).unwrap();
    assert_eq!(
        runtime.block_on(store.pull(name, None)).unwrap().id,
        current.id
    );
}

fn layer_inherits_from_lower_layers() {
    let outside = tempfile::tempdir().unwrap();
    std::fs::write(outside.path().join("secret"), "").unwrap();
    let lower = Layer::new()
        .dir("a")
        .dir("a/b")
        .file("a/file", "")
        .dir("o/b")
        .dir("w/b");
    let (lower, _) = unpack_layer(lower.symlink("out", outside.path().to_str().unwrap()));
    std::os::unix::fs::chown(lower.path().join("root/a/b"), Some(7), None).unwrap();
    let apply = |layer: Layer| {
        let dir = tempfile::tempdir().unwrap();
        unpack::unpack_onto(
            layer.bytes().as_slice(),
            dir.path(),
            &[lower.path().join("root")],
        )
        .map(|_| dir)
    };
    let link = |target| Layer::new().entry(tar::EntryType::Link, "link", target, b"");
    let hiding = link("a/file")
        .file("o/.wh..wh..opq", "")
        .file(".wh.w", "")
        .dir("w");
    let upper = apply(
        hiding
            .file("a/b/x", "")
            .file("o/b/x", "")
            .file("w/b/x", "")
            .file("out/x", ""),
    )
    .unwrap();
    for (path, mode, uid) in [
        ("a/b", 0o644, 7),
        ("o/b", 0o755, 0),
        ("w/b", 0o755, 0),
        ("out", 0o755, 0),
        ("link", 0o644, 0),
    ] {
        let meta = upper.path().join(path).metadata().unwrap();
        assert_eq!((meta.mode() & 0o7777, meta.uid()), (mode, uid), "{path}");
    }
    assert!(apply(link("out/secret")).is_err());
}

fn replaced_layers_are_removed_with_their_image() {
    let dir = tempfile::tempdir().unwrap();
    let content = dir.path().join("content");
    let archive = docker_archive(dir.path(), "hello:1", "one");
    let loaded = store(&content, "n").load_archive(&archive).unwrap();
    let mounted = content.join("layers/mounted");
    std::fs::create_dir(&mounted).unwrap();
    let record = ImageRecord {
        layers: vec!["mounted".to_owned()],
        ..ImageRecord::clone(&loaded[0])
    };
    let shared = ContentStore::open(&content).unwrap();
    shared.write_record("n", &record).unwrap();
    let images = store(&content, "n");
    for _ in 0..2 {
        images.load_archive(&archive).unwrap();
        shared.collect_garbage().unwrap();
        assert!(mounted.exists());
    }
    images.remove("hello:1").unwrap();
    assert!(!mounted.exists());
}

fn missing_parents_are_limited() {
    let layer = (0..10).fold(Layer::new(), |layer, index| {
        layer.symlink(
            &index.to_string(),
            &format!("{}{}", index + 1, "/d".repeat(40)),
        )
    });
    let (_dir, outcome) = unpack_layer(layer.file("0/file", ""));
    assert!(
        outcome
            .unwrap_err()
            .to_string()
            .contains("too many missing")
    );
}

fn size_of_headers_is_limited() {
    let large = vec![b'a'; (1 << 20) + 1];
    let outcome = |kind| {
        unpack_layer(
            Layer::new()
                .dir("a")
                .entry(kind, "b", "", &large)
                .file("c", ""),
        )
        .1
    };
    outcome(tar::EntryType::Regular).unwrap();
    assert!(
        outcome(tar::EntryType::GNULongName)
            .unwrap_err()
            .to_string()
            .contains("too large")
    );
}

/// Blobs by digest.
#[derive(Default)]
struct Blobs(BTreeMap<String, Vec<u8>>);

impl Blobs {
    /// Adds a blob and returns its descriptor.
    fn add(&mut self, bytes: impl Into<Vec<u8>>) -> Value {
        let bytes = bytes.into();
        let descriptor = json!({"digest": digest_of(&bytes), "size": bytes.len()});
        self.0.insert(digest_of(&bytes), bytes);
        descriptor
    }

    fn image(&mut self, layers: &[Vec<u8>]) -> Value {
        let diff_ids: Vec<_> = layers.iter().map(|layer| digest_of(layer)).collect();
        let config = self.add(json!({"rootfs": {"diff_ids": diff_ids}}).to_string());
        let layers: Vec<_> = layers.iter().map(|layer| self.add(layer.clone())).collect();
        self.add(json!({"schemaVersion": 2, "config": config, "layers": layers}).to_string())
    }
}

fn attestations_in_archives_are_skipped() {
    let index = |manifests: Value| json!({"schemaVersion": 2, "manifests": manifests}).to_string();
    let mut blobs = Blobs::default();
    let image = blobs.image(&[Layer::new().file("a", "").bytes()]);
    let missing =
        json!({"digest": digest_of(b""), "platform": {"os": "unknown", "architecture": "unknown"}});
    let statement = json!({"digest": digest_of(b""), "mediaType": "application/vnd.in-toto+json"});
    let attestation = json!({"schemaVersion": 2, "config": blobs.add("{}"), "layers": [statement]});
    let attestation = blobs.add(attestation.to_string());
    let inner = blobs.add(index(json!([missing, image])));
    let outer = blobs.add(index(json!([inner])));
    let named = |name| json!({"digest": outer["digest"], "annotations": {"org.opencontainers.image.ref.name": name}});
    let mut archive = Layer::new().file(
        "index.json",
        &index(json!([attestation, missing, named("a:1"), named("ab:1")])),
    );
    for (digest, bytes) in &blobs.0 {
        archive = archive.entry(
            tar::EntryType::Regular,
            &format!("blobs/{}", digest.replace(':', "/")),
            "",
            bytes,
        );
    }
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("image.tar"), archive.bytes()).unwrap();
    let images = store(&dir.path().join("content"), "n");
    images.load_archive(&dir.path().join("image.tar")).unwrap();
    assert_eq!(images.list().len(), 1);
    for name in ["a", "ab"] {
        let expected = format!(
            "docker.io/library/{name}@{}",
            outer["digest"].as_str().unwrap()
        );
        assert_eq!(
            images.list()[0].status(&format!("{name}:1")).digests[0],
            expected
        );
    }
}
