"""By default a backup runs every six hours, but events are deleted after one hour.

k3s keeps failed snapshots as objects, and Velero has metrics for the last result; see also
rancher #25887.
"""

from pathlib import Path

from lab.local_cluster import LocalClusters
from lab.waiting import eventually, wait_until
from trials.storage.backups import KEY, backup_events, backup_status, server_flags


def test_backup_schedule_fails(clusters: LocalClusters, work: Path) -> None:
    """`orlop status` shows that scheduled backups fail, also after the events have expired."""
    # The backups fail because nobody creates the repository.
    (work / "key").write_text(KEY)
    cluster = clusters.start(*server_flags(work), "--backup-schedule", "* * * * *", hollow=True)
    events = wait_until(lambda: backup_events(cluster, "BackupFailed"), "a backup fails", 100)

    for event in events:
        cluster.api.delete(f"/api/v1/namespaces/kube-system/events/{event['metadata']['name']}")

    for attempt in eventually(10):
        with attempt:
            status = backup_status(cluster)
            assert status["health"] != "healthy", status
            assert "does not exist" in str(status["findings"])
