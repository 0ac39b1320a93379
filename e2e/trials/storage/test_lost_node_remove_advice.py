"""The node with the database's volume is dead, and is removed as docs/guides/add-nodes.md says."""

from pathlib import Path

from lab.hosts import Labs
from lab.installation import install, wait_until_lost
from trials.storage.backups import Backups
from trials.storage.database import start_database


def test_lost_node_remove_advice(labs: Labs, work: Path) -> None:
    """`node remove --dead` advises `backup restore-volumes`, which works for a dead node."""
    server, lost, other = labs.lan().hosts
    cluster = install([server], [server, lost, other])
    start_database(cluster.create_namespace(), node=lost.name)
    backups = Backups(cluster, work)
    backups.create()
    lost.power_off()
    wait_until_lost(cluster, lost)

    result = cluster.orlop("node", "remove", lost.name, "--dead", check=False)
    assert f"`orlop backup restore-volumes --from-node {lost.name}`" in result.output, result

    backups.restore_volumes("--from-node", lost.name)
    cluster.orlop("node", "remove", lost.name, "--dead")
