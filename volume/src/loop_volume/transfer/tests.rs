//! Tests with real loop devices. They need root.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, PermissionsExt, lchown, symlink};
use std::os::unix::net::UnixStream;
use std::ptr::null_mut;
use std::time::Duration;

use preconditions::timeouts::default_timeout;
use rustix::fs::{CWD, FallocateFlags, Mode, XattrFlags, fallocate};
use transfer::{Client, Content, Entry, FileType, Size, VolumeId};

use super::*;
use crate::ext4::tests::{IDENTITY, check};
use crate::loop_volume::Freezer;
use crate::loop_volume::tests::{
    BUSY_BYTES, Fixture, MIB, assert_one_point_in_time, while_writing,
};

const SIZE: Size = Size {
    bytes: 16 * MIB,
    journal_blocks: 0,
    blocks_per_group: 0,
    inodes_per_group: 0,
};

fn id(name: &str, content: Content) -> VolumeId {
    VolumeId {
        name: name.to_owned(),
        content,
    }
}

/// Runs a test with two connections to the node of a fixture.
fn connect(fixture: &Fixture, test: impl FnOnce(Client, Client)) {
    let freezer = Freezer::default();
    let node = Node {
        dir: fixture.node_dir.path(),
        freezer: &freezer,
        require_space: &|_| Ok(()),
        require_copy_space: &|_| Ok(()),
        check_space: &|_| Ok(()),
        new_identity: || IDENTITY,
        on_new_volume: &|| (),
    };
    std::thread::scope(|scope| {
        let [first, second] = [(); 2].map(|()| {
            let (near, far) = UnixStream::pair().unwrap();
            let node = &node;
            scope.spawn(move || serve(node, &far, &far));
            Client::new(near.try_clone().unwrap(), near)
        });
        test(first, second);
    });
}

/// Returns the metadata that a copy must have, and the data, of each file of a volume.
fn contents(client: &mut Client, volume: &VolumeId) -> Vec<(Entry, Vec<u8>)> {
    let listing = client
        .list(std::slice::from_ref(volume), default_timeout())
        .unwrap()
        .remove(0);
    let read = |(index, entry): (usize, Entry)| {
        let mut data = Vec::new();
        while (data.len() as u64) < entry.size {
            data.extend(client.read(0, index, data.len() as u64).unwrap().unwrap());
        }
        (
            Entry {
                inode: 0,
                ctime: (0, 0),
                ..entry
            },
            data,
        )
    };
    listing.entries.into_iter().enumerate().map(read).collect()
}

#[test]
#[ignore = "needs root, loop devices, e2fsck"]
fn copy_has_the_same_files_and_metadata() {
    let fixture = Fixture::new(Content::Ext4, 32);
    fixture.mount();
    let path = |name: &[u8]| fixture.mount_point.join(OsStr::from_bytes(name));
    fs::create_dir_all(path(b"a/empty")).unwrap();
    fs::write(path(b"a/file"), "data").unwrap();
    fs::write(path(b"a.\xff"), vec![7; 3 << 20]).unwrap();
    // Larger than the volume.
    File::create(path(b"sparse"))
        .unwrap()
        .write_all_at(b"end", 40 * MIB)
        .unwrap();
    fs::hard_link(path(b"a/file"), path(b"link")).unwrap();
    symlink("/etc/passwd", path(b"symlink")).unwrap();
    rustix::fs::mknodat(
        CWD,
        path(b"fifo"),
        rustix::fs::FileType::Fifo,
        Mode::RUSR,
        0,
    )
    .unwrap();
    for name in [&b""[..], b"a", b"a/file"] {
        lchown(path(name), Some(70), Some(71)).unwrap();
        fs::set_permissions(path(name), Permissions::from_mode(0o6750)).unwrap();
        rustix::fs::setxattr(path(name), "user.name", b"value", XattrFlags::empty()).unwrap();
    }
    let source = id("pvc-1", Content::Ext4);
    let target = id("copy", Content::Ext4);
    connect(&fixture, |mut first, mut second| {
        first.copy(&source, &mut second, &target).unwrap();
        let expected = contents(&mut first, &source);
        assert_eq!((expected.len(), expected[0].0.xattrs.len()), (9, 1));
        assert!(expected == contents(&mut second, &target));
        assert!(
            first
                .copy(&source, &mut second, &target)
                .unwrap_err()
                .to_string()
                .contains("already exists")
        );
    });
    check(
        &fixture.node_dir.path().join("local-volumes/copy.ext4"),
        &[],
    );
}

