"""A slow host costs no more than a dead host: see "Uptime" in docs/promises.md."""

import logging
import time
from contextlib import AbstractContextManager

import pytest

from lab import faults
from lab.hosts import Host
from lab.installation import wait_until_ready
from lab.waiting import wait_until
from trials.apps.load import Load
from trials.hosts.servers import SERVER_NEEDS, Servers
from trials.hosts.websites import GATEWAY_PORT, Website

log = logging.getLogger(__name__)

pytestmark = pytest.mark.needs(*SERVER_NEEDS)

# Seconds for which requests can fail after a power cut.
POWER_CUT_BOUND = 15
# Seconds for which a process of `CONTROL_PATH` can stall without a failed request.
HARMLESS_STALL = 7
CONTROL_PATH = ("server", "agent")


@pytest.mark.timed
@pytest.mark.parametrize("part", [*CONTROL_PATH, "gateway", "wireguard", "dns", "shim", "disk"])
def test_stall_during_rollout(servers: Servers, part: str, subtests: pytest.Subtests) -> None:
    """Requests pass a gateway or a node port, a pod, DNS, a Service and a second pod."""
    back = Website(servers.namespace, "back", servers.hosts)
    front = Website(servers.namespace, "front", servers.hosts, UPSTREAM="back")
    durations = [3, HARMLESS_STALL, 15, 60] if part in CONTROL_PATH else [3, 15, 60]

    for turn, seconds in enumerate(durations):
        # These two roles have the most to lose. Both move when a server stalls.
        host = servers.controller() if turn % 2 else servers.leader()
        visitors = roll_out_during_stall(host, part, seconds, front, back)
        wait_until_ready(servers.namespace.cluster, host)

        log.info("%s of %s, %d s: %.1f s of failures", part, host, seconds, visitors.outage)
        with subtests.test(f"{seconds} s"):
            if part in CONTROL_PATH and seconds <= HARMLESS_STALL:
                assert visitors.failures == {}
            else:
                assert visitors.outage <= POWER_CUT_BOUND, visitors.failures


def stall(host: Host, part: str) -> AbstractContextManager[None]:
    if part == "disk":
        return faults.hung_disk(host)
    return faults.stalled(host, part)


def roll_out_during_stall(
    host: Host, part: str, seconds: int, front: Website, back: Website
) -> Load:
    """Replaces the pods of both websites, and returns the requests that were sent meanwhile."""
    with front.visitors([GATEWAY_PORT, front.node_port], rate=2) as visitors:
        front.start_rollout()
        back.start_rollout()
        with stall(host, part):
            time.sleep(seconds)

        # A server refuses requests until it has caught up.
        wait_until(
            lambda: front.namespace.api.request("GET", "/api/v1/nodes").status == 200,
            "the test's server answers",
        )
        front.wait_for_rollout()
        back.wait_for_rollout()
    return visitors
