"""Replicated claims: first without a node for replicas, then with too few servers to fail over."""

from lab.local_cluster import LocalClusters
from lab.manifests import claim, object_list, pod_with_claim
from trials.status.guide import Status, finding, no_finding, summary

ANNOTATIONS = {
    "required": {"orlop.dev/replicate": "true"},
    "optional": {"orlop.dev/replicate": "if-possible"},
    "automatic": {"orlop.dev/failover": "automatic"},
}


def test_replicas(clusters: LocalClusters) -> None:
    """`orlop status` reports replicas as the guide says."""
    cluster = clusters.start()
    namespace = cluster.create_namespace()
    status = Status(cluster.orlop)
    cluster.orlop("cordon", "node-2", "node-3")
    for name, annotations in ANNOTATIONS.items():
        namespace.apply(object_list(claim(name, annotations=annotations), pod_with_claim(name)))

    status.shows(
        {
            "A required replica cannot be placed": [
                finding("replicas", "problem", "required", "^ReplicaUnplaced")
            ],
            "Without room for an optional replica, it is a warning": [
                finding("replicas", "warning", "optional", "^ReplicaUnplaced")
            ],
        }
    )

    cluster.orlop("uncordon", "node-2")
    status.shows(
        {
            "Automatic failover was chosen, and is not in force": [
                finding("replicas", "problem", "automatic", "^FailoverBlocked")
            ],
            "A replica that is a few seconds behind": [
                summary("replicas", "3 of 3 current"),
                no_finding("replicas", "required"),
            ],
        }
    )
    status.prints(r"/required: node-1 → node-2, \d+ s behind, manual failover$")
