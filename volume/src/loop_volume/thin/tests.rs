//! Tests of thin volumes on a small disk of their own. They need root.

use std::io::{ErrorKind, Write};
use std::time::Duration;

use nix::mount::MsFlags;

use super::*;
use crate::ext4::tests::{IDENTITY, check};
use crate::loop_volume::snapshot::Snapshot;
use crate::loop_volume::tests::{Fixture, MIB};
use crate::loop_volume::{Freezer, lock};

/// Thin volume of 8 GiB on a disk of 200 MiB.
struct SmallDisk {
    volume: LoopVolume,
    mount_point: std::path::PathBuf,
    disk: Fixture,
}

impl SmallDisk {
    fn new() -> Self {
        let disk = Fixture::new(Content::Ext4, 200);
        disk.mount();
        let mount_point = disk.node_dir.path().join("thin");
        fs::create_dir(&mount_point).unwrap();
        let volume = LoopVolume::new(&disk.mount_point, "pvc-thin", Content::Ext4).unwrap();
        volume.create_thin(8192 * MIB, &IDENTITY).unwrap();
        let this = Self {
            volume,
            mount_point,
            disk,
        };
        this.mount();
        this
    }

    fn mount(&self) {
        self.volume
            .mount(&self.mount_point, MsFlags::empty(), "")
            .unwrap();
    }

    fn balloon(&self) -> Balloon {
        self.volume.balloon().unwrap().unwrap()
    }

    fn allocated_mib(&self) -> u64 {
        fs::metadata(self.volume.path()).unwrap().blocks() * 512 / MIB
    }

    /// Takes all space of the disk, as another program of the host would.
    fn fill_disk(&self) {
        let file = File::create(self.disk.mount_point.join("other")).unwrap();
        rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, 200 * MIB).unwrap_err();
    }

    /// Creates directories and files until the volume is full. They must get the space that was free.
    fn fill_volume(&self) {
        let free_mib = self.balloon().usage().unwrap().free / MIB;
        let write = |number: u64| {
            let dir = self.mount_point.join(format!("dir-{number}"));
            fs::create_dir(&dir)?;
            File::create(dir.join("file"))?.write_all(&[1; 1 << 17])
        };
        let (count, error) = (0..)
            .find_map(|number| Some((number, write(number).err()?)))
            .unwrap();
        assert_eq!(error.kind(), ErrorKind::StorageFull);
        self.balloon().sync().unwrap();
        assert!(
            free_mib > 0 && count >= free_mib * 7,
            "{count} files in {free_mib} MiB"
        );
    }

    /// Unmounts the volume and checks it. Returns its size in MiB.
    fn check(&self) -> u32 {
        self.volume.release(Some(&self.mount_point)).unwrap();
        lock(self.volume.open().unwrap()).unwrap();
        check(self.volume.path(), &[])
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        self.volume.release(Some(&self.mount_point)).unwrap();
    }
}

#[test]
#[ignore = "needs root, loop devices, e2fsck"]
fn writer_gets_enospc_and_no_io_error_when_the_disk_is_full() {
    let small = SmallDisk::new();
    assert_eq!(fs::read_dir(&small.mount_point).unwrap().count(), 0);
    assert!(small.allocated_mib() <= small.volume.bytes_to_create_thin(8192 * MIB).unwrap() / MIB);
    small.balloon().deflate(8 * MIB).unwrap();
    small.fill_disk();
    assert_eq!(
        small.balloon().deflate(8 * MIB).unwrap_err().kind(),
        ErrorKind::StorageFull
    );
    small.fill_volume();
    assert_eq!(small.check(), 8192);

    small.mount();
    small.mount();
    assert_eq!(
        fs::read(small.mount_point.join("dir-9/file")).unwrap(),
        [1; 1 << 17]
    );
}

#[test]
#[ignore = "needs root, loop devices, e2fsck"]
fn deleted_data_is_neither_in_a_snapshot_nor_kept_on_the_disk() {
    let mut small = SmallDisk::new();
    fs::write(small.mount_point.join("kept"), "data").unwrap();
    fs::write(small.mount_point.join("deleted"), vec![1; 24 << 20]).unwrap();
    small.balloon().sync().unwrap();
    fs::remove_file(small.mount_point.join("deleted")).unwrap();
    assert!(snapshot::needed_bytes(&small.volume).unwrap() < 2 * MIB);
    let target = snapshot::file(&small.disk.mount_point, "snapshot-1", Content::Ext4).unwrap();
    let snapshots = [Snapshot {
        source: small.volume.clone(),
        target: target.clone(),
    }];
    snapshot::take(&snapshots, &Freezer::default(), Duration::from_secs(600)).unwrap();
    assert!(fs::metadata(target.path()).unwrap().blocks() * 512 < 2 * MIB);

    let before = small.allocated_mib();
    small.balloon().inflate(30 * MIB).unwrap();
    assert!(small.allocated_mib() <= before - 29);
    small.check();

    small.volume = LoopVolume::new(&small.disk.mount_point, "pvc-copy", Content::Ext4).unwrap();
    small.volume.create_copy(9000 * MIB, &target).unwrap();
    small.fill_disk();
    small.mount();
    assert_eq!(
        fs::read_to_string(small.mount_point.join("kept")).unwrap(),
        "data"
    );
    small.fill_volume();
    assert_eq!(small.check(), 9000);
}

#[test]
#[ignore = "needs root, loop devices, e2fsck"]
fn expanded_volume_has_no_free_block_that_is_not_allocated() {
    let small = SmallDisk::new();
    small.volume.extend(9000 * MIB).unwrap();
    if let Err(error) = small.volume.expand(&small.mount_point) {
        // The process lacks CAP_SYS_RESOURCE, or the disk has no room for a whole block group.
        assert!(
            matches!(
                error.kind(),
                ErrorKind::PermissionDenied | ErrorKind::StorageFull
            ),
            "{error}"
        );
    }
    small.check();
    small.mount();
    small.fill_disk();
    small.fill_volume();
    assert_eq!(small.check(), 9000);
}

#[test]
#[ignore = "needs root, loop devices"]
fn thin_volume_can_be_allocated_fully() {
    let mut fixture = Fixture::new(Content::Ext4, 16);
    fixture.volume = LoopVolume::new(fixture.node_dir.path(), "pvc-2", Content::Ext4).unwrap();
    fixture.volume.create_thin(128 * MIB, &IDENTITY).unwrap();
    fixture.mount();
    assert!(rustix::fs::statvfs(&fixture.mount_point).unwrap().f_ffree > 32_000);
    let balloon = fixture.volume.balloon().unwrap().unwrap();
    balloon.set_full(true).unwrap();
    balloon.inflate(50 * MIB).unwrap();
    assert!(fs::metadata(fixture.volume.path()).unwrap().blocks() * 512 >= 128 * MIB);
}
