//! Loop devices, see loop(4).
//!
//! A new device has the flag `LO_FLAGS_AUTOCLEAR`: the kernel detaches it when it is neither open
//! nor mounted, so a process that is killed leaves none behind.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;

const LO_FLAGS_AUTOCLEAR: u32 = 4;
const LO_FLAGS_DIRECT_IO: u32 = 16;
/// Sector size of the devices. For direct I/O, it must be at least the sector size of the host's
/// disk.
const SECTOR_SIZE: u32 = 4096;
/// Maximum number of attempts to get a free device before another process does.
const ATTACH_ATTEMPTS: usize = 100;

/// `struct loop_info64`.
#[repr(C)]
#[derive(Default)]
struct LoopInfo {
    device: u64,
    inode: u64,
    rdevice: u64,
    offset: u64,
    size_limit: u64,
    number: u32,
    encryption: [u32; 2],
    flags: u32,
    names_and_key: [u64; 22],
}

/// `struct loop_config`.
#[repr(C)]
#[derive(Default)]
struct LoopConfig {
    fd: u32,
    block_size: u32,
    info: LoopInfo,
    reserved: [u64; 8],
}

const _: () = assert!(size_of::<LoopConfig>() == 304);

mod ioctl {
    nix::ioctl_none_bad!(clear_fd, 0x4C01);
    nix::ioctl_write_ptr_bad!(set_status, 0x4C04, super::LoopInfo);
    nix::ioctl_read_bad!(get_status, 0x4C05, super::LoopInfo);
    nix::ioctl_none_bad!(set_capacity, 0x4C07);
    nix::ioctl_write_ptr_bad!(configure, 0x4C0A, super::LoopConfig);
    nix::ioctl_none_bad!(get_free, 0x4C82);
}

/// Open loop device. It keeps its backing file at least until this value is dropped.
pub(crate) struct LoopDevice {
    /// Name, such as `loop3`.
    name: String,
    /// Read-only, because some kernels do not mount a device that is open for writing.
    file: File,
}

/// Checks that a free loop device can be opened.
///
/// # Errors
/// If the kernel has no loop devices, or a container hides them.
pub fn probe_loop_devices() -> io::Result<()> {
    let control = File::open("/dev/loop-control")?;
    // SAFETY: the request has no argument.
    let number = unsafe { ioctl::get_free(control.as_raw_fd()) }?;
    match File::open(format!("/dev/loop{number}")) {
        // Another process has used the device meanwhile, and is detaching it.
        Err(error) if error.raw_os_error() == Some(Errno::ENXIO as i32) => Ok(()),
        opened => opened.map(drop),
    }
}

// === impl LoopDevice ===

