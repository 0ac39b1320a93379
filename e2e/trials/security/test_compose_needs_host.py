"""Compose services that ask for access to their host."""

from pathlib import Path

import pytest

from lab import images
from lab.app import App
from lab.commands import Result
from lab.local_cluster import LocalClusters
from trials.security.tenants import POD_SECURITY_LABEL

PROJECT = """
services:
  web: {image: "box:1", restart: always, stop_grace_period: 1s, %s}
"""


def deploy(app: App, keys: str, *flags: str, check: bool = True) -> Result:
    app.write("compose.yaml", PROJECT % keys)
    return app.deploy("--wait=none", *flags, check=check)


def pod_security_level(app: App) -> str | None:
    labels = app.cluster.api.get(f"/api/v1/namespaces/{app.name}")["metadata"]["labels"]
    return labels.get(POD_SECURITY_LABEL)


@pytest.mark.gate
def test_compose_needs_host(clusters: LocalClusters, work: Path) -> None:
    """A namespace that `orlop deploy` creates enforces `baseline`.

    A project that needs more says so in its plan, and gets it only with --yes.
    """
    cluster = clusters.start()
    cluster.namespace("kube-public").load_image(images.busybox())
    app = App(cluster.namespace("shop"), work / "checkout")

    deploy(app, "init: true")
    assert pod_security_level(app) == "baseline"

    assert "hostPID" in deploy(app, "pid: host", "--dry-run").output
    result = deploy(app, "pid: host", check=False)
    assert result.status == 1
    assert "--yes" in result.output
    assert pod_security_level(app) == "baseline"

    deploy(app, "pid: host", "--yes")
    assert pod_security_level(app) == "privileged"

    # The confirmation is remembered, but does not cover a further privilege.
    deploy(app, "pid: host, init: true")
    result = deploy(app, "pid: host, privileged: true", check=False)
    assert result.status == 1
    assert "--yes" in result.output

    # A namespace without a level needs the confirmation too.
    unlabelled = App(cluster.create_namespace("unlabelled"), work / "checkout")
    result = deploy(unlabelled, 'volumes: ["/etc:/host"]', check=False)
    assert result.status == 1
    assert "--yes" in result.output
    assert "/etc" in result.output

    deploy(unlabelled, 'volumes: ["/etc:/host"]', "--yes")
    assert pod_security_level(unlabelled) is None
