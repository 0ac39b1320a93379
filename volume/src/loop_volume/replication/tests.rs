//! Tests with real loop devices. They need root.

mod damage;

use std::cell::Cell;
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use nix::mount::MsFlags;
use tempfile::TempDir;

use super::full_copy::Cause;
use super::*;
use crate::ext4::tests::{IDENTITY, check};
use crate::loop_volume::changes::{BLOCK, Gap};
use crate::loop_volume::tests::{Fixture, MIB};
use crate::loop_volume::{Content, Freezer, list, lock};

thread_local! {
    /// Number of crash points that this thread passes. All later ones fail.
    static STEPS: Cell<u32> = const { Cell::new(u32::MAX) };
}

pub(super) fn crash_point() -> io::Result<()> {
    STEPS.set(
        STEPS
            .get()
            .checked_sub(1)
            .ok_or_else(|| io::Error::other("crash"))?,
    );
    Ok(())
}

/// Node with the volumes `pvc-1`, `pvc-2` and so on.
struct Node {
    dir: TempDir,
    ids: Vec<VolumeId>,
    sources: Vec<Source>,
    replicas: Vec<Arc<Replica>>,
    space: AtomicU64,
    undo_limit: u64,
    steps: u32,
    /// Number of bytes after which a connection to this node breaks.
    limit: u64,
}

/// Counts the bytes that the source sends.
struct Counted(UnixStream, u64, u64);

impl Read for Counted {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl Write for Counted {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        if self.1 > self.2 {
            return Err(ErrorKind::BrokenPipe.into());
        }
        self.0
            .write(buffer)
            .inspect(|count| self.1 += *count as u64)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Receiver for Node {
    fn replica(&self, volume: &VolumeId, _: u64) -> io::Result<Arc<Replica>> {
        Ok(self.replicas[self.ids.iter().position(|id| id == volume).unwrap()].clone())
    }

    fn require_space(&self, bytes: u64) -> io::Result<()> {
        if bytes > self.space.load(Ordering::Relaxed) {
            Err(ErrorKind::StorageFull.into())
        } else {
            Ok(())
        }
    }

    fn undo_limit(&self, _: u64) -> u64 {
        self.undo_limit
    }

    fn acknowledge(&self, _: &[VolumeId]) -> bool {
        true
    }
}

impl Node {
    fn new(content: Content, count: usize) -> Self {
        // Gives this thread a mount namespace.
        Fixture::new(Content::Block, 1);
        let ids = (1..=count)
            .map(|number| VolumeId {
                name: format!("pvc-{number}"),
                content,
            })
            .collect();
        let dir = tempfile::tempdir().unwrap();
        let space = AtomicU64::new(u64::MAX);
        let mut node = Self {
            dir,
            ids,
            sources: vec![],
            replicas: vec![],
            space,
            undo_limit: u64::MAX,
            steps: u32::MAX,
            limit: u64::MAX,
        };
        node.restart();
        node
    }

    /// Returns a node with mounted volumes, and one that has their replicas.
    fn pair(content: Content, count: usize, mib: u64) -> [Self; 2] {
        let [a, b] = [(); 2].map(|()| Self::new(content, count));
        for index in 0..count {
            a.volume(index).create_thin(mib * MIB, &IDENTITY).unwrap();
            a.mount(index);
        }
        a.cut(&b).unwrap();
        [a, b]
    }

    fn restart(&mut self) {
        let dir = self.dir.path();
        self.sources = self
            .ids
            .iter()
            .map(|id| Source::open(dir, id.clone()).unwrap())
            .collect();
        self.replicas = self
            .ids
            .iter()
            .map(|id| Arc::new(Replica::new(dir, id.clone()).unwrap()))
            .collect();
    }

    fn volume(&self, index: usize) -> &LoopVolume {
        &self.sources[index].files.volume
    }

    fn image(&self, index: usize) -> &Path {
        self.sources[index].files.replica.path()
    }

    fn mount_point(&self, index: usize) -> PathBuf {
        self.dir.path().join(index.to_string())
    }

