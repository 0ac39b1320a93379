//! Tests with real loop devices. They need root.

use std::collections::BTreeMap;
use std::io::Write;
use std::os::unix::fs::FileExt;

use tempfile::TempDir;

use super::*;
use crate::ext4::tests::{IDENTITY, check};

pub(super) const MIB: u64 = 1 << 20;

/// Devices and inodes of the files that a test keeps attached while it expects `ResourceBusy`.
static IN_USE: parking_lot::Mutex<Vec<(u64, u64)>> = parking_lot::Mutex::new(Vec::new());

/// Returns the attempts to lock a file. On a busy host, the kernel can take longer to detach it than an agent waits
/// before it tries again.
pub(super) fn lock_attempts(file: &File, usual: u32) -> u32 {
    let metadata = file.metadata().unwrap();
    if IN_USE.lock().contains(&(metadata.dev(), metadata.ino())) {
        1
    } else {
        usual * 24
    }
}

/// Bytes that the last round of a copy has read, by the inode of the file of the volume.
pub(super) static LAST_ROUNDS: parking_lot::Mutex<BTreeMap<u64, u64>> =
    parking_lot::Mutex::new(BTreeMap::new());

/// Volume in a temporary directory.
pub(super) struct Fixture {
    pub volume: LoopVolume,
    pub mount_point: PathBuf,
    pub node_dir: TempDir,
}

impl Fixture {
    pub fn new(content: Content, mib: u64) -> Self {
        // Mounts are private to this thread, so that no mount namespace that another test creates gets a copy.
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
        nix::mount::mount(
            None::<&str>,
            "/",
            None::<&str>,
            MsFlags::MS_REC | MsFlags::MS_PRIVATE,
            None::<&str>,
        )
        .unwrap();
        let node_dir = tempfile::tempdir().unwrap();
        let mount_point = node_dir.path().join("mount");
        fs::create_dir(&mount_point).unwrap();
        let volume = LoopVolume::new(node_dir.path(), "pvc-1", content).unwrap();
        volume.create(mib * MIB, &IDENTITY).unwrap();
        Self {
            volume,
            mount_point,
            node_dir,
        }
    }

    pub fn mount(&self) {
        self.volume
            .mount(&self.mount_point, MsFlags::empty(), "")
            .unwrap();
    }

    /// Releases the volume, and waits until the kernel has detached it.
    pub fn release(&self) {
        self.volume.release(Some(&self.mount_point)).unwrap();
        lock(self.volume.open().unwrap()).unwrap();
    }

    /// Checks that an operation is refused because the volume is in use.
    pub fn assert_busy<T: std::fmt::Debug>(&self, operation: impl FnOnce() -> io::Result<T>) {
        let metadata = fs::metadata(self.volume.path()).unwrap();
        let file = (metadata.dev(), metadata.ino());
        IN_USE.lock().push(file);
        let result = operation();
        IN_USE.lock().retain(|other| *other != file);
        assert_eq!(result.unwrap_err().kind(), ErrorKind::ResourceBusy);
    }

    /// Writes a file until the volume is full, and returns its size in MiB.
    pub fn fill(&self, name: &str) -> u64 {
        let mut file = File::create(self.mount_point.join(name)).unwrap();
        let error = std::iter::repeat_with(|| file.write_all(&[1; 1 << 16]))
            .find_map(Result::err)
            .unwrap();
        assert_eq!(error.kind(), ErrorKind::StorageFull);
        file.sync_all().unwrap();
        file.metadata().unwrap().len() / MIB
    }

    /// Returns how much was copied while writers waited. Unlike a duration, it does not depend on the load of the host.
    pub fn last_round_bytes(&self) -> u64 {
        LAST_ROUNDS.lock()[&fs::metadata(self.volume.path()).unwrap().ino()]
    }

    fn is_fully_allocated(&self) -> bool {
        let metadata = fs::metadata(self.volume.path()).unwrap();
        metadata.blocks() * 512 >= metadata.len()
    }
}

/// Size of the file of [`while_writing`].
pub(super) const BUSY_BYTES: u64 = 32 * MIB;

