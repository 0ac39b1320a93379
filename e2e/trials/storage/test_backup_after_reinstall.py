"""A host is lost, and installed again with the same flags for backups.

The empty cluster uses the repository of the lost cluster. restic applies a retention policy to each
host separately; see also k8up #686.
"""

import pytest

from lab import sandbox
from lab.local_cluster import LocalCluster
from trials.storage.backups import Backups, backup_id
from trials.storage.database import start_database


@pytest.mark.gate
def test_backup_after_reinstall(cluster: LocalCluster, backups: Backups) -> None:
    """--keep deletes only the backups of its own cluster, or the backup is refused."""
    start_database(cluster.create_namespace())
    backup_with_data = backup_id(backups.create())

    cluster.close()
    sandbox.remove_tree(cluster.data_dir)
    cluster.start()

    result = backups.create("--keep", "1", check=False)
    assert backup_with_data in backups.list().output, result
