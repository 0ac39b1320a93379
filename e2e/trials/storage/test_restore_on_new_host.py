"""The only host is lost, and its backup is restored on a host with another name.

See k3s #12973 and rke2 #968.
"""

import re
from pathlib import Path

from lab import images
from lab.hosts import Labs
from lab.installation import install, wait_until_lost
from lab.waiting import assert_becomes, wait_until
from trials.storage.backups import Backups
from trials.storage.database import Database, start_database


def test_restore_on_new_host(labs: Labs, work: Path) -> None:
    """The commands that `backup restore` prints bring the database back within two minutes."""
    lost, replacement = labs.lan(2).hosts
    namespace = install([lost], [lost]).create_namespace()
    start_database(namespace)
    backups = Backups(namespace.cluster, work)
    backups.create()
    lost.power_off()

    restored = replacement.orlop(
        "backup", "restore", "--data-dir", replacement.server_dir, *backups.flags
    )
    replacement.start_server()
    replacement.start("agent", *replacement.join_flags())
    cluster = replacement.cluster()
    wait_until(lambda: cluster.is_node_ready(replacement.name), "the replacement is ready", 90)
    wait_until_lost(cluster, lost)
    replacement.load_image(images.busybox())

    for command in re.findall(r"(?m)^ *orlop (?!server)(.*)", restored.output):
        cluster.orlop(*command.split())

    database = Database(cluster.namespace(namespace.name))
    assert_becomes(database.rows, "orders", timeout=120, interval=1)
