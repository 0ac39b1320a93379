"""No pod runs with a volume (velero #1919), and another claim was never bound (velero #7233)."""

from lab import manifests
from lab.cluster import Namespace
from lab.waiting import wait_until
from trials.storage.backups import Backups
from trials.storage.database import Database


def test_restore_unused_claim(namespace: Namespace, database: Database, backups: Backups) -> None:
    """An unused volume is restored without starting its workload. A pending claim does no harm."""

    def start() -> None:
        namespace.kubectl("scale", "statefulset/db", "--replicas=1")
        namespace.wait_until_running(database.pod)

    def stop() -> None:
        namespace.kubectl("scale", "statefulset/db", "--replicas=0")
        wait_until(lambda: not namespace.api.items(namespace.path("pods")), "the pod is gone")

    namespace.apply(manifests.claim("pending", storageClassName="missing"))
    stop()
    backups.create()
    start()
    database.write("damage")
    stop()

    backups.restore_data(*database.restore_arguments)

    assert namespace.api.get(namespace.path("statefulsets/db", "apps/v1"))["spec"]["replicas"] == 0
    start()
    assert database.rows() == "orders"
