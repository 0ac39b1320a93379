"""A host is renamed, or its disk is put into another host (local-path-provisioner #31).

The file of the volume is intact, and newer than the backup. The guide sends the user to
`restore-volumes --from-node`.
"""

import pytest

from lab.local_cluster import LocalCluster
from lab.waiting import assert_becomes
from trials.storage.backups import Backups
from trials.storage.database import start_database


@pytest.mark.gate
def test_restore_over_newer_data(cluster: LocalCluster, backups: Backups) -> None:
    """A file that is newer than the backup is not called an earlier copy, and can be adopted."""
    database = start_database(cluster.create_namespace(), node="node-3", rows="old")
    backups.create()
    database.write("new")

    cluster.stop()
    nodes = cluster.data_dir / "nodes"
    (nodes / "node-3/local-volumes").rename(nodes / "node-1/local-volumes")
    cluster.nodes = 2
    cluster.start()
    cluster.kubectl("delete", "node", "node-3")

    restore = backups.restore_volumes.bind("--from-node", "node-3", "--to-node", "node-1")
    result = restore(check=False)
    assert not result.ok
    assert "earlier copy" not in result.output
    assert "--adopt" in result.output

    restore("--adopt")
    assert_becomes(database.rows, "new", interval=1)
