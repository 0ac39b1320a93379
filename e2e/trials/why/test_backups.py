"""What `orlop status` and the alerts know about scheduled backups."""

from pathlib import Path

import pytest

from lab.alerts import AlertReceiver
from lab.cluster import Cluster
from lab.local_cluster import LocalCluster, LocalClusters
from lab.waiting import eventually
from trials.storage.backups import Backups, server_flags
from trials.storage.database import start_database


@pytest.fixture
def backed_up(clusters: LocalClusters, work: Path) -> LocalCluster:
    """A cluster with a claim, which is backed up each minute."""
    cluster = clusters.start()
    start_database(cluster.create_namespace())
    assert "1 volume" in Backups(cluster, work).create().output

    cluster.stop()
    cluster.flags = [*server_flags(work), "--backup-schedule", "* * * * *"]
    cluster.start()
    return cluster


def backups_section(cluster: Cluster) -> str:
    text = cluster.orlop("status", check=False).stdout
    return text.split("\nBackups")[1].split("\nAlerts")[0]


def test_age_of_claim(backed_up: LocalCluster) -> None:
    """`orlop status` shows the last good backup of a claim."""
    for attempt in eventually(120, interval=2):
        with attempt:
            assert "last success" in backups_section(backed_up)

    assert "last good backup" in backups_section(backed_up)


def test_failure_alerts(backed_up: LocalCluster, work: Path) -> None:
    """A failed scheduled backup is a problem and sends an alert. A manual backup resolves it."""
    backups = Backups(backed_up, work)
    repository = backups.folder
    with AlertReceiver() as receiver:
        receiver.subscribe(backed_up)

        moved = repository.rename(work / "moved")
        repository.touch()
        for attempt in eventually(120, interval=2):
            with attempt:
                assert "has failed" in backups_section(backed_up)

        for attempt in eventually(100):
            with attempt:
                assert "backup" in " ".join(receiver.firing()).lower()

    repository.unlink()
    moved.rename(repository)
    backups.create("--require-repository")
    assert "has failed" not in backups_section(backed_up)
