"""Damage that a bad disk does to the file of a volume, behind the back of its loop device.

An *image* is such a file: an ext4 file system. The functions that search an image need debugfs.
"""

import os
import re
from pathlib import Path

from lab.commands import run

BLOCK_BYTES = 4096
SUPERBLOCK = range(1024, 2048)
FIRST_GROUP_DESCRIPTOR = range(BLOCK_BYTES, BLOCK_BYTES + 32)
# The part of an inode that all versions of the file system have.
INODE_BYTES = 128


def blocks_of(image: Path, path: str) -> list[range]:
    """Returns where the image has the content of a file, in order. Empty if it lacks the file."""
    listing = _debugfs(image, f"dump_extents -l {path}")
    # Each line has the logical and then the physical blocks of an extent.
    extents = re.findall(r"\d+ - +\d+ +(\d+) - +(\d+)", listing)
    return [
        range(block * BLOCK_BYTES, (block + 1) * BLOCK_BYTES)
        for first, last in extents
        for block in range(int(first), int(last) + 1)
    ]


def inode_of(image: Path, path: str) -> range:
    """Returns where the image has the inode of a file."""
    [(block, offset)] = re.findall(r"block (\d+), offset (\w+)", _debugfs(image, f"imap {path}"))
    start = int(block) * BLOCK_BYTES + int(offset, 16)
    return range(start, start + INODE_BYTES)


def read(image: Path, place: range) -> bytes:
    with image.open("rb", buffering=0) as file:
        return os.pread(file.fileno(), len(place), place.start)


def overwrite(image: Path, offset: int, data: bytes) -> None:
    """Changes the image durably. As with a bad disk, its modification time stays the same."""
    with image.open("r+b", buffering=0) as file:
        before = os.stat(file.fileno())
        os.pwrite(file.fileno(), data, offset)
        os.utime(file.fileno(), ns=(before.st_atime_ns, before.st_mtime_ns))
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def flip_bit(image: Path, offset: int, bit: int = 0) -> None:
    (byte,) = read(image, range(offset, offset + 1))
    overwrite(image, offset, bytes([byte ^ (1 << bit)]))


def zero_block(image: Path, offset: int) -> None:
    """Overwrites the block that contains the offset with zeros."""
    overwrite(image, offset - offset % BLOCK_BYTES, bytes(BLOCK_BYTES))


def truncate(image: Path, offset: int) -> None:
    """Cuts off the block that contains the offset, and all later blocks."""
    os.truncate(image, offset - offset % BLOCK_BYTES)
    run("sync", image)


def delete(image: Path) -> None:
    image.unlink()
    run("sync", image.parent)


def _debugfs(image: Path, request: str) -> str:
    # With -c, it skips the bitmaps, which need not be consistent while the image is mounted.
    return run("debugfs", "-c", "-R", request, image).stdout
