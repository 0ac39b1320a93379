"""Another program has changed the files of the repository."""

import os
from pathlib import Path

from lab.local_cluster import LocalClusters
from lab.waiting import eventually
from trials.storage.backups import Backups, backup_events, backup_status, backup_times, largest_pack
from trials.storage.database import Database
from trials.storage.targets import DirectoryTarget


def test_foreign(clusters: LocalClusters, work: Path) -> None:
    """Foreign files stop neither the verification, nor the schedule, nor the expiry of backups.

    A file manager leaves .DS_Store in each folder of a share (rest-server #219, k3s #10292).
    """
    cluster = clusters.start(hollow=True)
    target = DirectoryTarget(cluster, work)
    target.enable()
    first_times = backup_times(cluster.orlop("backup", "list"))
    for folder, _, _ in os.walk(target.folder):
        Path(folder, ".DS_Store").write_bytes(b"\0\0\0\1Bud1")

    cluster.orlop("backup", "verify")
    target.enable("--schedule", "@every 5s", "--keep", "1")

    for attempt in eventually(interval=1):
        with attempt:
            assert backup_events(cluster, "BackupCreated"), backup_status(cluster)
            times = backup_times(cluster.orlop("backup", "list"))
            assert len(times) == 1
            assert times != first_times


def test_truncated(database: Database, backups: Backups) -> None:
    """The verification names the volume, and the next backup stores the missing data again.

    A file with the data of the volume has lost its second half (restic #3082).
    """
    database.shell("head -c 4194304 /dev/urandom >table")
    backups.create()
    pack = largest_pack(backups.folder)
    os.truncate(pack, pack.stat().st_size // 2)

    result = backups.verify(check=False)
    assert not result.ok
    assert database.claim in result.output

    backups.create()
    backups.restore_data(*database.restore_arguments, "--to-claim", "copy")
