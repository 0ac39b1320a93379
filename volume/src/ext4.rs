//! Creates and grows ext4 file systems, so that a host needs neither `mkfs.ext4` nor `resize2fs`.
//!
//! With the feature `meta_bg` and without `flex_bg`, a block group contains all its own metadata,
//! so a file system grows by appending groups, and nothing has to move. Fields have their names and
//! offsets from <https://docs.kernel.org/filesystems/ext4/>.

mod block_group;
mod free_blocks;
mod inodes;
mod inspect;
mod layout;
mod record;

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;

use block_group::{BLOCKS_PER_GROUP, Group, RESERVED_INODES};
pub(crate) use free_blocks::{estimate_unused, unused};
pub(crate) use inspect::{
    error_count, extents_of_root_file, free_among, is_truncated, unmount_checksum,
};
pub(crate) use layout::Layout;
use record::{BLOCK_SIZE, Checksum, Record, offset_of};

/// Label of the file system of a thin volume. Changing a label needs `CAP_SYS_ADMIN`.
const THIN_LABEL: &[u8] = b"orlop-thin\0";

const SUPERBLOCK_OFFSET: u64 = 1024;
const SUPERBLOCK_SIZE: usize = 1024;
const S_INODES_COUNT: usize = 0x0;
const S_BLOCKS_COUNT: usize = 0x4;
const S_FREE_BLOCKS_COUNT: usize = 0xC;
const S_FREE_INODES_COUNT: usize = 0x10;
const S_BLOCKS_PER_GROUP: usize = 0x20;
const S_INODES_PER_GROUP: usize = 0x28;
const S_STATE: usize = 0x3A;
const S_BLOCK_GROUP_NR: usize = 0x5A;
const S_FEATURE_INCOMPAT: usize = 0x60;
const S_FEATURE_RO_COMPAT: usize = 0x64;
const S_UUID: usize = 0x68;
const S_VOLUME_NAME: usize = 0x78;
const S_OVERHEAD_CLUSTERS: usize = 0x248;
const S_CHECKSUM: usize = 0x3FC;

/// Value of `s_state` for a file system that was unmounted without errors.
const STATE_CLEAN: u32 = 1;

/// `has_journal`, `ext_attr`, `dir_index`.
const FEATURES_COMPAT: u32 = 0x4 | 0x8 | 0x20;
/// `filetype`, `meta_bg`, `extent`, `64bit`.
const FEATURES_INCOMPAT: u32 = 0x2 | 0x10 | 0x40 | 0x80;
/// `needs_recovery`: the journal must be replayed.
const FEATURE_RECOVER: u32 = 0x4;
/// `large_dir`. A file system with small groups has it, so that versions of Orlop which assume the
/// usual size do not recognize the format, and leave it to the kernel.
const FEATURE_LARGE_DIR: u32 = 0x4000;
/// `sparse_super`, `large_file`, `huge_file`, `dir_nlink`, `extra_isize`, `metadata_csum`.
const FEATURES_RO_COMPAT: u32 = 0x1 | 0x2 | 0x8 | 0x20 | 0x40 | 0x400;

mod ioctl {
    nix::ioctl_write_ptr!(resize_fs, b'f', 16, u64);
}

/// What differs between file systems of the same size.
#[derive(Clone, Copy, Debug)]
pub struct Identity {
    /// Random UUID.
    pub uuid: [u8; 16],
    /// Random seed of the hashes in directory indexes.
    pub hash_seed: [u8; 16],
    /// Time of creation, in seconds since 1970.
    pub created: u32,
}

/// Writes an empty file system into a file that contains only zeros.
///
/// Its root directory is writable for all users. It has no `lost+found`, because databases refuse
/// to initialize a directory that is not empty; `e2fsck` creates one when it needs it.
pub(crate) fn format(file: &File, identity: &Identity, layout: Layout) -> io::Result<()> {
    let blocks = layout.usable_blocks(file.metadata()?.len())?;
    let mut superblock = new_superblock(identity, layout);
    let first = first_group(&superblock);

    let data_blocks = inodes::write(
        file,
        first,
        layout.journal_blocks,
        &identity.uuid,
        identity.created,
    )?;

    let mut descriptors = Record::zeroed(BLOCK_SIZE);
    let free_blocks = first.initialize(file, blocks, data_blocks, &mut descriptors)?;
    file.write_all_at(&descriptors.0, first.descriptor_offset())?;

    superblock.set_u32(S_BLOCKS_COUNT, blocks.min(first.blocks));
    superblock.set_u32(S_FREE_BLOCKS_COUNT, free_blocks);
    superblock.set_u32(S_FREE_INODES_COUNT, first.inodes - RESERVED_INODES);
    add_blocks(file, superblock, blocks)
}

