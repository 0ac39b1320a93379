"""A tag that is built again while a Deployment uses it."""

import pytest

from lab.app import App
from lab.manifests import SLEEP, deployment, pod_spec
from trials.images.builds import build, reference

# A replica on each node: one node has the previous image, and the others do not.
CONSTRAINT = {
    "maxSkew": 1,
    "topologyKey": "kubernetes.io/hostname",
    "whenUnsatisfiable": "DoNotSchedule",
    "matchLabelKeys": ["pod-template-hash"],
    "labelSelector": {"matchLabels": {"app": "shop"}},
}


def release(app: App, version: str) -> None:
    build(app, f"FROM box:1\nRUN echo {version} >/version\n", tag="shop:prod")


@pytest.mark.gate
def test_two_versions_of_a_tag(app: App) -> None:
    """After a restart, all pods run the new image. If their images differ, `why` says so."""
    namespace = app.namespace
    wait_for_rollout = namespace.orlop.bind("rollout", "status", "deployment/shop")
    container = {"image": reference(app, "shop:prod")}
    release(app, "old")
    namespace.apply(deployment("shop", pod_spec(SLEEP, container)))
    wait_for_rollout()

    release(app, "new")
    spread = pod_spec(SLEEP, container, topologySpreadConstraints=[CONSTRAINT])
    namespace.apply(deployment("shop", spread, replicas=3))
    namespace.orlop("rollout", "restart", "deployment/shop")
    wait_for_rollout()
    versions = [namespace.exec(name, "cat /version").output for name in app.pod_names("shop")]
    assert versions == ["new"] * 3

    # Only the additional pod gets this image.
    release(app, "newer")
    namespace.orlop("scale", "deployment/shop", "--replicas=4")
    wait_for_rollout()
    explanation = namespace.orlop("why", "deployment/shop", check=False).output
    assert "shop:prod" in explanation
    assert "rollout restart" in explanation
