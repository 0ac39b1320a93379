"""A node seemed dead, and its volume was restored on another node.

Then the node returns, with the writes since the backup.
"""

import time
from pathlib import Path

from lab.cluster import Cluster
from lab.hosts import Labs
from lab.installation import install, wait_until_lost
from lab.waiting import assert_becomes, eventually, wait_until
from trials.replicas.claims import findings
from trials.storage.backups import Backups
from trials.storage.database import start_database


def warnings_about_node(cluster: Cluster, node: str) -> list[str]:
    """Returns the findings of `orlop status` and the warning events that name a node."""
    events = [
        f"{event['involvedObject']['name']} {event['message']}"
        for event in cluster.api.items("/api/v1/events")
        if event["type"] == "Warning"
    ]
    return [text for text in findings(cluster) + events if node in text]


def test_lost_node_returns(labs: Labs, work: Path) -> None:
    """`orlop status` or an event says that the node has writes which the restored volume lacks."""
    server, lost, other = labs.lan().hosts
    cluster = install([server], [server, lost, other])
    database = start_database(cluster.create_namespace(), node=lost.name)
    backups = Backups(cluster, work)
    backups.create()
    # The write must have a later timestamp than the backup.
    time.sleep(1)
    database.write("more")

    lost.power_off()
    wait_until_lost(cluster, lost)
    backups.restore_volumes("--from-node", lost.name, "--to-node", server.name)
    assert_becomes(database.rows, "orders", interval=1)

    lost.power_on()
    lost.start_again()
    wait_until(lambda: cluster.is_node_ready(lost.name), f"{lost.name} is ready")

    for attempt in eventually(40, interval=5):
        with attempt:
            warnings = warnings_about_node(cluster, lost.name)
            assert any(database.claim in text or "pvc-" in text for text in warnings), warnings