/// Reads the layout of a file system.
pub(crate) fn layout(file: &File) -> io::Result<Layout> {
    let superblock = read_superblock(file)?;
    let first = first_group(&superblock);
    if !first.is_valid() {
        return Err(io::Error::other(
            "the superblock of the file system is damaged",
        ));
    }

    Ok(Layout {
        blocks_per_group: first.blocks,
        inodes_per_group: first.inodes,
        journal_blocks: inodes::journal_blocks(file, first)?,
        is_thin: superblock.0[S_VOLUME_NAME..].starts_with(THIN_LABEL),
    })
}

/// Returns the size of a file system in bytes. If it is mounted, only its device has the current
/// value.
pub(crate) fn size(file: &File) -> io::Result<u64> {
    Ok(offset_of(read_superblock(file)?.u32(S_BLOCKS_COUNT)))
}

/// Returns the size in bytes to which the file system in a file can grow.
pub(crate) fn max_size(file: &File) -> io::Result<u64> {
    layout(file)?
        .usable_blocks(file.metadata()?.len())
        .map(offset_of)
}

/// Grows a file system that is not mounted to the size of its file. Does nothing if its journal
/// must be replayed first.
///
/// The superblock is written last. If this function is interrupted, it must be called again before
/// the next mount.
pub(crate) fn grow(file: &File) -> io::Result<()> {
    let superblock = read_superblock(file)?;
    if !is_clean(&superblock) {
        return Ok(());
    }

    let blocks = layout(file)?.usable_blocks(file.metadata()?.len())?;
    let old_blocks = superblock.u32(S_BLOCKS_COUNT);
    if old_blocks > 0 && old_blocks < blocks {
        add_blocks(file, superblock, blocks)
    } else {
        Ok(())
    }
}

/// Grows the mounted file system that has this directory to a size in bytes.
///
/// # Errors
/// `PermissionDenied` without the capability `CAP_SYS_RESOURCE`, even if the file system has this
/// size already.
pub(crate) fn grow_mounted(directory: &impl AsRawFd, bytes: u64) -> io::Result<()> {
    // SAFETY: the kernel only reads the number, which outlives the call.
    unsafe { ioctl::resize_fs(directory.as_raw_fd(), &(bytes / BLOCK_SIZE as u64)) }?;
    Ok(())
}

/// Returns whether a file system has the features of [`format`]. Someone may have changed them with
/// `tune2fs`.
fn has_known_format(superblock: &Record) -> bool {
    let optional_features = FEATURE_RECOVER | FEATURE_LARGE_DIR;
    superblock.u32(S_FEATURE_INCOMPAT) & !optional_features == FEATURES_INCOMPAT
        && superblock.u32(S_FEATURE_RO_COMPAT) == FEATURES_RO_COMPAT
        && first_group(superblock).is_valid()
}

/// Returns whether a file system has the known format and an empty journal.
fn is_clean(superblock: &Record) -> bool {
    has_known_format(superblock)
        && superblock.u32(S_FEATURE_INCOMPAT) & FEATURE_RECOVER == 0
        && superblock.u32(S_CHECKSUM) == Checksum::START.update(&superblock.0[..S_CHECKSUM]).0
}

fn first_group(superblock: &Record) -> Group {
    let checksum = Checksum::START.update(&superblock.0[S_UUID..S_UUID + 16]);
    let blocks = superblock.u32(S_BLOCKS_PER_GROUP);
    Group {
        number: 0,
        blocks,
        inodes: superblock.u32(S_INODES_PER_GROUP),
        checksum,
    }
}

fn read_superblock(file: &File) -> io::Result<Record> {
    Record::read(file, SUPERBLOCK_OFFSET, SUPERBLOCK_SIZE)
}

