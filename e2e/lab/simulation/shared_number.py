"""A file with one `int64_t`, which a C program on a host has mapped into its memory."""

import mmap
import struct
from pathlib import Path

SIZE = 8


def create(path: Path) -> None:
    """Creates the file with the value 0."""
    path.write_bytes(bytes(SIZE))


def read(path: Path) -> int:
    return struct.unpack("q", path.read_bytes())[0]


def write(path: Path, value: int) -> None:
    """Sets the value with one aligned store, so that no process reads half of it."""
    with (
        path.open("r+b") as file,
        mmap.mmap(file.fileno(), SIZE) as memory,
        memoryview(memory).cast("q") as values,
    ):
        values[0] = value
