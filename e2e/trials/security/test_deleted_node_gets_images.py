"""The agent of a deleted Node keeps running."""

import os
import time

from lab.hosts import Labs
from lab.installation import install
from lab.waiting import wait_until
from trials.images.registry import MIB, disk_usage, push_blob
from trials.security.intruders import wireguard_peers


def test_deleted_node_gets_images(labs: Labs) -> None:
    """Its host gets no copies of the images that are pushed afterwards."""
    # With two nodes, only the deleted node could take the second copy.
    server, deleted, other = labs.lan().hosts
    cluster = install([server], [deleted, other])
    namespace = cluster.create_namespace()

    cluster.orlop("delete", "node", deleted.name)
    wait_until(lambda: deleted.name not in wireguard_peers(cluster), "the key is revoked")
    # The agent gets time to connect again.
    time.sleep(10)
    folder = deleted.path(deleted.agent_dir)
    used_before = disk_usage(folder)

    for _ in range(4):
        assert push_blob(namespace, "private", os.urandom(2 * MIB)).status == 201

    assert disk_usage(folder) - used_before < MIB
