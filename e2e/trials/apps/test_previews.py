"""Previews of pull requests, with the logins of docs/guides/deploy-from-ci.md.

Other platforms keep a forgotten preview (coolify#9495) or its volume (coolify#11441), or delete
production with the preview (coolify#11534).
"""

from pathlib import Path

import pytest

from lab import images
from lab.app import App
from lab.cluster import Cluster
from lab.commands import Program
from lab.local_cluster import LocalClusters
from lab.waiting import assert_becomes, scaled, wait_until

PROJECT = """
services:
  web:
    image: previews:1
    command: [sleep, "3600"]
    stop_grace_period: 1s
    volumes: [data:/data]
volumes:
  data:
"""
PRODUCTION = "live"
PREVIEW = f"{PRODUCTION}-pr-12"
PRODUCTION_LOGIN = f"{PRODUCTION}:production"
PREVIEW_LOGIN = f"{PRODUCTION}-pr-*:previews"


def create_login(app: App, name: str, *flags: str) -> Program:
    """Creates a login for CI, and returns `orlop` with that login."""
    kubeconfig = app.orlop("login", "ci", name, "-n", PRODUCTION, *flags).stdout
    return app.orlop.bind(env={"KUBECONFIG": app.write(f"../{name}.kubeconfig", kubeconfig)})


def share_image(cluster: Cluster) -> None:
    """Offers the image to both logins, because the namespace of a new preview has no images."""
    public = cluster.namespace("kube-public")
    public.load_image(images.busybox("previews:1"))
    users = [f"--user=system:orlop:login:{login}" for login in (PRODUCTION_LOGIN, PREVIEW_LOGIN)]
    public.orlop("create", "rolebinding", "images", "--clusterrole=view", *users)


def volume_names(cluster: Cluster, namespace: str) -> list[str]:
    return [
        volume["metadata"]["name"]
        for volume in cluster.api.items("/api/v1/persistentvolumes")
        if volume["spec"].get("claimRef", {}).get("namespace") == namespace
    ]


@pytest.mark.gate
def test_previews(clusters: LocalClusters, work: Path) -> None:
    """A login reaches only its namespaces. A preview expires with its volume; production stays."""
    # The test changes kube-public and the roles of the cluster.
    cluster = clusters.start()
    app = App(cluster.create_namespace(PRODUCTION), work / "checkout")
    app.write_compose(PROJECT)
    production = create_login(app, "production")
    previews = create_login(app, "previews", "--previews")
    deploy_preview = previews.bind("deploy", "-p", "shop", "-n", PREVIEW)
    share_image(cluster)

    production("deploy", "-p", "shop", "-n", PRODUCTION, "--wait=ready")
    production("env", "set", "-p", "shop", "-n", PRODUCTION, "MAIL_PASSWORD=secret")
    deploy_preview("--ttl", "72h", "--wait=ready")
    previews("delete", "namespace", f"{PRODUCTION}-pr-13", "--ignore-not-found", "--wait=false")
    assert volume_names(cluster, PREVIEW) != []

    # Setting an expiry needs the permission to delete the namespace.
    expiry = "orlop.dev/ttl-seconds=1"
    app.orlop("create", "clusterrole", "patcher", "--verb=get,patch", "--resource=namespaces")
    app.orlop("create", "clusterrolebinding", "patcher", "--clusterrole=patcher", "--user=ann")
    annotate = app.orlop.bind("annotate", "--overwrite", "--as", "ann", "namespace", PREVIEW)
    wait_until(lambda: annotate("example.com/note=1", check=False).ok, "ann may annotate")
    assert not annotate(expiry, check=False).ok

    # Not even an administrator can make production expire.
    assert not app.deploy("-p", "shop", "-n", PRODUCTION, "--ttl", "1s", check=False).ok
    assert not app.orlop("annotate", "namespace", PRODUCTION, expiry, check=False).ok

    # The login for previews reaches neither the namespaces of others, nor the nodes.
    foreign = cluster.create_namespace(f"{PRODUCTION}-pr-other")
    privileged = "pod-security.kubernetes.io/enforce=privileged"
    assert not previews("get", "secrets", "-n", PRODUCTION, check=False).ok
    assert not previews("delete", "namespace", foreign.name, check=False).ok
    assert not previews("label", "--overwrite", "namespace", PREVIEW, privileged, check=False).ok

    # Each preview needs a lifetime within the limits.
    assert not previews("create", "namespace", f"{PRODUCTION}-pr-14", check=False).ok
    assert not deploy_preview("--ttl", "500ms", "--dry-run", check=False).ok
    assert not deploy_preview("--ttl", "721h", check=False).ok

    # The preview expires although its login is gone.
    deploy_preview("--ttl", f"{scaled(8)}s", "--wait=none")
    app.orlop("login", "revoke", PREVIEW_LOGIN)
    assert not previews("get", "pods", "-n", PREVIEW, check=False).ok

    assert_becomes(lambda: cluster.api.find(f"/api/v1/namespaces/{PREVIEW}"), None)
    assert_becomes(lambda: volume_names(cluster, PREVIEW), [])
    assert volume_names(cluster, PRODUCTION) != []