/// Runs `work` while a thread keeps writing the numbers 1, 2, ... to scattered blocks of the file `busy`.
pub(super) fn while_writing<T>(fixture: &Fixture, work: impl FnOnce() -> T) -> T {
    let mut file = File::create(fixture.mount_point.join("busy")).unwrap();
    file.write_all(&vec![0xFF; BUSY_BYTES as usize]).unwrap();
    let (running, ended) = std::sync::mpsc::channel::<()>();
    let writer = std::thread::spawn(move || {
        for number in 1_u64.. {
            file.write_all_at(&number.to_le_bytes(), busy_offset(number))
                .unwrap();
            if ended.recv_timeout(Duration::from_millis(5))
                != Err(std::sync::mpsc::RecvTimeoutError::Timeout)
            {
                break;
            }
        }
    });
    std::thread::sleep(Duration::from_millis(50));
    let result = work();
    drop(running);
    writer.join().unwrap();
    result
}

fn busy_offset(number: u64) -> u64 {
    number * 7919 * 4096 % BUSY_BYTES
}

/// Checks that a copy of the file of [`while_writing`] has all writes up to some number, and no other.
pub(super) fn assert_one_point_in_time(data: &[u8]) {
    let numbers = data
        .chunks(4096)
        .map(|block| u64::from_le_bytes(block[..8].try_into().unwrap()));
    let last = numbers.filter(|number| *number != u64::MAX).max().unwrap();
    let mut expected = vec![0xFF; BUSY_BYTES as usize];
    for number in 1..=last {
        expected[busy_offset(number) as usize..][..8].copy_from_slice(&number.to_le_bytes());
    }
    assert!(data == expected);
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.volume.release(Some(&self.mount_point)).unwrap();
    }
}

#[test]
#[ignore = "needs root, loop devices, e2fsck"]
fn file_system_is_limited_to_its_size_and_grows_between_mounts() {
    let fixture = Fixture::new(Content::Ext4, 32);
    fixture.mount();
    fixture.mount();
    assert_eq!(fs::read_dir(&fixture.mount_point).unwrap().count(), 0);
    fs::write(fixture.mount_point.join("kept"), "data").unwrap();
    assert!((24..32).contains(&fixture.fill("first")));
    fixture.volume.extend(140 * MIB).unwrap();
    fixture.release();

    fixture.volume.create(32 * MIB, &IDENTITY).unwrap();
    fixture.mount();
    fixture.volume.expand(&fixture.mount_point).unwrap();
    assert_eq!(
        fs::read_to_string(fixture.mount_point.join("kept")).unwrap(),
        "data"
    );
    assert!((94..108).contains(&fixture.fill("second")));
    fixture.release();
    assert!(fixture.is_fully_allocated());
    assert_eq!(check(fixture.volume.path(), &[]), 140);
}

#[test]
#[ignore = "needs root, loop devices, e2fsck"]
fn mounted_file_system_grows_if_the_kernel_permits_it() {
    const CAP_SYS_RESOURCE: u32 = 24;
    let fixture = Fixture::new(Content::Ext4, 16);
    let is_permitted =
        rustix::thread::capabilities(None).unwrap().effective.bits() & (1 << CAP_SYS_RESOURCE) != 0;
    fixture.mount();
    fixture.volume.extend(300 * MIB).unwrap();
    let expanded = fixture
        .volume
        .expand(&fixture.mount_point)
        .map_err(|error| error.kind());
    assert_eq!(
        expanded,
        if is_permitted {
            Ok(())
        } else {
            Err(ErrorKind::PermissionDenied)
        }
    );
    assert!(fixture.is_fully_allocated());
    fixture.release();
    assert_eq!(
        check(fixture.volume.path(), &[]),
        if is_permitted { 300 } else { 16 }
    );

    fixture.volume.extend(400 * MIB).unwrap();
    fixture.mount();
    fixture.release();
    assert_eq!(check(fixture.volume.path(), &[]), 400);
}

#[test]
#[ignore = "needs root, loop devices, e2fsck"]
fn synced_data_survives_a_power_failure() {
    let fixture = Fixture::new(Content::Ext4, 16);
    fixture.mount();
    let mut file = File::create(fixture.mount_point.join("log")).unwrap();
    file.write_all(b"committed")
        .and_then(|()| file.sync_all())
        .unwrap();
    drop(file);
    let disk = fs::read(fixture.volume.path()).unwrap();
    fixture.release();
    fs::write(fixture.volume.path(), disk).unwrap();

    fixture.volume.extend(32 * MIB).unwrap();
    fixture.mount();
    assert_eq!(
        fs::read_to_string(fixture.mount_point.join("log")).unwrap(),
        "committed"
    );
    fixture.release();
    check(fixture.volume.path(), &[]);
}

