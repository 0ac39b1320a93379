"""Builds away from the database, as with Coolify's build servers and Kamal's remote builders."""

from pathlib import Path

from lab.local_cluster import LocalClusters
from trials.images.builds import ORLOP_API, build, create_project


def test_build_node(clusters: LocalClusters, work: Path) -> None:
    """`--node` builds on a node that a taint keeps free of applications."""
    cluster = clusters.start()
    app = create_project(cluster, work)
    cluster.orlop("taint", "node", "node-3", "dedicated=build:NoSchedule")

    build(app, "FROM box:1\nRUN touch /built\n", "--node", "node-3")

    builds = cluster.api.items(app.namespace.path("builds", ORLOP_API))
    assert [item["status"]["node"] for item in builds] == ["node-3"]
