"""The only server is lost, and its backup is restored on another host. The node has survived."""

import time
from pathlib import Path

import pytest

from lab.api import condition
from lab.hosts import Labs
from lab.installation import install
from lab.waiting import assert_becomes, eventually
from trials.storage.backups import Backups
from trials.storage.database import Database, start_database

ADVICE = "orlop node take-over"


@pytest.mark.gate
def test_take_over_nodes(labs: Labs, work: Path) -> None:
    """The node joins the restored cluster only on command, keeps its data, and never goes back."""
    old_server, node, new_server = labs.lan().hosts
    original = install([old_server], [node])
    database = start_database(original.create_namespace())
    backups = Backups(original, work)
    backups.create()
    database.write("later")
    old_server.stop("server")

    restore = new_server.orlop.bind("backup", "restore", "--data-dir", new_server.server_dir)
    assert ADVICE in restore(*backups.flags).output
    new_server.start_server()
    restored = new_server.cluster()
    restored_database = Database(restored.namespace(database.namespace.name))

    # The node finds the restored server, but does not change to it by itself.
    for attempt in eventually():
        with attempt:
            assert ADVICE in node.log("agent")
    assert condition(restored.api.get(f"/api/v1/nodes/{node.name}"), "Ready") == "Unknown"
    assert ADVICE in restored.orlop("why", f"node/{node.name}", check=False).output

    restored.orlop("node", "take-over")
    assert_becomes(lambda: restored.is_node_ready(node.name), True, timeout=120)
    assert_becomes(restored_database.rows, "later")

    # The old server returns, and is the only server that the node can find.
    new_server.stop("server")
    old_server.start_server()
    time.sleep(8)
    assert not original.api.items("/orlop/v1/heartbeats")

    new_server.start_server()
    assert_becomes(restored_database.rows, "later", timeout=120)
