"""Runs in the guest: compares the mounts of one volume, whose paths are the arguments.

Prints a line for each lock that two mounts hold at once, and for each write that a mount misses.
"""

import fcntl
import itertools
import os
import sys
import uuid
from collections.abc import Callable
from pathlib import Path

Lock = Callable[[int, int], object]
LOCKS: dict[str, Lock] = {"flock": fcntl.flock, "fcntl": fcntl.lockf}


def can_lock(path: Path, lock: Lock) -> bool:
    """Tries an exclusive lock in another process, because fcntl's locks belong to a process."""
    child = os.fork()
    if child == 0:
        try:
            lock(os.open(path, os.O_RDWR), fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os._exit(1)
        os._exit(0)
    return os.waitpid(child, 0)[1] == 0


def compare(first: Path, second: Path) -> None:
    for kind, lock in LOCKS.items():
        # The server delegates a new file to the node that opens it, which then locks it by itself.
        name = f"probe-{uuid.uuid4()}"
        with (first / name).open("w+") as file:
            lock(file.fileno(), fcntl.LOCK_EX)
            if can_lock(second / name, lock):
                print(f"{kind}: {first} and {second} both hold the lock")
            lock(file.fileno(), fcntl.LOCK_UN)
        if not can_lock(second / name, lock):
            print(f"{kind}: {second} does not get the lock that {first} has released")

    name = f"probe-{uuid.uuid4()}"
    for text in ("first", "and second"):
        (first / name).write_text(text)
        if (second / name).read_text() != text:
            print(f"{second} does not see what {first} has written")


if __name__ == "__main__":
    for pair in itertools.permutations(map(Path, sys.argv[1:]), 2):
        compare(*pair)
