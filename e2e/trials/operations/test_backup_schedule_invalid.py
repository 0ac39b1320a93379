"""The configuration file of a server that restarts has a typing error in the schedule."""

from pathlib import Path

from lab.local_cluster import LocalClusters
from lab.waiting import eventually
from trials.storage.backups import Backups, backup_status, server_flags


def test_backup_schedule_invalid(clusters: LocalClusters, work: Path) -> None:
    """A server with an invalid --backup-schedule starts, and `orlop status` reports the fault."""
    # This concerns only the server.
    cluster = clusters.start(*server_flags(work), "--backup-schedule=nightly", nodes=1, hollow=True)
    Backups(cluster, work).create()

    for attempt in eventually(interval=1):
        with attempt:
            assert "is invalid" in str(backup_status(cluster))
