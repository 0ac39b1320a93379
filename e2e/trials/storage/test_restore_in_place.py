"""A bad migration has emptied a table, and the operator wants the volume of the last backup.

Deleting the claim first would destroy the current data before anything has checked the backup
(velero #7345, #2598).
"""

import re

import pytest

from lab import manifests
from lab.cluster import Cluster, Namespace
from lab.waiting import wait_until
from trials.storage.backups import Backups
from trials.storage.database import Database


def advised_commands(cluster: Cluster) -> list[list[str]]:
    """Returns the arguments of the commands that `status` advises: to recover, and to delete."""
    findings = wait_until(
        lambda: cluster.status()["sections"]["claims"]["findings"], "status shows the kept files"
    )
    messages = " ".join(finding["message"] for finding in findings)
    commands = re.findall(r"`orlop (volume recover [^`]*)`", messages)
    assert len(commands) == 2, messages
    return [command.split() for command in commands]


@pytest.mark.gate
def test_restore_in_place(namespace: Namespace, database: Database, backups: Backups) -> None:
    """One command restores a bound claim. The replaced data stays until the user deletes it."""
    cluster = namespace.cluster
    backups.create()

    database.write("first")
    backups.restore_namespace(namespace.name, "--overwrite")
    assert database.rows() == "orders"

    database.write("second")
    backups.restore_data(*database.restore_arguments)
    assert database.rows() == "orders"
    assert len(database.kept_files()) == 2

    recover, _ = advised_commands(cluster)
    cluster.orlop(*recover)
    assert database.rows() == "second"

    _, delete = advised_commands(cluster)
    cluster.orlop(*delete)
    assert len(database.kept_files()) == 1

    # A restore into another claim leaves the original alone.
    backups.restore_data(*database.restore_arguments, "--to-claim", "copy")
    namespace.apply(manifests.pod_with_claim("copy"))
    namespace.wait_until_running("copy")
    assert namespace.exec("copy", "cat /data/rows").output == "orders"
    assert database.rows() == "second"
