"""Helm 4 uses server-side apply without force.

Fields that Orlop has written on its own initiative must not be in its way.
"""

import pytest

from lab import manifests
from lab.api import Object
from lab.cluster import Namespace
from lab.waiting import wait_until

LIKE_HELM = ("--server-side", "--field-manager=helm")
TRAEFIK_CRD = """
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: middlewares.traefik.io}
spec:
  group: traefik.io
  scope: Namespaced
  names: {kind: Middleware, plural: middlewares}
  versions:
  - name: v1alpha1
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, properties: {spec: {type: object}}}}
"""


@pytest.mark.xfail(
    raises=AssertionError, reason="Orlop owns the fields of its placeholder for Traefik's CRD"
)
def test_traefik(namespace: Namespace) -> None:
    """The CRD of Traefik's chart can be installed."""
    placeholder = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/middlewares.traefik.io"
    wait_until(lambda: namespace.api.find(placeholder), "Orlop has created its placeholder")

    result = namespace.apply(TRAEFIK_CRD, *LIKE_HELM, "--dry-run=server", check=False)

    assert result.ok, result.output


def release(script: str) -> Object:
    deployment = manifests.deployment("web", manifests.pod_spec(script))
    deployment["metadata"]["annotations"] = {"orlop.dev/auto-rollback": "true"}
    return deployment


@pytest.mark.xfail(
    raises=AssertionError, reason="an automatic rollback takes the ownership of the pod template"
)
def test_after_rollback(namespace: Namespace) -> None:
    """The fix of a release can be applied after an automatic rollback."""

    def script() -> str:
        deployment = namespace.api.get(namespace.path("deployments/web", "apps/v1"))
        return deployment["spec"]["template"]["spec"]["containers"][0]["command"][-1]

    namespace.apply(release("exec sleep 1000"), *LIKE_HELM)
    namespace.orlop("rollout", "status", "deployment/web")
    namespace.apply(release("exit 1"), *LIKE_HELM)
    wait_until(lambda: script() == "exec sleep 1000", "the release is rolled back", timeout=300)

    result = namespace.apply(release("exec sleep 2000"), *LIKE_HELM, check=False)

    assert result.ok, result.output
