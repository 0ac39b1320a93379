"""The node with the database's volume is dead, and is removed as docs/guides/add-nodes.md says."""

from pathlib import Path

import pytest

from lab.hosts import Labs
from lab.installation import install, wait_until_lost
from trials.storage.backups import Backups
from trials.storage.database import start_database


@pytest.mark.xfail(
    raises=AssertionError,
    reason="`node remove --dead` advises `volume move`, which needs the node to be alive.",
)
def test_lost_node_remove_advice(labs: Labs, work: Path) -> None:
    """`node remove --dead` advises `backup restore-volumes`, which works for a dead node."""
    server, lost, other = labs.lan().hosts
    cluster = install([server], [server, lost, other])
    start_database(cluster.create_namespace(), node=lost.name)
    Backups(cluster, work).create()
    lost.power_off()
    wait_until_lost(cluster, lost)

    result = cluster.orlop("node", "remove", lost.name, "--dead", check=False)
    assert "restore-volumes" in result.output, result
