"""A database has its only copy on one disk, and there has never been a backup."""

from lab.cluster import Namespace
from lab.waiting import eventually
from trials.storage.backups import backup_status
from trials.storage.database import Database


def test_no_backup_is_healthy(namespace: Namespace, database: Database) -> None:
    """`orlop status` warns about a bound local volume that is in no backup and is not excluded."""
    for attempt in eventually(10, interval=2):
        with attempt:
            status = backup_status(namespace.cluster)
            assert status["health"] == "warning", status

    explanation = namespace.orlop("why", f"pvc/{database.claim}", check=False)
    assert "orlop backup enable --repository" in explanation.output