#[test]
#[ignore = "needs root, loop devices"]
fn changed_file_is_detected_and_then_copied_during_the_freeze() {
    let fixture = Fixture::new(Content::Ext4, 16);
    fixture.mount();
    let file = File::create(fixture.mount_point.join("file")).unwrap();
    let volumes = [id("pvc-1", Content::Ext4)];
    connect(&fixture, |mut client, _| {
        for (version, expected) in [(b"1", None), (b"2", Some(b"2".to_vec()))] {
            file.write_all_at(version, 0).unwrap();
            client.list(&volumes, default_timeout()).unwrap();
            file.write_all_at(b"x", 0).unwrap();
            assert_eq!(client.read(0, 1, 0).unwrap(), expected);
        }
    });
}

#[test]
#[ignore = "needs root, loop devices, tracefs"]
fn busy_file_is_copied_before_the_freeze() {
    let fixture = Fixture::new(Content::Ext4, 64);
    fixture.mount();
    let volume = id("pvc-1", Content::Ext4);
    connect(&fixture, |mut client, _| {
        client
            .list(std::slice::from_ref(&volume), default_timeout())
            .unwrap();
        let files = while_writing(&fixture, || contents(&mut client, &volume));
        assert_one_point_in_time(&files[1].1);
        assert!(fixture.last_round_bytes() < BUSY_BYTES / 2);
    });
}

#[test]
#[ignore = "needs root, loop devices"]
fn copy_of_a_changed_file_has_zeros_where_the_file_has_no_data() {
    let fixture = Fixture::new(Content::Ext4, 16);
    fixture.mount();
    let volume = id("pvc-1", Content::Ext4);
    let path = fixture.mount_point.join("file");
    connect(&fixture, |mut client, _| {
        client
            .list(std::slice::from_ref(&volume), default_timeout())
            .unwrap();
        let mut file = File::create(&path).unwrap();
        file.write_all(&vec![7; 5 << 20])
            .and_then(|()| file.sync_all())
            .unwrap();
        fallocate(
            &file,
            FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
            100,
            MIB,
        )
        .unwrap();
        fallocate(&file, FallocateFlags::ZERO_RANGE, 2 * MIB + 100, MIB).unwrap();
        file.set_len(4 * MIB + 100).unwrap();
        file.write_all_at(b"end", 40 * MIB).unwrap();
        assert!(contents(&mut client, &volume)[1].1 == fs::read(&path).unwrap());
    });
}