/// Returns a superblock without the numbers of blocks and inodes.
fn new_superblock(identity: &Identity, layout: Layout) -> Record {
    let mut superblock = Record::zeroed(SUPERBLOCK_SIZE);
    superblock.set_u32(0x18, BLOCK_SIZE.ilog2() - 10); // s_log_block_size
    superblock.set_u32(0x1C, BLOCK_SIZE.ilog2() - 10); // s_log_cluster_size
    superblock.set_u32(S_BLOCKS_PER_GROUP, layout.blocks_per_group);
    superblock.set_u32(0x24, layout.blocks_per_group); // s_clusters_per_group
    superblock.set_u32(S_INODES_PER_GROUP, layout.inodes_per_group);

    superblock.set_u16(0x36, 0xFFFF); // s_max_mnt_count: no periodic checks
    superblock.set_u16(0x38, 0xEF53); // s_magic
    superblock.set_u16(S_STATE, STATE_CLEAN);
    superblock.set_u16(0x3C, 2); // s_errors: remount read-only
    superblock.set_u32(0x4C, 1); // s_rev_level
    superblock.set_u32(0x54, RESERVED_INODES + 1); // s_first_ino
    superblock.set_u16(0x58, block_group::INODE_SIZE); // s_inode_size

    superblock.set_u32(0x5C, FEATURES_COMPAT); // s_feature_compat
    let large_dir = if layout.blocks_per_group < BLOCKS_PER_GROUP {
        FEATURE_LARGE_DIR
    } else {
        0
    };
    superblock.set_u32(S_FEATURE_INCOMPAT, FEATURES_INCOMPAT | large_dir);
    superblock.set_u32(S_FEATURE_RO_COMPAT, FEATURES_RO_COMPAT);

    superblock.set(S_UUID, &identity.uuid);
    if layout.is_thin {
        superblock.set(S_VOLUME_NAME, THIN_LABEL);
    }
    superblock.set_u32(0xE0, inodes::JOURNAL); // s_journal_inum
    superblock.set(0xEC, &identity.hash_seed); // s_hash_seed
    superblock.set(0xFC, &[1]); // s_def_hash_version: half MD4
    superblock.set_u16(0xFE, block_group::DESCRIPTOR_SIZE); // s_desc_size
    superblock.set_u32(0x100, 0x4 | 0x8); // s_default_mount_opts: user_xattr, acl
    superblock.set_u32(0x108, identity.created); // s_mkfs_time
    superblock.set_u16(0x15C, inodes::EXTRA_SIZE); // s_min_extra_isize
    superblock.set_u16(0x15E, inodes::EXTRA_SIZE); // s_want_extra_isize
    superblock.set_u32(0x160, 0x2); // s_flags: unsigned directory hash
    superblock.set(0x175, &[1]); // s_checksum_type: CRC-32C
    superblock
}

/// Fills up the last group and appends further ones, until the file system has `blocks` blocks.
fn add_blocks(file: &File, mut superblock: Record, blocks: u32) -> io::Result<()> {
    let first = first_group(&superblock);
    let old_blocks = superblock.u32(S_BLOCKS_COUNT);
    let old_groups = old_blocks.div_ceil(first.blocks);
    let groups = blocks.div_ceil(first.blocks);
    let mut free_blocks = superblock.u32(S_FREE_BLOCKS_COUNT);

    for group in (old_groups - 1..groups).map(|number| Group { number, ..first }) {
        let mut descriptors = Record::read(file, group.descriptor_offset(), BLOCK_SIZE)?;
        free_blocks += if group.number < old_groups {
            group.extend(file, old_blocks, blocks, &mut descriptors)?
        } else {
            group.initialize(file, blocks, 0, &mut descriptors)?
        };
        for offset in group.descriptor_copies(groups) {
            file.write_all_at(&descriptors.0, offset)?;
        }
    }

    let free_inodes = superblock.u32(S_FREE_INODES_COUNT) + (groups - old_groups) * first.inodes;
    superblock.set_u32(S_INODES_COUNT, groups * first.inodes);
    superblock.set_u32(S_BLOCKS_COUNT, blocks);
    superblock.set_u32(S_FREE_BLOCKS_COUNT, free_blocks);
    superblock.set_u32(S_FREE_INODES_COUNT, free_inodes);
    // Zero makes the kernel calculate the overhead again.
    superblock.set_u32(S_OVERHEAD_CLUSTERS, 0);

    // The primary superblock makes the new groups visible, so all else must be durable first.
    for number in (1..groups).filter(|number| block_group::has_superblock(*number)) {
        write_superblock(
            file,
            &mut superblock,
            number,
            offset_of(number * first.blocks),
        )?;
    }
    file.sync_all()?;
    write_superblock(file, &mut superblock, 0, SUPERBLOCK_OFFSET)?;
    file.sync_all()
}

/// Writes the copy of the superblock that belongs to a group, with its own checksum.
fn write_superblock(
    file: &File,
    superblock: &mut Record,
    group: u32,
    offset: u64,
) -> io::Result<()> {
    superblock.set_u16(S_BLOCK_GROUP_NR, group.min(u16::MAX.into()));
    let Checksum(checksum) = Checksum::START.update(&superblock.0[..S_CHECKSUM]);
    superblock.set_u32(S_CHECKSUM, checksum);
    file.write_all_at(&superblock.0, offset)
}

#[cfg(test)]
pub(crate) mod tests {
    use std::path::Path;
    use std::process::Command;

    use tempfile::NamedTempFile;

    use super::*;

