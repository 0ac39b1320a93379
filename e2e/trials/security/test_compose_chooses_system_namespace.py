"""A project in kube-system could mount the cluster's Secrets, such as the receivers of alerts."""

from pathlib import Path

from lab import images
from lab.app import App
from lab.local_cluster import LocalClusters
from trials.images.builds import ORLOP_API

PROJECT = """
name: kube-system
services:
  web: {image: "box:1", restart: always, secrets: [theme]}
secrets:
  theme: {external: true, name: orlop-alerts}
"""


def test_compose_chooses_system_namespace(clusters: LocalClusters, work: Path) -> None:
    """A Compose file cannot deploy itself into kube-system with `name:`."""
    cluster = clusters.start()
    cluster.namespace("kube-public").load_image(images.busybox())
    system = cluster.namespace("kube-system")
    receiver = "--from-literal=slack=https://192.0.2.1/of-the-cluster"
    system.orlop("create", "secret", "generic", "orlop-alerts", receiver)
    app = App(cluster.namespace("shop"), work / "checkout")
    app.write_compose(PROJECT)

    result = app.deploy("--wait=ready", check=False)

    assert cluster.api.items(system.path("apps", ORLOP_API)) == []
    assert "kube-system" in result.output
