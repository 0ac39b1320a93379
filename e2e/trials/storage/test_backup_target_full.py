"""The disk of the repository is full.

The guide forbids `restic forget` and `restic prune`, so --keep is the only way to delete backups.
restic has an option for this situation (restic #1140, #1153).
"""

from pathlib import Path

import pytest

from lab.commands import run
from lab.local_cluster import LocalClusters
from trials.storage.backups import Backups, backup_times

DISK_BYTES = 8 << 20


def test_backup_target_full(clusters: LocalClusters, work: Path) -> None:
    """On a full target, a smaller --keep deletes old backups, so that backups can work again."""
    backups = Backups(clusters.start(hollow=True), work)
    backups.folder.mkdir()
    run("mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "none", backups.folder)
    for _ in range(3):
        backups.create()
    with pytest.raises(OSError, match="No space left"):
        (backups.folder / "filler").write_bytes(bytes(DISK_BYTES))

    result = backups.create("--keep", "1", check=False)
    assert len(backup_times(backups.list())) in (1, 2), result
