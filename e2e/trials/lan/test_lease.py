"""Pods that get their addresses from the router of their hosts."""

from pathlib import Path

import pytest

from lab import images, manifests
from lab.hosts import Host
from lab.waiting import eventually
from trials.lan.interfaces import assert_lan_reaches
from trials.lan.objects import deployment, macvlan, only_on, pod
from trials.lan.pods import LanPods
from trials.lan.segments import RESERVED_MAC, RESERVED_NUMBER, Segment

pytestmark = pytest.mark.needs("dnsmasq")

MDNS = "224.0.0.251"
DEFINITION = """
apiVersion: "k8s.cni.cncf.io/v1"
kind: NetworkAttachmentDefinition
metadata:
  name: home
spec:
  config: '{
      "cniVersion": "0.3.1",
      "name": "home",
      "type": "macvlan",
      "master": "eth0",
      "mode": "bridge",
      "ipam": {"type": "dhcp"}
    }'
"""


def test_first(pods: LanPods, lan: Segment, first: Host) -> None:
    """A pod starts with a lease, is connected to the LAN and its host, and leaves nothing."""
    # Nothing else has to be installed or started.
    # https://github.com/k8snetworkplumbingwg/multus-cni/issues/1031
    pods.namespace.apply(DEFINITION)
    assert "home" in pods.namespace.kubectl("get", "net-attach-def").stdout

    pods.create(pod("web", first))
    link = pods.wait_for_interface("web")
    assert link.name == "net1"
    assert link.prefix_length == 24
    assert lan.acknowledgements(link) > 0
    assert int(link.mac[:2], 16) & 0b11 == 0b10, "not a locally administered unicast address"
    pods.assert_reported("web", link)
    assert_lan_reaches("web", link.address)

    # https://github.com/moby/libnetwork/issues/1915
    pods.assert_connected(first, "web", link.address)

    pods.delete("web")
    lan.assert_removed(link, first)


@pytest.mark.needs("cc")
def test_discovery(pods: LanPods, lan: Segment, first: Host) -> None:
    """A pod receives the broadcasts and the mDNS of the LAN."""
    receiver = images.compiled(Path(__file__).with_name("receiver.c"))
    first.load_image(images.busybox("receiver:1", images.layer(receiver)))

    pods.define(macvlan(lan))
    script = f"receiver 6666 & exec receiver 5353 {MDNS} net1"
    pods.create(pod("web", first, script=script, container={"image": "receiver:1"}))
    pods.wait_for_pod("web")

    for destination, port in [("255.255.255.255", 6666), (lan.address(255), 6666), (MDNS, 5353)]:
        for attempt in eventually(20):
            lan.send(destination, port, f"to {destination}")
            with attempt:
                assert f"{lan.router}: to {destination}" in pods.namespace.logs("web")


def test_reservation(pods: LanPods, lan: Segment, first: Host) -> None:
    """A pod with `mac` gets the address that the router has reserved, and so does its successor.

    The server must see the MAC address: https://github.com/containernetworking/plugins/issues/450
    The previous pod must not block it: https://github.com/containers/netavark/issues/1308
    """
    pods.define(macvlan(lan))
    for name in ("original", "successor"):
        pods.create(pod(name, first, {"name": "home", "mac": RESERVED_MAC}))
        link = pods.wait_for_interface(name)
        assert link.identity == (RESERVED_MAC, lan.address(RESERVED_NUMBER))
        assert_lan_reaches(name, link.address)
        pods.delete(name)


def test_stateful_set(pods: LanPods, lan: Segment, first: Host) -> None:
    """Each pod of a StatefulSet keeps its own MAC and IP address, and the pods reach each other."""
    pods.define(macvlan(lan))
    spec = deployment("web", only_on(first))["spec"]
    spec |= {"replicas": 2, "podManagementPolicy": "Parallel"}
    pods.create(manifests.manifest("apps/v1", "StatefulSet", "web", spec))
    pods.namespace.wait_until_running("web-0")
    pods.namespace.wait_until_running("web-1")

    links = [pods.interface("web-0"), pods.interface("web-1")]
    assert links[0].mac != links[1].mac
    assert links[0].address != links[1].address

    # https://github.com/podman-container-tools/podman/issues/15164
    pods.delete("web-1")
    pods.namespace.wait_until_running("web-1")
    assert pods.interface("web-1").identity == links[1].identity
    assert pods.fetch("web-0", links[1].address) == "web-1"
