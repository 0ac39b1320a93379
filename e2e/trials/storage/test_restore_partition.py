"""A new version is tried on one pod of a StatefulSet.

Kubernetes creates the pods below a partition with the previous version, even if they are deleted.
Databases often cannot return to a version after they have run a later version.
"""

from pathlib import Path

from lab.local_cluster import LocalClusters
from lab.waiting import assert_becomes, wait_until
from trials.storage.backups import Backups

DATABASE = """
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  replicas: 2
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec: {containers: [{name: main, image: "db:1"}]}
"""


def test_restore_partition(clusters: LocalClusters, work: Path) -> None:
    """After `restore-namespace`, the pod below the partition has its version of the backup."""
    namespace = clusters.start(hollow=True).create_namespace()
    backups = Backups(namespace.cluster, work)

    def images() -> list[str]:
        return [pod["spec"]["containers"][0]["image"] for pod in namespace.pods()]

    namespace.apply(DATABASE)
    namespace.kubectl("rollout", "status", "statefulset/db")
    partition = {"spec": {"updateStrategy": {"rollingUpdate": {"partition": 1}}}}
    namespace.api.patch(namespace.path("statefulsets/db", "apps/v1"), partition)
    namespace.kubectl("set", "image", "statefulset/db", "main=db:2")
    assert_becomes(images, ["db:1", "db:2"])

    backups.create()
    namespace.kubectl("delete", "namespace", namespace.name)
    backups.restore_namespace(namespace.name)

    wait_until(lambda: len(images()) == 2, "both pods exist")
    assert images() == ["db:1", "db:2"]
