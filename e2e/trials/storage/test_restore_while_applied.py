"""A GitOps controller applies a StatefulSet while its volume is being restored (velero #7487)."""

import time

from lab.cluster import Namespace
from lab.waiting import wait_until
from trials.storage.backups import Backups
from trials.storage.database import Database, delete_with_volumes, stateful_set


def test_restore_while_applied(namespace: Namespace, database: Database, backups: Backups) -> None:
    """If the restore exits with 0, the pod has the data."""
    # The large file keeps the restore busy while the StatefulSet is applied.
    database.shell("head -c 60000000 /dev/urandom >table")
    backups.create()
    delete_with_volumes(namespace)

    api = namespace.api
    with backups.restore_namespace.start(namespace.name) as restore:
        wait_until(
            lambda: api.find(f"/api/v1/namespaces/{namespace.name}"),
            "the namespace exists again",
            timeout=120,
            interval=0.02,
            details=lambda: restore.output,
        )
        time.sleep(0.1)
        response = api.request("POST", namespace.path("statefulsets", "apps/v1"), stateful_set())
        # On a busy host, the restore may win the race.
        assert response.status in (201, 409)
        result = restore.wait(check=False)

    if result.ok:
        namespace.wait_until_running(database.pod)
        assert database.rows() == "orders", result
