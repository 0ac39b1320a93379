"""A parent interface that is missing, down, or created again."""

import pytest

from lab.hosts import Host
from lab.waiting import eventually
from trials.lan.interfaces import RETRY_SECONDS, assert_lan_reaches, served
from trials.lan.objects import STATIC, deployment, macvlan, only_on, pod
from trials.lan.pods import LanPods
from trials.lan.segments import Segment

pytestmark = pytest.mark.needs("dnsmasq")


def test_missing(pods: LanPods, own_lan: Segment, first: Host, second: Host) -> None:
    """A pod waits for a node that has the parent interface, and `orlop why` names the interface.

    Multus says only "Link not found": https://github.com/k8snetworkplumbingwg/multus-cni/issues/424
    """
    own_lan.start_dhcp()
    pods.define(macvlan(own_lan))
    is_first = {"key": "kubernetes.io/hostname", "operator": "In", "values": [first.name]}
    preference = {"weight": 100, "preference": {"matchExpressions": [is_first]}}
    affinity = {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [preference]}}

    pods.create(pod("web", host=None, affinity=affinity))
    pods.assert_waits("web", ".")
    pods.assert_explained("web", own_lan.parent)

    own_lan.plug(second)
    pods.wait_for_pod("web", second)
    assert_lan_reaches("web", pods.interface("web").address)


def test_down(pods: LanPods, own_lan: Segment, first: Host) -> None:
    """When the parent is up again, pods answer and renew their leases.

    https://github.com/containernetworking/plugins/issues/439
    For a pod that was created meanwhile: https://github.com/moby/moby/issues/49593
    """
    own_lan.plug(first)
    own_lan.start_dhcp()
    pods.define(macvlan(own_lan))
    pods.define(macvlan(own_lan, STATIC), "fixed")
    pods.create(pod("web", first))
    link = pods.wait_for_interface("web")

    first.run("ip", "link", "set", own_lan.parent, "down")
    pods.create(pod("late", first, {"name": "fixed", "ips": [f"{own_lan.address(201)}/24"]}))
    for attempt in eventually():
        with attempt:
            assert pods.has_started("late") or pods.warnings("late")

    first.run("ip", "link", "set", own_lan.parent, "up")
    assert_lan_reaches("web", link.address, RETRY_SECONDS)
    assert_lan_reaches("late", own_lan.address(201), RETRY_SECONDS)
    own_lan.assert_renews(link, timeout=120)


def test_recreated(pods: LanPods, own_lan: Segment, first: Host) -> None:
    """When the parent is deleted and created again, a pod gets its addresses back.

    That happens to a bond, a VLAN or a USB adapter, and the kernel then deletes the pod's link.
    https://github.com/k8snetworkplumbingwg/multus-cni/issues/1008
    https://github.com/k8snetworkplumbingwg/multus-cni/issues/711
    """
    own_lan.plug(first)
    own_lan.start_dhcp()
    pods.define(macvlan(own_lan))
    pods.create(deployment("web", only_on(first)))
    link = pods.wait_for_interface("web")

    own_lan.unplug(first)
    own_lan.plug(first)

    # The pod may be restarted or replaced.
    for attempt in eventually(RETRY_SECONDS):
        with attempt:
            name = served(link.address)
            assert name in pods.running("web")
    assert pods.interface(name).identity == link.identity
