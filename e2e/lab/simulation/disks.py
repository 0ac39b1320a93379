"""Disks of hosts: a sparse file each, with ext4 for the data directories.

A disk is mounted only in the mount namespace of its host, so no other host or lab holds a copy of
the mount. The kernel unmounts the disk and detaches its loop device when that namespace ends.
"""

import contextlib
import errno
import fcntl
import glob
import os
import struct
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from lab.commands import run
from lab.waiting import wait_until

# From linux/loop.h, linux/ext4.h and linux/fs.h.
LOOP_CLR_FD = 0x4C01
LOOP_GET_STATUS64 = 0x4C05
LOOP_INFO_SIZE = 232
EXT4_IOC_SHUTDOWN = 0x8004587D
EXT4_GOING_FLAGS_NOLOGFLUSH = 2
FITHAW = 0xC0045878


class Loop(NamedTuple):
    """An open loop device. The last three fields describe its backing file, as in stat(2)."""

    descriptor: int
    number: int
    st_dev: int
    st_ino: int
    st_rdev: int


def create(image: Path, mebibytes: int, contents: Path) -> None:
    """Creates a file system with a copy of the directory `contents`."""
    with image.open("wb") as file:
        file.truncate(mebibytes << 20)

    # Without reserved blocks, the disk is full for root too when `df` says so.
    options = ["-q", "-b4096", "-m0", "-Elazy_itable_init=1,lazy_journal_init=1,nodiscard"]
    run("mkfs.ext4", *options, "-d", contents, image)


def open_file_systems(stack: contextlib.ExitStack, image: Path, pid: int) -> list[int]:
    """Returns descriptors of the file systems that a process sees of a disk and of its volumes.

    The file system of the disk comes first. The descriptors stay open until `stack` ends.
    """
    numbers = [loop.number for loop in _open_loops_of(stack, image)]

    found: dict[int, int] = {}
    for line in Path(f"/proc/{pid}/mountinfo").read_text().splitlines():
        _, _, device, root, path, *_ = line.split()
        number = os.makedev(*map(int, device.split(":")))
        if number not in numbers or number in found or root != "/":
            continue

        # A volume may have been unmounted meanwhile.
        with contextlib.suppress(FileNotFoundError):
            path = path.replace(r"\040", " ")
            descriptor = open_directory(stack, Path(f"/proc/{pid}/root{path}"))
            if os.fstat(descriptor).st_dev == number:
                found[number] = descriptor
    return [found[number] for number in numbers if number in found]


def open_directory(stack: contextlib.ExitStack, path: Path) -> int:
    """Returns a descriptor that stays open until `stack` ends."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    stack.callback(os.close, descriptor)
    return descriptor


def discard_unsynced(file_system: int) -> None:
    """Drops what a file system has not written yet. Further writes fail, also on its volumes."""
    fcntl.ioctl(file_system, EXT4_IOC_SHUTDOWN, struct.pack("I", EXT4_GOING_FLAGS_NOLOGFLUSH))


def trigger_error(directory: Path) -> None:
    """Makes the ext4 file system on a loop device act as if it had found damage."""
    number = directory.stat().st_dev
    device = Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}").resolve().name
    if not device.startswith("loop"):
        raise ValueError(f"{directory} is on {device}, which is no loop device")
    Path("/sys/fs/ext4", device, "trigger_fs_error").write_text("injected by a test")


def thaw(file_systems: Iterable[int]) -> None:
    """Thaws the file systems that are frozen. Until then, their writers cannot be killed."""
    for file_system in file_systems:
        try:
            fcntl.ioctl(file_system, FITHAW, 0)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise


def thaw_mounts(prefix: str) -> None:
    """Thaws the loop devices that any process has mounted at a path that begins with `prefix`."""
    for process in glob.glob("/proc/[0-9]*"):
        # The process may have exited.
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            for line in Path(process, "mounts").read_text().splitlines():
                device, path, *_ = line.split()
                if device.startswith("/dev/loop") and path.startswith(prefix):
                    thaw([open_directory(stack, Path(f"{process}/root{path}"))])


def release(image: Path) -> None:
    """Detaches the volumes on the disk of a host that is off, and waits until the disk is free."""

    def detach() -> bool:
        with contextlib.ExitStack() as stack:
            loops = _open_loops_of(stack, image)
            # Block volumes stay attached without a user. This takes effect after the last user.
            for loop in loops:
                fcntl.ioctl(loop.descriptor, LOOP_CLR_FD)
        return not loops

    wait_until(detach, f"no process has a file on {image} open", timeout=120, interval=0.05)


def _open_loops_of(stack: contextlib.ExitStack, image: Path) -> list[Loop]:
    """Returns the loop device of a disk, followed by the loop devices of the volumes on it.

    The devices stay open until `stack` ends, so nobody can reuse their numbers.
    """
    file = image.stat()
    found: dict[int, Loop] = {}

    def belongs_to_disk(loop: Loop) -> bool:
        is_disk = (loop.st_dev, loop.st_ino) == (file.st_dev, file.st_ino)
        # The backing file of a read-only block volume is another loop device.
        return is_disk or loop.st_dev in found or loop.st_rdev in found

    while True:
        known = len(found)
        for path in glob.glob("/sys/block/loop*/loop"):
            with contextlib.ExitStack() as opened:
                loop = _open_loop(opened, Path(path).parent.name)
                if loop and loop.number not in found and belongs_to_disk(loop):
                    found[loop.number] = loop
                    stack.push(opened.pop_all())
        if len(found) == known:
            return list(found.values())


def _open_loop(stack: contextlib.ExitStack, name: str) -> Loop | None:
    """Returns None if the device was detached, or the file system of its backing file failed."""
    try:
        descriptor = os.open(f"/dev/{name}", os.O_RDONLY)
        stack.callback(os.close, descriptor)
        info = fcntl.ioctl(descriptor, LOOP_GET_STATUS64, bytes(LOOP_INFO_SIZE))
    except OSError as error:
        if error.errno in (errno.ENXIO, errno.ENOENT, errno.EIO):
            return None
        raise
    return Loop(descriptor, os.fstat(descriptor).st_rdev, *struct.unpack_from("3Q", info))
