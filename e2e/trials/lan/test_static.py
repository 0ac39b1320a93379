"""Fixed addresses, in the forms that the documentation of Multus and of the CNI plugins has."""

import pytest

from lab.commands import shell
from lab.hosts import Host
from lab.waiting import eventually
from trials.lan.interfaces import assert_lan_reaches
from trials.lan.objects import STATIC, fixed_address, macvlan, pod
from trials.lan.pods import LanPods
from trials.lan.segments import Segment

pytestmark = pytest.mark.needs("dnsmasq")


def assert_attached(pods: LanPods, lan: Segment, host: Host, name: str, address: str) -> None:
    """Asserts that the pod `web` gets a working interface of this name, without DHCP."""
    link = pods.wait_for_interface("web")
    assert (link.name, link.address, link.prefix_length) == (name, address, 24)
    assert lan.messages(link) == []

    pods.assert_reported("web", link)
    assert_lan_reaches("web", address)
    pods.assert_connected(host, "web", address)


def test_in_definition(pods: LanPods, lan: Segment, first: Host) -> None:
    """A pod gets the address of its definition, on the interface in NAMESPACE/NAME@INTERFACE."""
    address = lan.address(201)
    # Without `master`, the parent is the interface of the default route.
    # https://github.com/containernetworking/plugins/issues/432
    pods.define({"cniVersion": "0.3.1", "type": "macvlan", "ipam": fixed_address(address)})
    pods.create(pod("web", first, f"{pods.namespace.name}/home@lan0"))

    assert_attached(pods, lan, first, "lan0", address)


def test_in_annotation(pods: LanPods, lan: Segment, first: Host) -> None:
    """A pod gets the `ips`, `mac` and `interface` of its annotation."""
    address = lan.address(202)
    mac = "02:4c:41:4e:00:02"
    pods.define(macvlan(lan, STATIC, capabilities={"ips": True, "mac": True}))
    networks = {"name": "home", "interface": "eth1", "ips": [f"{address}/24"], "mac": mac.upper()}
    pods.create(pod("web", first, networks))

    assert_attached(pods, lan, first, "eth1", address)
    assert pods.interface("web").mac == mac


def test_plugin_list(pods: LanPods, lan: Segment, first: Host) -> None:
    """A list of `macvlan` and `tuning` works, which older plugins need for `mac`.

    The pod keeps its default route.
    """
    address = lan.address(203)
    mac = "02:4c:41:4e:00:03"
    routes = [{"dst": network, "gw": lan.router} for network in ("0.0.0.0/0", "198.51.100.0/24")]
    plugins = [
        {
            "type": "macvlan",
            "master": "eth0",
            "mode": "bridge",
            "capabilities": {"ips": True},
            "ipam": {**STATIC, "routes": routes},
        },
        {"type": "tuning", "capabilities": {"mac": True}},
    ]
    pods.define({"cniVersion": "0.3.1", "plugins": plugins})
    pods.create(pod("web", first, {"name": "home", "ips": [f"{address}/24"], "mac": mac}))

    assert_attached(pods, lan, first, "net1", address)
    assert pods.interface("web").mac == mac
    assert "dev eth0" in pods.shell("web", "ip route get 203.0.113.1")
    route = pods.shell("web", "ip route get 198.51.100.1")
    assert f"via {lan.router} dev net1" in route or "route" in pods.warnings("web")


def test_announced(pods: LanPods, lan: Segment, first: Host) -> None:
    """A pod announces its address with ARP, so that the router forgets the former MAC address.

    https://github.com/moby/moby/issues/30238
    https://github.com/containers/netavark/issues/1114
    """
    address = lan.address(204)
    mac = "02:4c:41:4e:00:04"
    # The kernel does not expire this entry, and checks it only when it sends something there.
    former_holder = f"{address} lladdr 02:4c:41:4e:ff:ff dev {lan.bridge}"
    shell(f"ip neigh replace {former_holder} nud stale extern_learn")

    pods.define(macvlan(lan, STATIC))
    pods.create(pod("web", first, {"name": "home", "ips": [f"{address}/24"], "mac": mac}))
    pods.wait_for_pod("web")

    for attempt in eventually(10):
        with attempt:
            assert mac in shell(f"ip neigh show {address}").stdout


def test_duplicate_ipv6(pods: LanPods, lan: Segment, first: Host) -> None:
    """A pod waits, with an event, until no other host has its IPv6 address."""
    address = "fd00:1a::5"
    shell(f"ip addr replace {address}/64 dev {lan.bridge} nodad")
    first.shell("ip addr replace fd00:1a::1/64 dev eth0 nodad")

    pods.define(macvlan(lan, STATIC))
    pods.create(pod("web", first, {"name": "home", "ips": [f"{address}/64"]}))
    pods.assert_waits("web", f"{address}.* is in use by another host")
    assert address not in first.shell("ip -6 route").stdout

    shell(f"ip addr del {address}/64 dev {lan.bridge}")
    pods.wait_for_pod("web")
    assert "tentative" not in pods.shell("web", f"grep {address} /tmp/start")

    first.shell("ip addr del fd00:1a::1/64 dev eth0")
