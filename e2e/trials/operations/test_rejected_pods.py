"""Pods that their node rejects are replaced with backoff (kubernetes#72593, kubernetes#120160)."""

from lab import manifests
from lab.cluster import Namespace
from lab.waiting import ticks, wait_until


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

    reasons = {event["reason"] for event in namespace.api.items(namespace.path("events"))}
    assert "ReplacementBackOff" in reasons
