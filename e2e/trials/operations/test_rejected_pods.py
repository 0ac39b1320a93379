"""A ReplicaSet replaces each pod that its node rejects (kubernetes#72593, kubernetes#120160)."""

import pytest

from lab import manifests
from lab.cluster import Namespace
from lab.waiting import ticks, wait_until


@pytest.mark.xfail(
    raises=AssertionError, reason="the ReplicaSet controller replaces failed pods without backoff"
)
def test_rejected_pods(namespace: Namespace) -> None:
    """A Deployment whose pods the nodes reject creates fewer than 30 pods in a minute."""
    forbidden = {"sysctls": [{"name": "kernel.msgmax", "value": "65536"}]}
    namespace.apply(manifests.deployment("web", manifests.pod_spec(securityContext=forbidden)))
    failed_pods = namespace.path("pods?fieldSelector=status.phase=Failed")
    wait_until(lambda: namespace.api.items(failed_pods), "a node rejects a pod")

    # In a minute, even a slow host reaches the limit if there is no backoff.
    for _ in ticks(60, interval=2):
        pod_count = len(namespace.pods())
        assert pod_count < 30
