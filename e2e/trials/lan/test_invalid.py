"""A pod whose interface cannot be created must not start without it."""

import pytest

from lab.api import Object
from lab.hosts import Host
from trials.lan.interfaces import assert_lan_reaches
from trials.lan.objects import STATIC, Networks, definition, fixed_address, macvlan, pod
from trials.lan.pods import LanPods
from trials.lan.segments import Segment

pytestmark = pytest.mark.needs("dnsmasq")


def test_definitions(pods: LanPods, lan: Segment, first: Host) -> None:
    """A pod with an invalid or unsupported definition waits, with a warning, for a correction."""
    host_local = {"type": "host-local", "subnet": f"{lan.address(0)}/24"}
    # The name of a definition and its pod, the configuration, and what the warning must say.
    # The names are numbers, so that they match no pattern.
    rows: list[tuple[str, str | Object, str]] = [
        ("one", '{"type": "macvlan", "master": "eth0"', "(?i)json|pars|invalid|not valid"),
        ("two", "", "(?i)config"),
        ("three", macvlan(lan, type="bridge"), "bridge"),
        ("four", macvlan(lan, type="ipvlan", mode="l2"), "ipvlan"),
        ("five", macvlan(lan, host_local), "host-local"),
        ("six", macvlan(lan, STATIC), "(?i)address|ips"),
        ("seven", macvlan(lan, fixed_address("10.0.0.300")), "(?i)address|10.0.0.300"),
        ("eight", macvlan(lan, mode="sideways"), "mode|sideways"),
    ]
    for name, config, _ in rows:
        pods.define(config, name)
        pods.create(pod(name, first, networks=name))
    for name, _, pattern in rows:
        pods.assert_waits(name, pattern)

    pods.api.patch(f"{pods.definitions}/one", definition("one", macvlan(lan)))
    assert_lan_reaches("one", pods.wait_for_interface("one").address)

    # The other pods have now had as much time to start.
    for name, _, pattern in rows[1:]:
        pods.assert_waits(name, pattern)


def test_no_definition(pods: LanPods, lan: Segment, first: Host) -> None:
    """A pod waits for its definition, which a warning and `orlop why` name.

    https://github.com/k8snetworkplumbingwg/multus-cni/issues/337
    """
    pods.create(pod("web", first, networks="garden"))
    pods.assert_waits("web", "garden")
    pods.assert_explained("web", "garden")

    pods.define(macvlan(lan), "garden")
    assert_lan_reaches("web", pods.wait_for_interface("web").address)


def test_annotations(pods: LanPods, lan: Segment, first: Host) -> None:
    """A pod with an invalid annotation is refused, or gets a warning and does not start."""
    pods.define(macvlan(lan))
    pods.define(macvlan(lan, STATIC), "fixed")

    # An annotation, and what the refusal or the warning must say.
    rows: list[tuple[Networks, str]] = [
        # https://github.com/k8snetworkplumbingwg/multus-cni/issues/635
        ('[{"name": "home"]', "(?i)annotation|json|networks"),
        ({"name": "home", "mac": "02:4c:41"}, r"(?i)mac\b|02:4c:41"),
        ({"name": "home", "mac": "01:00:5e:00:00:fb"}, r"(?i)mac\b|01:00:5e"),
        ({"name": "fixed", "ips": ["10.0.0.300/24"]}, "(?i)address|ips|10.0.0.300"),
        ({"name": "home", "interface": "eth0"}, "interface|eth0"),
        ({"name": "home", "interface": "longer-than-15-bytes"}, "interface|longer-than"),
    ]
    for number, (networks, pattern) in enumerate(rows):
        pods.assert_refused(pod(f"web-{number}", first, networks), pattern)