    pub(crate) const IDENTITY: Identity = Identity {
        uuid: [7; 16],
        hash_seed: [9; 16],
        created: 1_700_000_000,
    };

    /// Checks that `e2fsck` finds nothing but the missing `lost+found`, and returns the size in
    /// MiB. `options` select a backup of the superblock.
    pub(crate) fn check(path: &Path, options: &[&str]) -> u32 {
        let mut e2fsck = Command::new("e2fsck");
        e2fsck
            .env("PATH", "/usr/sbin:/sbin:/usr/bin")
            .env("LC_ALL", "C")
            .arg("-fn")
            .args(options)
            .arg(path);
        let output = e2fsck
            .output()
            .expect("this test needs e2fsck, of the package e2fsprogs");
        let report = String::from_utf8(output.stdout).unwrap();
        let is_expected = |line: &str| {
            line.is_empty()
                || line.starts_with("Pass ")
                || line.starts_with("orlop-thin: ") && line.ends_with(" blocks")
                || line.contains("extent tree (at level")
                || line.starts_with("/lost+found not found")
                || line.starts_with(path.to_str().unwrap())
        };
        assert!(
            report.contains("Pass 5") && report.lines().all(is_expected),
            "{report}"
        );
        read_superblock(&File::open(path).unwrap())
            .unwrap()
            .u32(S_BLOCKS_COUNT)
            / 256
    }

    fn formatted(mib: u64) -> NamedTempFile {
        let image = NamedTempFile::new().unwrap();
        image.as_file().set_len(mib << 20).unwrap();
        format(image.as_file(), &IDENTITY, Layout::full(mib << 20)).unwrap();
        image
    }

    #[test]
    #[ignore = "needs e2fsck"]
    fn new_file_systems_are_consistent() {
        for (mib, usable) in [
            (16, 16),
            (128, 128),
            (131, 128),
            (138, 138),
            (1024, 1024),
            (17_000, 17_000),
        ] {
            assert_eq!(check(formatted(mib).path(), &[]), usable);
        }
    }

    #[test]
    #[ignore = "needs e2fsck"]
    fn backups_of_superblock_and_descriptors_are_usable() {
        check(formatted(17_000).path(), &["-b", "32768", "-B", "4096"]);
    }

    #[test]
    #[ignore = "needs e2fsck"]
    fn grown_file_systems_are_consistent() {
        // The second block of descriptors begins with group 64.
        for (first, sizes) in [
            (72, [73, 128, 200, 8100, 8192, 8200, 8500]),
            (17, [21, 34, 60, 1080, 1088, 1095, 1200]),
        ] {
            let image = formatted(first);
            for mib in sizes {
                image.as_file().set_len(mib << 20).unwrap();
                grow(image.as_file()).unwrap();
                assert_eq!(u64::from(check(image.path(), &[])), mib);
            }
        }
    }

    #[test]
    fn doubling_adds_inodes() {
        for mib in [16, 17, 32, 64, 65, 71, 72, 127] {
            let image = formatted(mib);
            let inodes = || {
                read_superblock(image.as_file())
                    .unwrap()
                    .u32(S_INODES_COUNT)
            };
            let before = inodes();
            image.as_file().set_len(mib << 21).unwrap();
            grow(image.as_file()).unwrap();
            assert_eq!(inodes(), 2 * before, "{mib} MiB");
        }
    }

    #[test]
    #[ignore = "needs e2fsck"]
    fn interrupted_growth_is_completed() {
        let image = formatted(20);
        let superblock = read_superblock(image.as_file()).unwrap();
        for mib in [100, 300, 400] {
            image
                .as_file()
                .write_all_at(&superblock.0, SUPERBLOCK_OFFSET)
                .unwrap();
            image.as_file().set_len(mib << 20).unwrap();
            grow(image.as_file()).unwrap();
        }
        assert_eq!(check(image.path(), &[]), 400);
    }

    #[test]
    fn file_system_that_needs_recovery_is_not_changed() {
        let image = formatted(16);
        let mut superblock = read_superblock(image.as_file()).unwrap();
        superblock.set_u32(S_FEATURE_INCOMPAT, FEATURES_INCOMPAT | FEATURE_RECOVER);
        superblock.set_u32(
            S_CHECKSUM,
            Checksum::START.update(&superblock.0[..S_CHECKSUM]).0,
        );
        image
            .as_file()
            .write_all_at(&superblock.0, SUPERBLOCK_OFFSET)
            .unwrap();
        image.as_file().set_len(32 << 20).unwrap();
        grow(image.as_file()).unwrap();
        assert_eq!(read_superblock(image.as_file()).unwrap().0, superblock.0);
    }
}
