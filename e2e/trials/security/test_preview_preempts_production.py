"""A pod of a preview has the highest priority, and requests all memory of a node."""

import pytest

from lab.api import Object
from lab.local_cluster import LocalClusters
from lab.manifests import SLEEP, pod
from lab.waiting import ticks
from trials.security.tenants import create_preview


def requesting(memory: str) -> Object:
    return {"resources": {"requests": {"memory": memory}}}


@pytest.mark.xfail(raises=AssertionError, reason="a login for previews may use every PriorityClass")
def test_preview_preempts_production(clusters: LocalClusters) -> None:
    """A login for previews, which has no access to production, cannot have its pods deleted."""
    # With a second node, the scheduler would not need to preempt.
    cluster = clusters.start(nodes=1)
    production = cluster.create_namespace("shop")
    production.apply(pod("db", SLEEP, requesting("64Mi")))
    production.wait_until_running("db")
    job = create_preview(production)

    # The server may refuse the pod.
    memory = cluster.api.get("/api/v1/nodes/node-1")["status"]["allocatable"]["memory"]
    large = pod("large", SLEEP, requesting(memory), priorityClassName="system-node-critical")
    job.api.request("POST", job.path("pods"), large)

    for _ in ticks(20):
        assert production.pods("app=db"), production.orlop("get", "events").output
