"""Replicas, moves and restores choose their node by its free space."""

from lab.cluster import Cluster
from lab.waiting import ticks


def nodes_without_report(cluster: Cluster) -> list[str]:
    return [
        node["metadata"]["name"]
        for node in cluster.api.items("/api/v1/nodes")
        if "local.orlop.dev/space" not in node["metadata"].get("annotations", {})
    ]


def test_space_of_new_node(cluster: Cluster) -> None:
    """A node reports its space as soon as it is ready, not with its periodic check after 15 s."""
    # A scaled timeout would include the periodic check.
    for _ in ticks(5):
        if not nodes_without_report(cluster):
            break
    assert nodes_without_report(cluster) == []
