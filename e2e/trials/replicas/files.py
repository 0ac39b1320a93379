"""Inspection of the files that hold a volume and its replica, without asking Orlop."""

import contextlib
import re
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.commands import run
from lab.hosts import Host
from lab.local_cluster import LocalCluster
from lab.waiting import eventually, wait_until
from trials.replicas.claims import Claim

# For tests that give their hosts disks, or use `ReplicaFile`.
needs_e2fsprogs = pytest.mark.needs("mkfs.ext4", "e2fsck", "debugfs")

# Size of a host's disk. A node takes a replica of the default size only if it can spare 1 GiB.
DISK_MIB = 6144

# Lines of e2fsck that show no damage.
HARMLESS_LINES = [
    r"^$",
    r"^Pass \d",
    r"^Fix\? no",
    r"could be (narrower|shorter)",
    r"(\.ext4|^orlop-thin): (\d+/\d+ files|\*+ WARNING)",
    # Volumes have no such directory.
    r"^/lost\+found not found",
    # The totals in the superblock are not journaled.
    r"^Free (blocks|inodes) count wrong \(",
]


def volume_directory(host: Host) -> Path:
    """Returns the directory with the volumes of a host. The path changes when the host reboots."""
    has_agent = host.path(host.agent_dir / "nodes").exists()
    data_dir = host.agent_dir if has_agent else host.server_dir
    return host.path(data_dir / "nodes" / host.name / "local-volumes")


class ReplicaFile:
    """The replica of a thin volume on a host. Reading it works without a server."""

    def __init__(self, host: Host, claim: Claim) -> None:
        self.host = host
        self.claim = claim
        self._volume = claim.volume_name()

    def row(self) -> str:
        """Returns the content of the file `row`. Empty if that file is missing or unreadable."""
        with recovered_copy(self._path()) as copy:
            # Pods see the directory /data of a thin volume.
            return run("debugfs", "-R", "cat /data/row", copy, check=False).stdout.strip()

    def wait_for_row(self, row: str) -> None:
        what = f"the replica of {self.claim.name} on {self.host.name} has the row {row}"
        wait_until(lambda: self.row() == row, what, interval=1, details=self.claim.describe)

    def assert_consistent(self) -> None:
        """Asserts that e2fsck finds no damage. The replica must not change meanwhile."""
        with recovered_copy(self._path()) as copy:
            assert_file_system_consistent(copy)

    def _path(self) -> Path:
        return volume_directory(self.host) / f"replicas/{self._volume}.ext4"


@contextlib.contextmanager
def recovered_copy(image: Path) -> Iterator[Path]:
    """Yields a copy of a volume's file in a temporary folder, after the replay of its journal."""
    with tempfile.TemporaryDirectory() as folder:
        copy = Path(folder, "copy.ext4")
        run("cp", "--sparse=always", image, copy)
        run("e2fsck", "-p", "-E", "journal_only", copy, check=False)
        yield copy


def assert_file_system_consistent(image: Path) -> None:
    """Asserts that e2fsck finds no damage in a `recovered_copy`."""
    result = run("e2fsck", "-fn", image, check=False)
    harmless = re.compile("|".join(HARMLESS_LINES))
    assert "Pass 5" in result.stdout, result
    assert [line for line in result.stdout.splitlines() if not harmless.search(line)] == []


def files_of_volume(cluster: LocalCluster, volume: str) -> list[Path]:
    """Returns all files of a volume, also its bookkeeping. Each path begins with a node's name."""
    nodes = cluster.data_dir / "nodes"
    return sorted(
        path.relative_to(nodes)
        for directory in ("local-volumes", "replica*")
        for path in nodes.glob(f"*/{directory}/**/*{volume}*")
    )


def assert_data_only_on(cluster: LocalCluster, volume: str, *nodes: str) -> None:
    """Asserts that soon exactly these nodes have a file with the data of a volume."""
    for attempt in eventually():
        with attempt:
            files = files_of_volume(cluster, volume)
            assert {path.parts[0] for path in files if ".ext4" in path.name} == set(nodes), files