#[test]
#[ignore = "needs root, loop devices"]
fn user_of_a_block_volume_can_neither_detach_nor_discard_it() {
    let fixture = Fixture::new(Content::Block, 16);
    let path = fixture.volume.attach_block().unwrap();
    let queue = Path::new("/sys/block")
        .join(path.file_name().unwrap())
        .join("queue");
    assert_eq!(
        fs::read_to_string(queue.join("discard_max_bytes")).unwrap(),
        "0\n"
    );
    LoopDevice::find(fixture.volume.path())
        .unwrap()
        .unwrap()
        .detach()
        .unwrap();
    assert_eq!(
        LoopDevice::find(fixture.volume.path())
            .unwrap()
            .unwrap()
            .path(),
        path
    );
    assert_eq!(fixture.volume.attach_block().unwrap(), path);

    fixture.volume.extend(20 * MIB).unwrap();
    fixture.volume.expand(&path).unwrap();
    let device = File::options().write(true).open(&path).unwrap();
    device
        .write_all_at(b"end", 20 * MIB - 3)
        .and_then(|()| device.sync_all())
        .unwrap();
    drop(device);
    fixture.release();
    assert!(fs::read(fixture.volume.path()).unwrap().ends_with(b"end"));
}

#[test]
#[ignore = "needs root, loop devices, e2fsck"]
fn copy_has_the_files_of_its_source_and_its_own_size() {
    let mut fixture = Fixture::new(Content::Ext4, 16);
    fixture.mount();
    fs::write(fixture.mount_point.join("kept"), "data").unwrap();
    let copy = LoopVolume::new(fixture.node_dir.path(), "pvc-2", Content::Ext4).unwrap();
    fixture.assert_busy(|| copy.create_copy(20 * MIB, &fixture.volume));
    fixture.release();
    copy.create_copy(20 * MIB, &fixture.volume).unwrap();

    fixture.volume = copy;
    fixture.mount();
    assert_eq!(
        fs::read_to_string(fixture.mount_point.join("kept")).unwrap(),
        "data"
    );
    fixture.release();
    assert!(fixture.is_fully_allocated());
    assert_eq!(check(fixture.volume.path(), &[]), 20);
}

#[test]
#[ignore = "needs root, loop devices"]
fn holes_are_filled() {
    let fixture = Fixture::new(Content::Block, 16);
    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    rustix::fs::fallocate(fixture.volume.open().unwrap(), punch, MIB, MIB).unwrap();
    assert!(!fixture.is_fully_allocated());
    fixture.volume.fill_holes().unwrap();
    assert!(fixture.is_fully_allocated());
}

#[test]
#[ignore = "needs root, loop devices"]
fn block_volume_is_never_mounted() {
    let fixture = Fixture::new(Content::Block, 16);
    ext4::format(
        &fixture.volume.open().unwrap(),
        &IDENTITY,
        Layout::full(16 * MIB),
    )
    .unwrap();
    let as_ext4 = LoopVolume::new(fixture.node_dir.path(), "pvc-1", Content::Ext4).unwrap();
    for volume in [&fixture.volume, &as_ext4] {
        volume
            .mount(&fixture.mount_point, MsFlags::empty(), "")
            .unwrap_err();
    }
    as_ext4.create_copy(16 * MIB, &fixture.volume).unwrap_err();
}

#[test]
#[ignore = "needs root, loop devices"]
fn volume_is_deleted_only_when_it_is_not_in_use() {
    let fixture = Fixture::new(Content::Ext4, 16);
    fixture.mount();
    fixture.assert_busy(|| fixture.volume.delete());
    fixture.release();
    fs::write(fixture.volume.path().with_extension(PARTIAL), "").unwrap();
    assert_eq!(list(fixture.node_dir.path()).unwrap().len(), 1);
    fixture.volume.delete().unwrap();
    fixture.volume.delete().unwrap();
    assert_eq!(fs::read_dir(fixture.volume.dir()).unwrap().count(), 0);
}

#[test]
fn names_cannot_leave_the_directory() {
    for name in ["", "..", "../store", "/etc/shadow", "pvc-1.block"] {
        LoopVolume::new(Path::new("/node"), name, Content::Ext4).unwrap_err();
    }
}
