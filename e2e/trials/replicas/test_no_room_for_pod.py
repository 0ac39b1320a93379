"""The node of the replica has disk space, but no memory for the pod. A third node is empty.

See lvm-localpv#182 and local-path-provisioner#476.
"""

from lab import manifests
from lab.cluster import Cluster, Namespace
from trials.replicas.claims import wait_for_finding
from trials.replicas.workloads import start_on, start_workload


def most_of_the_memory(cluster: Cluster) -> str:
    """Returns a quantity of which a node can satisfy one request, but not two."""
    allocatable = cluster.api.get("/api/v1/nodes/node-1")["status"]["allocatable"]["memory"]
    number = allocatable.rstrip("KMGi")
    unit = allocatable.removeprefix(number)
    return f"{int(number) * 6 // 10}{unit}"


def test_no_room_for_pod(cluster: Cluster, namespace: Namespace) -> None:
    """The application runs after a drain, because one of the other nodes has room for it."""
    large = {"resources": {"requests": {"memory": most_of_the_memory(cluster)}}}
    workload = start_workload(namespace, "node-1", container=large)
    replica = workload.claim.wait_until_protected().replica
    neighbour = manifests.deployment("neighbour", manifests.pod_spec(manifests.SLEEP, large))
    start_on(namespace, replica, "neighbour", neighbour)

    assert "Insufficient memory" in wait_for_finding(cluster, "FailoverBlocked")

    (empty,) = {"node-2", "node-3"} - {replica}
    workload.claim.wait_until_protected(replica=empty)
    cluster.orlop("drain", "node-1", "--ignore-daemonsets")
    workload.wait_for_pod(empty)
