"""A deleted pod must keep running while a node still sends requests to it."""

import time

import pytest

from lab import faults
from trials.hosts.servers import SERVER_NEEDS, Servers
from trials.hosts.websites import GATEWAY_PORT, Website

pytestmark = pytest.mark.needs(*SERVER_NEEDS)


@pytest.mark.timed
@pytest.mark.xfail(
    raises=AssertionError,
    reason="A pod gets SIGTERM 2 s after its deletion, even if a proxy has not confirmed that.",
)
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
