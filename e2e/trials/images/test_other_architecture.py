"""A cluster with a node of another architecture, such as a Raspberry Pi or a cheap Arm server."""

from pathlib import Path

from lab import images
from lab.local_cluster import LocalClusters
from lab.manifests import SLEEP, pod
from trials.images.builds import create_project, reference

LABEL = "kubernetes.io/arch"
OTHER_ARCHITECTURE = "arm64" if images.ARCHITECTURE == "amd64" else "amd64"
PROJECT = """
services:
  web:
    build: .
    command: sleep 3600
    restart: always
    stop_grace_period: 1s
    deploy: {replicas: 3}
"""


def test_other_architecture(clusters: LocalClusters, work: Path) -> None:
    """`orlop deploy` keeps pods off the nodes for which it has not built, as Swarm does."""
    cluster = clusters.start()
    app = create_project(cluster, work)
    cluster.orlop("label", "--overwrite", "node", "node-3", f"{LABEL}={OTHER_ARCHITECTURE}")
    app.write("Dockerfile", "FROM box:1\nRUN touch /built\n")
    app.write("compose.yaml", PROJECT)

    app.deploy("--wait=ready")

    labels = cluster.api.get("/api/v1/nodes/node-3")["metadata"]["labels"]
    assert labels[LABEL] == OTHER_ARCHITECTURE, "the node has reset its label"
    assert "node-3" not in [replica["spec"]["nodeName"] for replica in app.pods("web")]

    # If a pod demands that node, `why` explains what is wrong.
    container = {"image": reference(app, images.BOX)}
    selector = {"kubernetes.io/hostname": "node-3"}
    app.namespace.apply(pod("plain", SLEEP, container, nodeSelector=selector))
    explanation = app.namespace.orlop("why", "pod/plain", check=False).output
    assert f"not built for {OTHER_ARCHITECTURE}" in explanation