#[test]
#[ignore = "needs root, loop devices"]
fn hostile_files_are_refused() {
    let fixture = Fixture::new(Content::Ext4, 16);
    fixture.mount();
    let outside = fixture.node_dir.path().join("outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("file"), "secret").unwrap();
    fs::create_dir(fixture.mount_point.join("a")).unwrap();
    fs::write(fixture.mount_point.join("a/file"), "public").unwrap();
    let source = [id("pvc-1", Content::Ext4)];
    let target = id("copy", Content::Ext4);
    connect(&fixture, |mut client, _| {
        client.list(&source, default_timeout()).unwrap();
        fs::remove_dir_all(fixture.mount_point.join("a")).unwrap();
        symlink(&outside, fixture.mount_point.join("a")).unwrap();
        assert_eq!(client.read(0, 2, 0).unwrap(), None);
        File::create(fixture.mount_point.join("huge"))
            .unwrap()
            .set_len(1 << 40)
            .unwrap();
        assert!(
            client
                .list(&source, default_timeout())
                .unwrap_err()
                .to_string()
                .contains("sparse")
        );

        let link = client_entry(b"a", FileType::Symlink, outside.as_os_str().as_bytes());
        for path in [
            &b"a/new"[..],
            b"a",
            b"../new",
            outside.join("new").as_os_str().as_bytes(),
        ] {
            let mut upload = client.create(&target, SIZE, false).unwrap();
            upload.add(&link).unwrap();
            upload
                .add(&client_entry(path, FileType::RegularFile, b""))
                .unwrap();
            assert!(upload.commit().is_err());
        }
    });
    assert_eq!(fs::read_dir(outside).unwrap().count(), 1);
}

fn client_entry(path: &[u8], file_type: FileType, target: &[u8]) -> Entry {
    Entry {
        path: path.to_vec(),
        mode: file_type.as_raw_mode(),
        target: target.to_vec(),
        ..Entry::default()
    }
}

#[test]
#[ignore = "needs root, loop devices"]
fn incomplete_volume_leaves_no_file() {
    let fixture = Fixture::new(Content::Ext4, 16);
    connect(&fixture, |mut client, _| {
        let file = Entry {
            size: 2,
            ..client_entry(b"file", FileType::RegularFile, b"")
        };
        for is_committed in [true, false] {
            let mut upload = client
                .create(&id("copy", Content::Ext4), SIZE, false)
                .unwrap();
            upload.add(&file).unwrap();
            upload.write_all(b"1").unwrap();
            assert!(!is_committed || upload.commit().is_err());
        }
    });
    assert_eq!(fs::read_dir(fixture.volume.dir()).unwrap().count(), 1);
}

#[test]
#[ignore = "needs root, loop devices"]
fn replaced_volume_can_be_recovered() {
    let fixture = Fixture::new(Content::Ext4, 16);
    fixture.mount();
    fs::write(fixture.mount_point.join("file"), "newer").unwrap();
    fixture.release();
    let volume = id("pvc-1", Content::Ext4);
    connect(&fixture, |mut client, _| {
        client
            .create(&volume, SIZE, true)
            .unwrap()
            .commit()
            .unwrap();
        let numbers = client.replaced(&volume).unwrap();
        client.recover(&volume, numbers[0]).unwrap();
        assert_eq!(contents(&mut client, &volume)[1].1, b"newer");

        client
            .create(&volume.kept(7), SIZE, false)
            .unwrap()
            .commit()
            .unwrap();
        assert_eq!(client.replaced(&volume).unwrap()[0], 7);
    });
}

#[test]
#[ignore = "needs root, loop devices"]
fn block_volume_is_copied_only_while_it_is_not_in_use() {
    let fixture = Fixture::new(Content::Block, 16);
    fs::write(fixture.volume.attach_block().unwrap(), "sector").unwrap();
    let source = id("pvc-1", Content::Block);
    let target = id("copy", Content::Block);
    connect(&fixture, |mut first, mut second| {
        fixture.assert_busy(|| first.copy(&source, &mut second, &target));
        fixture.release();
        first.copy(&source, &mut second, &target).unwrap();
        assert!(contents(&mut second, &target)[1].1.starts_with(b"sector"));
    });
}

#[test]
#[ignore = "needs root, loop devices"]
fn copy_of_an_expanded_volume_has_as_much_space() {
    let fixture = Fixture::new(Content::Ext4, 16);
    fixture.volume.extend(256 * MIB).unwrap();
    fixture.mount();
    fixture.fill("large");
    connect(&fixture, |mut first, mut second| {
        first
            .copy(
                &id("pvc-1", Content::Ext4),
                &mut second,
                &id("copy", Content::Ext4),
            )
            .unwrap();
    });
}

#[test]
#[ignore = "needs root, loop devices"]
fn pod_cannot_delay_a_freeze_beyond_the_timeout() {
    let fixture = Fixture::new(Content::Ext4, 16);
    fixture.mount();
    let file = File::create(fixture.mount_point.join("file")).unwrap();
    let (pipe, mut sender) = std::io::pipe().unwrap();
    connect(&fixture, |mut client, _| {
        // While `splice` waits for the pipe, the kernel counts it as a write in progress.
        let writer = std::thread::spawn(move || {
            // SAFETY: both descriptors are open, and the offsets may be null.
            unsafe {
                nix::libc::splice(
                    pipe.as_raw_fd(),
                    null_mut(),
                    file.as_raw_fd(),
                    null_mut(),
                    1,
                    0,
                )
            };
            file
        });
        let list = || client.list(&[id("pvc-1", Content::Ext4)], Duration::from_millis(500));
        let error = std::iter::repeat_with(list)
            .take(1000)
            .find_map(Result::err)
            .unwrap();
        assert!(error.to_string().contains("freeze timeout"), "{error}");
        sender.write_all(b"x").unwrap();
        // Returns only if the late freeze is undone.
        writer.join().unwrap().write_all(b"y").unwrap();
    });
}