    fn mount(&self, index: usize) {
        fs::create_dir_all(self.mount_point(index)).unwrap();
        let mut mount = || match self.ids[index].content {
            Content::Ext4 => {
                self.volume(index)
                    .mount(&self.mount_point(index), MsFlags::empty(), "")
            }
            Content::Block => self.volume(index).attach_block().map(drop),
        };
        self.sources[index].around_mount(&mut mount).unwrap();
    }

    fn release(&self, index: usize) {
        let mut release = || self.volume(index).release(Some(&self.mount_point(index)));
        self.sources[index].around_release(&mut release).unwrap();
        lock(self.volume(index).open().unwrap()).unwrap();
    }

    /// Writes data that cannot be compressed to a file of a volume, or to the start of its device.
    fn write(&self, index: usize, bytes: u64) -> File {
        let path = match self.ids[index].content {
            Content::Ext4 => self.mount_point(index).join("data"),
            Content::Block => self.volume(index).attach_block().unwrap(),
        };
        let mut file = File::create(path).unwrap();
        io::copy(
            &mut File::open("/dev/urandom").unwrap().take(bytes),
            &mut file,
        )
        .unwrap();
        file.sync_all().unwrap();
        file
    }

    /// Sends a cut, and returns the number of bytes.
    fn cut(&self, to: &Self) -> io::Result<u64> {
        Self::cut_group(&Vec::from_iter(&self.sources), "peer", to)
    }

    fn cut_group(group: &[&Source], peer: &str, to: &Self) -> io::Result<u64> {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        std::thread::scope(|scope| {
            scope.spawn(move || {
                STEPS.set(to.steps);
                serve(&mut theirs, to)
            });
            let mut stream = Counted(ours, 0, to.limit);
            send_cut(
                group,
                peer,
                &mut stream,
                &Freezer::default(),
                &AtomicBool::new(false),
            )
            .map(|_| stream.1)
        })
    }

    fn is_equal(&self, to: &Self) -> bool {
        (0..self.ids.len()).all(|index| {
            fs::read(self.volume(index).path()).unwrap() == fs::read(to.image(index)).unwrap()
        })
    }

    /// Returns the cause of the last full copy that was logged since the previous call.
    fn take_logged_cause(&self) -> Option<Cause> {
        self.sources[0].full_copy_log.lock().logged_cause.take()
    }

