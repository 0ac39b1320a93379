"""The most common disaster: the node with the database's volume is dead. There is a good backup."""

import re
from pathlib import Path

from lab.hosts import Labs
from lab.installation import install, wait_until_lost
from lab.waiting import assert_becomes, eventually
from trials.storage.database import start_database
from trials.storage.targets import DirectoryTarget


def test_lost_node_advice(labs: Labs, work: Path) -> None:
    """`orlop why` shows the backup's age, and a restore that then says how to remove the node."""
    server, lost, other = labs.lan().hosts
    cluster = install([server], [server, lost, other])
    namespace = cluster.create_namespace()
    database = start_database(namespace, node=lost.name)
    DirectoryTarget(cluster, work).enable()
    lost.power_off()
    wait_until_lost(cluster, lost)

    for attempt in eventually(30, interval=5):
        with attempt:
            explanation = namespace.orlop("why", "statefulset/db", check=False).output
            restore_commands = re.findall(r"orlop (backup restore-volumes.*)", explanation)
            assert restore_commands, explanation
    assert "was last backed up" in explanation

    restored = cluster.orlop(*restore_commands[0].split())
    assert_becomes(database.rows, "orders", interval=1)

    remove_command = re.search(r"`orlop (node remove .*)`", restored.output)
    assert remove_command, restored
    cluster.orlop(*remove_command[1].split())
