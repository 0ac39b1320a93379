"""A DHCP server that is silent, or that changes an address."""

import pytest

from lab.hosts import Host
from lab.waiting import assert_becomes
from trials.lan.interfaces import RETRY_SECONDS, assert_lan_reaches, served
from trials.lan.objects import macvlan, pod
from trials.lan.pods import LanPods
from trials.lan.segments import Segment

pytestmark = pytest.mark.needs("dnsmasq")


def test_silent(pods: LanPods, own_lan: Segment, first: Host) -> None:
    """A pod waits for the DHCP server with a warning, and `orlop why` names the likely causes.

    Users of other plugins get only a timeout, and look for the cause in their configuration:
    https://github.com/containernetworking/plugins/issues/751
    https://github.com/containers/netavark/issues/690
    """
    own_lan.plug(first)
    pods.define(macvlan(own_lan))
    pods.create(pod("web", first))
    pods.create(pod("deleted", first))

    pods.assert_waits("web", "DHCP")
    pods.assert_waits("deleted", "DHCP")
    pods.assert_explained("web", "DHCP", own_lan.parent, "(?i)wi-?fi|wireless")
    pods.delete("deleted")
    assert not pods.has_started("web")

    own_lan.start_dhcp()
    assert_lan_reaches("web", pods.wait_for_interface("web").address)


def test_new_reservation(pods: LanPods, own_lan: Segment, first: Host) -> None:
    """After a DHCPNAK, a pod gives up its address, and gets and reports the next (RFC 2131).

    Users look a pod up in their router and reserve another address. The router then refuses the
    next renewal.
    """
    own_lan.plug(first)
    own_lan.start_dhcp()
    pods.define(macvlan(own_lan))
    pods.create(pod("web", first))
    mac = pods.wait_for_interface("web").mac

    reserved = own_lan.address(10)
    own_lan.stop_dhcp()
    own_lan.start_dhcp({mac: reserved})
    assert_becomes(lambda: served(reserved), "web", RETRY_SECONDS)

    link = pods.interface("web")
    assert link.identity == (mac, reserved)
    pods.assert_reported("web", link)
