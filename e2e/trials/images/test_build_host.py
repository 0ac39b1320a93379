"""A node that is reserved for builds by its role."""

from pathlib import Path

from lab.cluster import Namespace
from lab.local_cluster import LocalClusters
from trials.images.builds import ORLOP_API, build, create_project

ROLE = "node-role.kubernetes.io/build"
DOCKERFILE = "FROM box:1\nRUN touch /built\n"


def nodes_of_builds(namespace: Namespace) -> set[str]:
    builds = namespace.api.items(namespace.path("builds", ORLOP_API))
    return {item["status"]["node"] for item in builds}


def test_build_host(clusters: LocalClusters, work: Path) -> None:
    """Builds use the build host without a flag. While it is cordoned, they warn and move."""
    cluster = clusters.start()
    app = create_project(cluster, work)
    cluster.orlop("label", "node", "node-3", f"{ROLE}=")
    cluster.orlop("taint", "node", "node-3", f"{ROLE}:NoSchedule")

    build(app, DOCKERFILE)
    assert nodes_of_builds(app.namespace) == {"node-3"}

    cluster.orlop("cordon", "node-3")
    result = build(app, DOCKERFILE)
    assert nodes_of_builds(app.namespace) in ({"node-1", "node-3"}, {"node-2", "node-3"})
    assert "each build host is down" in result.output
