"""The interface of a pod outlives the agent that has created it.

The DHCP daemon of the CNI plugins forgets its leases when it restarts, and they expire:
https://github.com/containernetworking/plugins/issues/235
https://github.com/containernetworking/plugins/issues/767
"""

import contextlib
import signal
from pathlib import Path

import pytest

from lab import faults
from lab.hosts import Host
from lab.waiting import assert_becomes, eventually, wait_until
from trials.lan.interfaces import (
    RETRY_SECONDS,
    Interface,
    assert_host_reaches,
    assert_lan_reaches,
    served,
)
from trials.lan.objects import macvlan, pod
from trials.lan.pods import LanPods
from trials.lan.segments import Segment

pytestmark = pytest.mark.needs("dnsmasq")

# An agent creates this device last when it sets up the pod network.
PROBE_DEVICE = "orlop-probe"
BLOCK_DHCP = """
table netdev block-dhcp {
    chain egress { type filter hook egress device eth0 priority 0; udp dport 67 drop; }
}
"""


def test_agent_restart(pods: LanPods, lan: Segment, second: Host) -> None:
    """A pod keeps its link while its agent is down, and the next agent renews the lease.

    A pod that was deleted meanwhile loses its link.
    """
    pods.define(macvlan(lan))
    pods.create(pod("web", second))
    pods.create(pod("deleted", second))
    link = pods.wait_for_interface("web")
    deleted_link = pods.wait_for_interface("deleted")
    assert_lan_reaches("web", link.address)
    earlier_messages = len(lan.messages(link))

    stop_agent(second, link, signal.SIGTERM)
    start_agent(second, lan, link, renewals=1)

    stop_agent(second, link, signal.SIGKILL)
    pods.api.delete(pods.namespace.path("pods/deleted?gracePeriodSeconds=0"))
    # The first request may only confirm the saved lease.
    start_agent(second, lan, link, renewals=2)

    messages = set(lan.messages(link)[earlier_messages:])
    assert messages == {f"REQUEST {link.address}", f"ACK {link.address}"}
    assert pods.interface("web") == link
    assert pods.namespace.pod("web")["status"]["containerStatuses"][0]["restartCount"] == 0
    pods.assert_reported("web", link)
    pods.assert_connected(second, "web", link.address)
    lan.assert_removed(deleted_link, second)


@pytest.mark.gate
@pytest.mark.parametrize("order", ["lease-first", "pod-network-first"])
def test_agent_killed_during_start(
    pods: LanPods, lan: Segment, first: Host, second: Host, order: str
) -> None:
    """A starting agent does not disconnect its node from a pod's LAN address, even briefly.

    The agent confirms the lease and sets up the pod network concurrently. The test forces each
    order, and kills the agent before its next periodic check can repair anything.
    """
    pods.define(macvlan(lan))
    pods.create(pod("web", second))
    link = pods.wait_for_interface("web")
    assert_lan_reaches("web", link.address)
    stop_agent(second, link, signal.SIGTERM)
    second.run("ip", "link", "del", PROBE_DEVICE)

    with contextlib.ExitStack() as cleanup:
        if order == "lease-first":
            # The pod network waits for the list of Nodes.
            with faults.stalled(first, "server"):
                start_agent(second, lan, link, renewals=1)
        else:
            second.run("nft", "-f", "-", stdin=BLOCK_DHCP)
            cleanup.callback(second.shell, "nft delete table netdev block-dhcp")
            second.start("agent")

        devices = Path(f"/proc/{second.pid}/net/dev")
        wait_until(
            lambda: PROBE_DEVICE in devices.read_text(), "the pod network is set up", interval=0.05
        )
        stop_agent(second, link, signal.SIGKILL)


def stop_agent(host: Host, link: Interface, how: signal.Signals) -> None:
    """Stops the agent. The LAN and the host must still reach the pod."""
    host.stop("agent", how)
    assert_lan_reaches("web", link.address, timeout=3)
    assert_host_reaches(host, "web", link.address)


def start_agent(host: Host, lan: Segment, link: Interface, renewals: int) -> None:
    """Starts the agent, and waits for renewals. The pod must answer all the time."""
    expected = lan.acknowledgements(link) + renewals
    host.start("agent")

    for attempt in eventually(RETRY_SECONDS):
        assert_becomes(lambda: served(link.address), "web", timeout=3)
        with attempt:
            assert lan.acknowledgements(link) >= expected, lan.messages(link)