impl LoopDevice {
    /// Attaches a file to a free device. It uses direct I/O if the file supports that, so data is
    /// not cached twice.
    pub fn attach(backing: &File) -> io::Result<Self> {
        let control = File::open("/dev/loop-control").map_err(|error| {
            let advice = "load the kernel module `loop`; in a container, mount the host's /dev";
            io::Error::new(
                error.kind(),
                format!("cannot open /dev/loop-control: {error}; {advice}"),
            )
        })?;

        let config = LoopConfig {
            fd: backing.as_raw_fd().cast_unsigned(),
            block_size: SECTOR_SIZE,
            info: LoopInfo {
                flags: LO_FLAGS_AUTOCLEAR | LO_FLAGS_DIRECT_IO,
                ..LoopInfo::default()
            },
            ..LoopConfig::default()
        };

        // Another process can take a free device before it is configured here, so retry.
        for _ in 0..ATTACH_ATTEMPTS {
            // SAFETY: the request has no argument.
            let name = format!("loop{}", unsafe { ioctl::get_free(control.as_raw_fd()) }?);
            let path = Path::new("/dev").join(&name);
            let writable = match File::options().read(true).write(true).open(&path) {
                Err(error) if is_detached(&error) => continue,
                opened => opened?,
            };

            // SAFETY: the kernel only reads `config`, which has the layout that it expects.
            match unsafe { ioctl::configure(writable.as_raw_fd(), &config) } {
                Ok(_) => {
                    return Ok(Self {
                        name,
                        file: File::open(path)?,
                    });
                }
                Err(Errno::EBUSY) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(io::Error::other(
            "other processes take all free loop devices",
        ))
    }

    /// Returns the device whose backing file is at `path`.
    pub fn find(path: &Path) -> io::Result<Option<Self>> {
        let file_metadata = fs::metadata(path)?;
        for entry in fs::read_dir("/sys/block")? {
            let entry = entry?;
            // Only attached loop devices have this file. The path in it may belong to another mount
            // namespace, so compare only the file name, and then the inode.
            let Ok(backing) = fs::read_to_string(entry.path().join("loop/backing_file")) else {
                continue;
            };
            if Path::new(backing.trim_end()).file_name() != path.file_name() {
                continue;
            }

            match Self::open(entry.file_name().to_string_lossy().into_owned()) {
                Ok((device, info))
                    if (info.device, info.inode) == (file_metadata.dev(), file_metadata.ino()) =>
                {
                    return Ok(Some(device));
                }
                Err(error) if !is_detached(&error) => return Err(error),
                // The device has another file with the same name, or was detached meanwhile.
                _ => {}
            }
        }
        Ok(None)
    }

    fn open(name: String) -> io::Result<(Self, LoopInfo)> {
        let file = File::open(Path::new("/dev").join(&name))?;
        let mut info = LoopInfo::default();
        // SAFETY: `info` has the layout that the kernel writes.
        unsafe { ioctl::get_status(file.as_raw_fd(), &mut info) }?;
        Ok((Self { name, file }, info))
    }

    /// Returns the name, such as `loop3`.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the path of the device node.
    pub fn path(&self) -> PathBuf {
        Path::new("/dev").join(&self.name)
    }

    /// Returns the path of a setting of the ext4 file system that is mounted from the device.
    pub fn ext4_setting(&self, name: &str) -> PathBuf {
        Path::new("/sys/fs/ext4").join(&self.name).join(name)
    }

    /// Returns whether an ext4 file system is mounted from the device, in any mount namespace.
    pub fn has_mounted_ext4(&self) -> io::Result<bool> {
        Path::new("/sys/fs/ext4").join(&self.name).try_exists()
    }

    /// Returns the open device.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Keeps the device attached when nobody has it open, until [`LoopDevice::detach`].
    pub fn keep_attached(&self) -> io::Result<()> {
        let (_, mut info) = Self::open(self.name.clone())?;
        info.flags &= !LO_FLAGS_AUTOCLEAR;
        // SAFETY: the kernel only reads `info`, which has the layout that it expects.
        unsafe { ioctl::set_status(self.file.as_raw_fd(), &info) }?;
        Ok(())
    }

    /// Gives the device the current size of its backing file.
    pub fn update_size(&self) -> io::Result<()> {
        // SAFETY: the request has no argument.
        unsafe { ioctl::set_capacity(self.file.as_raw_fd()) }?;
        Ok(())
    }

    /// Sets whether the device accepts discard requests, which punch holes in the backing file. The
    /// kernel keeps this setting for the next user of the device.
    pub fn set_discard(&self, is_enabled: bool) -> io::Result<()> {
        let queue = Path::new("/sys/block").join(&self.name).join("queue");
        let limit = if is_enabled {
            fs::read(queue.join("discard_max_hw_bytes"))?
        } else {
            b"0".into()
        };
        fs::write(queue.join("discard_max_bytes"), limit)
    }

    /// Detaches the backing file as soon as the device is neither open nor mounted.
    pub fn detach(self) -> io::Result<()> {
        // SAFETY: the request has no argument.
        unsafe { ioctl::clear_fd(self.file.as_raw_fd()) }?;
        Ok(())
    }
}

/// Returns whether a request failed because the device has no backing file, or is just losing it.
fn is_detached(error: &io::Error) -> bool {
    error.raw_os_error() == Some(Errno::ENXIO as i32)
}
