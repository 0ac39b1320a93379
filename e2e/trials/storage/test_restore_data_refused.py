"""The node has no room for a second file. Later, the backup turns out to be damaged halfway.

In longhorn #7069, the volume had been deleted by then.
"""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.commands import run
from lab.local_cluster import LocalCluster, LocalClusters
from trials.storage.backups import Backups, flip_bit, largest_pack
from trials.storage.database import Database


@pytest.fixture
def cluster(work: Path) -> Iterator[LocalCluster]:
    """A cluster on the disk `work`/disk, which the test can fill."""
    disk = work / "disk"
    disk.mkdir()
    run("mkfs.ext4", "-q", "-m", "0", work / "disk.img", "8G")
    run("mount", "-o", "loop", work / "disk.img", disk)

    with contextlib.closing(LocalClusters(disk)) as clusters:
        yield clusters.start()


def spare_bytes(disk: Path, database: Database) -> int:
    """Returns the space that a new file of a volume could take."""
    # Volumes leave a tenth of the disk free.
    usage = os.statvfs(disk)
    above_reserve = (usage.f_bavail - usage.f_blocks // 10) * usage.f_frsize

    # A thin volume gives back its free space, except for 32 MiB.
    free_blocks, block_bytes = map(int, database.shell("stat -f -c '%a %S' .").split())
    return above_reserve + max(0, free_blocks * block_bytes - (32 << 20))


@pytest.mark.needs("mkfs.ext4")
def test_restore_data_refused(
    cluster: LocalCluster, database: Database, backups: Backups, work: Path
) -> None:
    """Without room, or from a damaged backup, a restore stops no pod and leaves nothing behind."""
    # Most of the data is compressible, because a debug build encrypts slowly.
    database.shell("(yes | head -c 29000000; head -c 1000000 /dev/urandom) >table")
    backups.create()
    database.write("newer")
    pod_uid = database.namespace.pod(database.pod)["metadata"]["uid"]

    def assert_refused(reason: str) -> None:
        result = backups.restore_data(*database.restore_arguments, check=False)
        assert not result.ok
        assert reason in result.output
        assert "nothing was changed" in result.output

        assert database.namespace.pod(database.pod)["metadata"]["uid"] == pod_uid
        assert database.rows() == "newer"
        assert len(list(cluster.data_dir.glob("nodes/*/local-volumes/*"))) == 1
        assert "restore has not finished" not in cluster.orlop("status", check=False).output

    filler = work / "disk/filler"
    run("fallocate", "-l", spare_bytes(filler.parent, database) - (15 << 20), filler)
    assert_refused("no room")
    filler.unlink()

    flip_bit(largest_pack(backups.folder))
    assert_refused(f"cannot restore {database.claim}")
