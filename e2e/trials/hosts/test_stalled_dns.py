"""The pods of a silent agent stay in their Services, so they must work without the agent."""

import time

import pytest

from lab import faults
from trials.hosts.servers import SERVER_NEEDS, Servers
from trials.hosts.websites import GATEWAY_PORT, Website

pytestmark = pytest.mark.needs(*SERVER_NEEDS)


def test_stalled_dns(servers: Servers) -> None:
    """A pod that calls a Service by name keeps answering while its agent stalls for 15 seconds."""
    *sound, stalled = servers.hosts
    Website(servers.namespace, "back", sound)
    front = Website(servers.namespace, "front", [stalled], UPSTREAM="back")

    with front.visitors([GATEWAY_PORT], rate=2) as visitors:
        # Without a restart, only the DNS process can have answered.
        for restart in (False, True):
            with faults.stalled(stalled, "agent", restart=restart):
                time.sleep(15)

    assert visitors.failures == {}
