"""The address follows a pod to another node, and never exists twice.

A kernel refuses a second link with the same MAC address only on its own host.
"""

import pytest

from lab import faults
from lab.api import Object
from lab.hosts import Host
from lab.installation import wait_until_ready
from lab.waiting import assert_becomes, assert_stays, eventually, wait_until
from trials.lan.interfaces import assert_lan_reaches
from trials.lan.objects import deployment, fixed_address, macvlan, only_on, pod
from trials.lan.pods import LanPods
from trials.lan.segments import Segment

pytestmark = pytest.mark.needs("dnsmasq")


def allow(pods: LanPods, host: Host, is_allowed: bool = True) -> Object:
    """Lets a host match the returned node selector. Cordoning would affect later tests."""
    label = pods.namespace.name
    patch = {"metadata": {"labels": {label: "true" if is_allowed else None}}}
    pods.api.patch(f"/api/v1/nodes/{host.name}", patch)
    return {label: "true"}


def start_movable_pod(pods: LanPods, source: Host, target: Host, grace_seconds: int = 1) -> str:
    """Starts the Deployment `web` on `source`, then allows `target` too. Returns the pod."""
    pods.create(deployment("web", allow(pods, source), terminationGracePeriodSeconds=grace_seconds))
    name = pods.wait_for_pod("web", source)
    allow(pods, target)
    return name


def test_evicted(pods: LanPods, lan: Segment, first: Host, second: Host) -> None:
    """A replacement on another node gets a pod's addresses, but only when the pod has ended.

    Another MAC address or client identifier would get another lease:
    https://github.com/containers/netavark/pull/1130
    """
    pods.define(macvlan(lan))
    # The server ignores SIGTERM, so the replacement is created 8 seconds before the pod ends.
    original = start_movable_pod(pods, second, first, grace_seconds=8)
    link = pods.interface(original)

    allow(pods, second, is_allowed=False)
    with lan.assert_single_holder(link.address):
        pods.delete(original)
        replacement = pods.wait_for_pod("web", first)

    assert pods.interface(replacement).identity == link.identity
    pods.assert_reported(replacement, link)
    assert_lan_reaches(replacement, link.address)
    assert lan.holders(link.address, seconds=1) == [first]
    for host in (first, second):
        pods.assert_connected(host, replacement, link.address)


def test_rolling_update(pods: LanPods, lan: Segment, first: Host, second: Host) -> None:
    """A rolling update does not duplicate the address. It finishes, or says why it waits.

    With Multus, both pods run, or the next pod fails with "address already in use".
    """
    pods.define(macvlan(lan))
    original = start_movable_pod(pods, second, first, grace_seconds=3)
    link = pods.interface(original)
    path = pods.namespace.path("deployments/web", "apps/v1")

    def all_pods() -> set[str]:
        return {item["metadata"]["name"] for item in pods.api.items(pods.namespace.path("pods"))}

    with lan.assert_single_holder(link.address):
        pods.api.patch(path, {"spec": {"template": {"spec": {"nodeSelector": only_on(first)}}}})
        (surge_pod,) = wait_until(lambda: all_pods() - {original}, "the next pod exists")
        for attempt in eventually():
            with attempt:
                assert pods.has_started(surge_pod) or pods.warnings(surge_pod)

        # If the rollout waits, this strategy must let it finish.
        pods.api.patch(path, {"spec": {"strategy": {"type": "Recreate", "rollingUpdate": None}}})
        replacement = pods.wait_for_pod("web", first)
        assert_becomes(all_pods, {replacement}, timeout=30)

    assert pods.interface(replacement).identity == link.identity
    assert_lan_reaches(replacement, link.address)


@pytest.mark.gate
def test_same_address(pods: LanPods, lan: Segment, first: Host, second: Host) -> None:
    """A pod waits, with a warning, while another pod has its fixed address.

    https://github.com/k8snetworkplumbingwg/multus-cni/issues/529
    """
    address = lan.address(211)
    pods.define(macvlan(lan, fixed_address(address)))
    pods.create(pod("holder", second))
    pods.wait_for_pod("holder")

    with lan.assert_single_holder(address):
        pods.create(pod("rival", first))
        pods.assert_waits("rival", f"(?i){address}|address")
        assert_lan_reaches("holder", address)

        pods.delete("holder")
        pods.wait_for_pod("rival")
    assert_lan_reaches("rival", address)


def test_silent_node(pods: LanPods, lan: Segment, first: Host, second: Host) -> None:
    """A pod on a NotReady node may still be on the LAN, so unlike a stateless pod it stays."""
    pods.create(deployment("plain", allow(pods, second), networks=None))
    pods.wait_for_pod("plain", second)
    pods.define(macvlan(lan))
    name = start_movable_pod(pods, second, first)
    link = pods.interface(name)

    with lan.assert_single_holder(link.address):
        with faults.killed(second, "agent"):
            pods.wait_for_pod("plain", first)
            # A replacement of `web` would be just as old, and would only need a lease.
            assert_stays(lambda: pods.running("web", first), [], seconds=5)
            assert_lan_reaches(name, link.address)

        wait_until_ready(pods.namespace.cluster, second)
        assert pods.interface(name).identity == link.identity