    /// Returns whether the next cut needs no comparison.
    fn has_base(&self) -> bool {
        self.sources[0].drain().unwrap();
        !self.sources[0].changes.is_incomplete() && self.sources[0].progress.lock().base.is_some()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        (0..self.ids.len()).for_each(|index| {
            self.volume(index)
                .release(Some(&self.mount_point(index)))
                .unwrap()
        });
    }
}

#[test]
#[ignore = "needs root, loop devices, tracefs"]
fn successor_is_copied_beside_the_replica_and_replaces_it_without_a_comparison() {
    let [a, b] = Node::pair(Content::Ext4, 1, 16);
    let c = Node::new(Content::Ext4, 1);
    let source = &a.sources[0];
    source.set_successor(Some("next"), Some("peer")).unwrap();
    Node::cut_group(&[&source.for_successor("next").unwrap()], "next", &c).unwrap();

    // Only the replica gets these writes before the roles change.
    a.write(0, MIB);
    a.release(0);
    a.cut(&b).unwrap();
    assert!(a.is_equal(&b) && !a.is_equal(&c));

    source.set_successor(None, Some("next")).unwrap();
    Node::cut_group(&[source], "next", &c).unwrap();
    assert!(a.is_equal(&c) && source.for_successor("next").is_none());
    assert_eq!(a.take_logged_cause(), Some(Cause::NewReplica));
}

#[test]
#[ignore = "needs root, loop devices, e2fsck, tracefs"]
fn ordered_writer_has_no_gap_in_any_cut() {
    const SLOTS: u64 = 4;
    let place = |number: u64| ((number % 2) as usize, number / 2 % SLOTS * BLOCK);
    let [a, b] = Node::pair(Content::Ext4, 2, 16);
    let files = [0, 1].map(|index| {
        fs::write(
            a.mount_point(index).join("data"),
            vec![0; (SLOTS * BLOCK) as usize],
        )
        .unwrap();
        File::options()
            .write(true)
            .open(a.mount_point(index).join("data"))
            .unwrap()
    });
    let written = AtomicU64::new(0);
    let is_done = AtomicBool::new(false);

    let copies = std::thread::scope(|scope| {
        scope.spawn(|| {
            for number in (1u64..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                let (index, offset) = place(number);
                files[index]
                    .write_all_at(&number.to_le_bytes(), offset)
                    .unwrap();
                files[index].sync_data().unwrap();
                written.store(number, Ordering::Relaxed);
            }
        });
        let copy = |_| {
            // Other blocks make a round take as long as several writes.
            for index in 0..2 {
                fs::write(
                    a.mount_point(index).join("other"),
                    vec![1; 3 * MIB as usize / 2],
                )?;
            }
            let before = written.load(Ordering::Relaxed);
            a.cut(&b)?;
            Ok((before, [fs::read(b.image(0))?, fs::read(b.image(1))?]))
        };
        let copies: Vec<io::Result<_>> = (0..6).map(copy).collect();
        is_done.store(true, Ordering::Relaxed);
        copies
    });

    for (before, images) in copies.into_iter().map(Result::unwrap) {
        let data = images.map(|image| {
            let fixture = Fixture::new(Content::Ext4, 16);
            fs::write(fixture.volume.path(), image).unwrap();
            fixture.mount();
            let data = fs::read(fixture.mount_point.join("data")).unwrap();
            fixture.release();
            check(fixture.volume.path(), &[]);
            data
        });
        let read = |(index, offset): (usize, u64)| {
            u64::from_le_bytes(*data[index][offset as usize..].first_chunk().unwrap())
        };
        let last = (0..2 * SLOTS).map(place).map(read).max().unwrap();
        assert!(last >= before);
        for number in last.saturating_sub(2 * SLOTS) + 1..=last {
            assert_eq!(read(place(number)), number, "the last write is {last}");
        }
    }
}

#[test]
#[ignore = "needs root, loop devices, tracefs"]
fn idle_volume_sends_little_and_writes_nothing() {
    let [a, b] = Node::pair(Content::Ext4, 1, 16);
    let times = || {
        let entries = [&a, &b].map(|node| fs::read_dir(node.image(0).parent().unwrap()).unwrap());
        let mut paths: Vec<_> = entries
            .into_iter()
            .flatten()
            .map(|entry| entry.unwrap().path())
            .collect();
        paths.extend([a.volume(0).path(), b.image(0).parent().unwrap()].map(Path::to_owned));
        paths
            .iter()
            .map(|path| fs::metadata(path).unwrap().modified().unwrap())
            .collect::<Vec<_>>()
    };
    let before = times();
    let status = b.replicas[0].status().unwrap();
    assert!(a.cut(&b).unwrap() < 400);
    assert_eq!(times(), before);
    assert!(b.replicas[0].status().unwrap().cut_at > status.cut_at);
    assert!(list(b.dir.path()).unwrap().is_empty());
}

#[test]
#[ignore = "needs root, loop devices, tracefs"]
fn restarts_of_pods_and_agents_send_only_changes() {
    let [mut a, mut b] = Node::pair(Content::Ext4, 1, 16);
    assert_eq!(a.take_logged_cause(), Some(Cause::NewReplica));
    a.write(0, 4 * MIB);
    a.cut(&b).unwrap();
    assert_eq!(a.take_logged_cause(), None);

    a.release(0);
    assert!(a.has_base());
    a.mount(0);
    a.sources[0].save().unwrap();
    fs::write(a.mount_point(0).join("other"), "x").unwrap();
    rustix::fs::syncfs(File::open(a.mount_point(0)).unwrap()).unwrap();
    a.restart();
    b.restart();
    assert!(a.has_base());
    assert!(a.cut(&b).unwrap() < MIB / 4 && a.is_equal(&b));
    assert_eq!(a.take_logged_cause(), None);

    // The agent is killed.
    fs::write(a.mount_point(0).join("other"), "y").unwrap();
    a.restart();
    assert!(!a.has_base());
    assert!(a.cut(&b).unwrap() < MIB / 2 && a.is_equal(&b));
    assert_eq!(a.take_logged_cause(), Some(Cause::NoSavedState));

    // Something else changes the detached file.
    a.release(0);
    a.cut(&b).unwrap();
    a.volume(0)
        .open()
        .unwrap()
        .write_all_at(b"x", 15 * MIB)
        .unwrap();
    assert!(!a.has_base() && !a.sources[0].is_copied_to("peer").unwrap());
    assert!(a.cut(&b).is_ok() && a.is_equal(&b));
    assert_eq!(a.take_logged_cause(), Some(Cause::Gap(Gap::Untraced)));

    a.volume(0).extend(20 * MIB).unwrap();
    a.cut(&b).unwrap();
    assert_eq!(a.take_logged_cause(), Some(Cause::Gap(Gap::Resized)));
}

#[test]
#[ignore = "needs root, loop devices, tracefs"]
fn lost_events_are_noticed_and_zeroing_is_recorded() {
    let [a, b] = Node::pair(Content::Block, 1, 8);
    let device = a.write(0, 2 * MIB);
    a.cut(&b).unwrap();
    rustix::fs::fallocate(&device, rustix::fs::FallocateFlags::ZERO_RANGE, 0, MIB).unwrap();
    assert!(a.has_base() && a.cut(&b).is_ok() && a.is_equal(&b));

    let tracefs = a.dir.path().join("tracefs");
    fs::create_dir(&tracefs).unwrap();
    nix::mount::mount(
        Some("none"),
        &tracefs,
        Some("tracefs"),
        MsFlags::empty(),
        None::<&str>,
    )
    .unwrap();
    let name = a
        .volume(0)
        .attach_block()
        .unwrap()
        .file_name()
        .unwrap()
        .display()
        .to_string();
    let inode = fs::metadata(a.volume(0).path()).unwrap().ino();
    let instance = tracefs.join(format!("instances/orlop-{name}-{inode}-replica"));

    // The buffer overflows.
    fs::write(instance.join("buffer_size_kb"), "4").unwrap();
    (0..1000).for_each(|number| device.write_all_at(b"x", 2 * number * BLOCK).unwrap());
    device.sync_all().unwrap();
    assert!(!a.has_base() && a.cut(&b).is_ok() && a.is_equal(&b));
    assert_eq!(a.take_logged_cause(), Some(Cause::Gap(Gap::LostEvents)));

    // Only the counter of the device shows this write.
    fs::write(instance.join("tracing_on"), "0").unwrap();
    a.write(0, BLOCK);
    assert!(!a.has_base() && a.cut(&b).is_ok() && a.is_equal(&b));

    a.sources[0].forget().unwrap();
    assert!(!instance.exists());
    hostfs::mounts::unmount(&tracefs).unwrap();
}

#[test]
#[ignore = "needs root, loop devices, tracefs"]
fn group_has_one_cut_after_a_crash_at_each_step() {
    let [a, mut b] = Node::pair(Content::Block, 2, 1);
    for steps in 0..6 {
        let images = |node: &Node| [0, 1].map(|index| fs::read(node.image(index)).unwrap());
        let before = images(&b);
        (0..2).for_each(|index| drop(a.write(index, 16 * BLOCK)));
        b.steps = steps;
        a.cut(&b).unwrap_err();

        b.steps = u32::MAX;
        b.restart();
        assert!(
            b.replicas
                .iter()
                .all(|replica| replica.status().unwrap().state == State::Complete)
        );
        assert!(
            if steps < 2 {
                images(&b) == before
            } else {
                a.is_equal(&b)
            },
            "{steps}"
        );
        assert!(a.has_base() && a.cut(&b).is_ok() && a.is_equal(&b));
    }
}

#[test]
#[ignore = "needs root, loop devices, tracefs"]
fn broken_connection_does_not_restart_a_copy() {
    let [a, mut b] = Node::pair(Content::Block, 1, 24);
    for is_first_copy in [false, true] {
        a.write(0, 24 * MIB);
        if is_first_copy {
            b.replicas[0].delete().unwrap();
        }
        b.limit = 14 * MIB;
        a.cut(&b).unwrap_err();
        assert_eq!(
            b.replicas[0].status().unwrap().state == State::Partial,
            is_first_copy
        );
        assert!(a.cut(&b).unwrap() < 14 * MIB && a.is_equal(&b));
    }
}

#[test]
#[ignore = "needs root, loop devices, tracefs"]
fn full_disk_keeps_the_last_cut_and_frees_the_staged_blocks() {
    let [a, b] = Node::pair(Content::Block, 1, 4);
    let before = fs::read(b.image(0)).unwrap();
    a.write(0, MIB);
    a.volume(0).extend(8 * MIB).unwrap();
    for space in [0, 2 * MIB] {
        b.space.store(space, Ordering::Relaxed);
        assert_eq!(a.cut(&b).unwrap_err().kind(), ErrorKind::StorageFull);
        assert!(
            fs::read(b.image(0)).unwrap() == before
                && !b.image(0).with_extension("staged").exists()
        );
    }

    b.space.store(u64::MAX, Ordering::Relaxed);
    assert!(a.has_base() && a.cut(&b).is_ok() && a.is_equal(&b));
    assert!(fs::metadata(b.image(0)).unwrap().blocks() * 512 >= 8 * MIB);
}

#[test]
#[ignore = "needs root, loop devices, tracefs"]
fn thin_replica_follows_the_balloon_and_can_be_promoted_while_mounted() {
    let [a, b] = Node::pair(Content::Ext4, 1, 256);
    let allocated = |path: &Path| fs::metadata(path).unwrap().blocks() * 512;
    a.write(0, 16 * MIB);
    a.cut(&b).unwrap();
    let before = allocated(b.image(0));

    a.write(0, BLOCK);
    rustix::fs::syncfs(File::open(a.mount_point(0)).unwrap()).unwrap();
    a.volume(0)
        .balloon()
        .unwrap()
        .unwrap()
        .inflate(256 * MIB)
        .unwrap();
    a.cut(&b).unwrap();
    assert!(allocated(b.image(0)) < before - 8 * MIB);

    b.replicas[0].promote(&b.sources[0]).unwrap();
    b.mount(0);
    let [ours, theirs] = [&a, &b].map(|node| fs::read(node.mount_point(0).join("data")).unwrap());
    assert!(ours == theirs);
    let unallocated = b
        .volume(0)
        .balloon()
        .unwrap()
        .unwrap()
        .usage()
        .unwrap()
        .unallocated;
    assert!(allocated(b.volume(0).path()) + unallocated >= 256 * MIB);
    assert!(a.cut(&b).is_err() && !b.image(0).exists());
}

#[test]
#[ignore = "needs root, loop devices, tracefs"]
fn switchover_goes_on_without_comparing() {
    let [a, b] = Node::pair(Content::Ext4, 1, 16);
    for [from, to] in [[&a, &b], [&b, &a]] {
        from.write(0, MIB);
        from.release(0);
        assert!(from.replicas[0].demote(&from.sources[0]).is_err());
        from.cut(to).unwrap();
        assert!(
            from.sources[0].is_copied_to("peer").unwrap()
                && !from.sources[0].is_copied_to("other").unwrap()
        );

        from.replicas[0].demote(&from.sources[0]).unwrap();
        to.replicas[0].promote(&to.sources[0]).unwrap();
        assert!(to.cut(from).unwrap() < 400);
        to.mount(0);
        assert!(to.has_base() && to.cut(from).is_ok() && to.is_equal(from));
    }
}

#[test]
#[ignore = "needs root, loop devices, tracefs"]
fn replica_that_is_ahead_is_kept() {
    let [mut a, b] = Node::pair(Content::Block, 1, 1);
    a.write(0, BLOCK);
    a.cut(&b).unwrap();
    let ahead = fs::read(b.image(0)).unwrap();

    a.write(0, BLOCK);
    a.sources[0].set_number(1).unwrap();
    a.restart();
    assert!(a.cut(&b).is_ok() && a.is_equal(&b));
    let kept = list(b.dir.path()).unwrap().remove(0);
    assert!(
        b.ids[0]
            .kept_number(kept.path().file_stem().unwrap().to_str().unwrap())
            .is_some()
    );
    assert!(fs::read(kept.path()).unwrap() == ahead);

    for count in 2..=MAX_KEPT + 1 {
        a.sources[0].set_number(0).unwrap();
        a.restart();
        assert_eq!(a.cut(&b).is_ok(), count <= MAX_KEPT);
    }
    assert_eq!(list(b.dir.path()).unwrap().len(), MAX_KEPT);
}

#[test]
#[ignore = "needs root, loop devices, tracefs"]
fn file_system_with_errors_is_not_copied() {
    let [a, b] = Node::pair(Content::Ext4, 1, 16);
    let before = fs::read(b.image(0)).unwrap();
    a.write(0, BLOCK);
    let device = crate::loop_device::LoopDevice::find(a.volume(0).path())
        .unwrap()
        .unwrap();
    fs::write(device.ext4_setting("trigger_fs_error"), "test").unwrap();
    drop(device);

    // The kernel can record the error in the background.
    assert!((0..100).any(|_| {
        std::thread::sleep(Duration::from_millis(10));
        a.sources[0]
            .require_no_errors(&mut a.sources[0].progress.lock())
            .is_err()
    }));
    assert!(a.cut(&b).unwrap_err().to_string().contains("has errors"));
    a.release(0);
    assert!(a.cut(&b).is_err() && fs::read(b.image(0)).unwrap() == before);
}

#[test]
#[ignore = "needs root, loop devices, tracefs"]
fn invalid_requests_leave_the_replica_unchanged() {
    use protocol::{Extent, Offer, Request, Response};

    let [a, b] = Node::pair(Content::Block, 1, 1);
    let write = |index, range| {
        Request::Write(vec![Extent {
            volume_index: index,
            range,
            is_hole: false,
        }])
    };
    let requests = [
        write(1, 0..BLOCK),
        write(0, 1..BLOCK + 1),
        write(0, 0..2 * BLOCK),
        write(0, MIB..MIB + BLOCK),
        Request::Compare {
            index: 0,
            hashes: vec![(u64::MAX, 0)],
        },
        Request::Commit {
            cuts: Vec::new(),
            age: Duration::ZERO,
            undo: Vec::new(),
        },
        Request::Read(vec![MIB]),
        Request::Check {
            offset: u64::MAX,
            checksums: vec![None],
        },
        Request::Begin {
            volumes: Vec::new(),
            idle_for: None,
        },
    ];
    for request in requests {
        let volume = a.ids[0].clone();
        let offer = Offer {
            volume,
            size: MIB,
            is_thin: false,
            number: 9,
            base: None,
            staging_token: None,
        };
        let (mut ours, mut theirs) = UnixStream::pair().unwrap();
        protocol::send(
            &mut ours,
            &Request::Begin {
                volumes: vec![offer],
                idle_for: None,
            },
            &[],
        )
        .unwrap();
        protocol::send(&mut ours, &request, &[1; BLOCK as usize]).unwrap();
        assert_eq!(
            serve(&mut theirs, &b).unwrap_err().kind(),
            ErrorKind::InvalidData
        );
        assert!(
            matches!(protocol::receive(&mut ours).unwrap().0, Response::Begun(_)) && a.is_equal(&b)
        );
    }

    // All these connections were later ones.
    assert!(b.replicas[0].lock_for(0).is_err());
}
