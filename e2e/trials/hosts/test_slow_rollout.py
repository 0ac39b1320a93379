"""A deleted pod must keep running while a node still sends requests to it."""

import time

import pytest

from lab import faults, manifests
from lab.waiting import wait_until
from trials.hosts.servers import SERVER_NEEDS, Servers
from trials.hosts.websites import CONTAINER, GATEWAY_PORT, Website

pytestmark = pytest.mark.needs(*SERVER_NEEDS)


@pytest.mark.timed
def test_slow_rollout(servers: Servers) -> None:
    """A rolling update loses no request while the agent of another node stalls for 7 seconds."""
    *busy, bystander = servers.hosts
    website = Website(servers.namespace, "web", busy)

    with website.visitors([GATEWAY_PORT, website.node_port], rate=5) as visitors:
        with faults.stalled(bystander, "agent"):
            website.start_rollout()
            time.sleep(7)
        website.wait_for_rollout()

    assert visitors.failures == {}


@pytest.mark.timed
def test_late_node_is_named_and_dead_host_is_not_awaited(servers: Servers) -> None:
    """A pod waits up to its grace period for a stalled agent, and not for a host that is off."""
    first, _, bystander = servers.hosts
    namespace = servers.namespace
    Website(namespace, "web", [first])
    spec = {"containers": [CONTAINER], "nodeName": first.name, "terminationGracePeriodSeconds": 10}
    for name in ("sound", "stalled", "off"):
        namespace.apply(manifests.manifest("v1", "Pod", name, spec, labels={"app": "web"}))
    namespace.kubectl("wait", "pods", "--all", "--for=condition=Ready", "--timeout=60s")

    def timeouts() -> dict[str, str]:
        events = namespace.path("events?fieldSelector=reason=EndpointDrainTimeout")
        return {
            event["involvedObject"]["name"]: event["message"]
            for event in namespace.api.items(events)
        }

    namespace.kubectl("delete", "pod", "sound")

    with faults.stalled(bystander, "agent", restart=False):
        namespace.kubectl("delete", "pod", "stalled")
        message = wait_until(lambda: timeouts().get("stalled"), "the pod has an event")
    assert f"after 10s, although node {bystander.name} has not confirmed" in message

    wait_until(lambda: namespace.cluster.is_node_ready(bystander.name), "the node is ready")
    with faults.paused(bystander):
        wait_until(lambda: not namespace.cluster.is_node_ready(bystander.name), "the node is lost")
        namespace.kubectl("delete", "pod", "off")
        assert list(timeouts()) == ["stalled"]
