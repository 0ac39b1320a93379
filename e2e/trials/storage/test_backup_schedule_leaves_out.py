"""The data is on a disk that was offered as in docs/guides/persistent-volumes.md.

Such a volume is not in the backup (velero #8483).
"""

from pathlib import Path

from lab import manifests
from lab.local_cluster import LocalClusters
from lab.waiting import eventually, wait_until
from trials.storage.backups import KEY, Backups, backup_events, backup_status, server_flags

VOLUME = """
apiVersion: v1
kind: PersistentVolume
metadata: {name: ssd}
spec:
  storageClassName: disks
  capacity: {storage: 100Gi}
  accessModes: [ReadWriteOnce]
  hostPath: {path: /mnt/data}
"""


def test_backup_schedule_leaves_out(clusters: LocalClusters, work: Path) -> None:
    """A scheduled backup that leaves out a bound volume says so, as `backup create` does."""
    (work / "key").write_text(KEY)
    cluster = clusters.start(*server_flags(work), "--backup-schedule", "* * * * *", hollow=True)
    backups = Backups(cluster, work)
    namespace = cluster.create_namespace()
    namespace.apply(VOLUME)
    namespace.apply(manifests.claim("data", storageClassName="disks"))
    namespace.kubectl("wait", "pvc/data", "--for=jsonpath={.status.phase}=Bound")
    assert "not in the backup" in backups.create().output

    wait_until(
        lambda: backup_events(cluster, "BackupCreated"),
        "a scheduled backup succeeds",
        timeout=150,
        details=lambda: backup_events(cluster),
    )
    for attempt in eventually(10):
        with attempt:
            messages = [event["message"] for event in backup_events(cluster)]
            assert "not in the backup" in "\n".join([*messages, cluster.process.output])
            assert "BackupWarning" in str(backup_status(cluster))

    namespace.orlop("annotate", "pvc", "data", "backup.orlop.dev/exclude=true")
    assert "not in the backup" not in backups.create().output
