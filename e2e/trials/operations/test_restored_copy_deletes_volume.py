"""An operator restores a backup on a spare host in the same network, to test it.

The real server restarts meanwhile. Then the operator deletes the application in the copy.
"""

import time
from pathlib import Path

from lab.hosts import Labs
from lab.installation import install
from lab.waiting import assert_stays, wait_until
from trials.storage.backups import Backups
from trials.storage.database import start_database


def test_restored_copy_deletes_volume(labs: Labs, work: Path) -> None:
    """A deletion in a restored copy of a cluster deletes no volume on a node of the original."""
    server, node, spare = labs.lan().hosts
    original = install([server], [node])
    namespace = original.create_namespace()
    start_database(namespace)
    backups = Backups(original, work)
    backups.create()

    spare.orlop("backup", "restore", "--data-dir", spare.server_dir, *backups.flags)
    spare.start_server()

    # While the node has no server, it searches the network and finds the copy.
    server.stop("server")
    time.sleep(10)
    server.start_server()

    volumes = node.path(node.agent_dir / "nodes" / node.name / "local-volumes")
    files = wait_until(lambda: set(volumes.glob("pvc-*")), "the volume has a file")
    spare.orlop("delete", "namespace", namespace.name, "--wait=false")

    assert_stays(lambda: set(volumes.glob("pvc-*")), files, seconds=45)
