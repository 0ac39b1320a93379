"""Removes the cgroups of clusters that were killed. Cgroups outlive the namespaces of a test.

A root is the path of the top cgroup of one data directory, such as `/orlop/1a2b3c`.
"""

import contextlib
import os
import re
from collections.abc import Iterable
from pathlib import Path

from lab.waiting import ticks

MOUNT = Path("/sys/fs/cgroup")


def roots_named_in(files: Iterable[Path]) -> set[str]:
    """Returns the roots in files such as /proc/PID/cgroup, or agent.json of a node."""
    # The tests themselves can run in a pod, whose cgroups must stay.
    return _roots(files) - _roots([Path("/proc/self/cgroup")])


def roots_of_processes(proc: Path) -> set[str]:
    """Returns the roots of the processes that a mounted procfs shows."""
    return roots_named_in(proc / name / "cgroup" for name in os.listdir(proc) if name.isdigit())


def thaw(roots: Iterable[str]) -> None:
    """Thaws the cgroups. With cgroup v1, a frozen process cannot be killed."""
    for path in _directories(roots):
        # Only the freezer's hierarchy has this file.
        with contextlib.suppress(OSError):
            (path / "freezer.state").write_text("THAWED")


def remove(roots: set[str]) -> None:
    """Removes the cgroups. They stay busy for a moment after their processes were killed."""
    for _ in ticks(5, interval=0.1):
        for path in _directories(roots):
            with contextlib.suppress(OSError):
                path.rmdir()
        if not _directories(roots):
            return


def _roots(files: Iterable[Path]) -> set[str]:
    found: set[str] = set()
    for file in files:
        # The process may have exited.
        with contextlib.suppress(OSError):
            found.update(re.findall(r'[:"](/orlop/[\w-][\w.-]*)/', file.read_text()))
    return found


def _directories(roots: Iterable[str]) -> list[Path]:
    """Returns the cgroups at and below the roots in all hierarchies, children first."""
    hierarchies = [MOUNT, *MOUNT.iterdir()]
    tops = [hierarchy / root.lstrip("/") for root in roots for hierarchy in hierarchies]
    return [Path(path) for top in tops for path, _, _ in os.walk(top, topdown=False)]
