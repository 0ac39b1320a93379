"""With Multus, pods have started after a power cut without the interface that they reported.

https://github.com/k8snetworkplumbingwg/multus-cni/issues/535
https://github.com/containerd/containerd/issues/9053
"""

import pytest

from lab.hosts import Host
from lab.installation import wait_until_ready
from trials.lan.interfaces import RETRY_SECONDS, assert_lan_reaches
from trials.lan.objects import STATIC, macvlan, pod
from trials.lan.pods import LanPods
from trials.lan.segments import Segment

pytestmark = pytest.mark.needs("dnsmasq")


def test_reboot(pods: LanPods, lan: Segment, second: Host) -> None:
    """After a power cut, pods start with their former addresses, and leases are renewed."""
    pods.define(macvlan(lan))
    pods.define(macvlan(lan, STATIC), "fixed")
    pods.create(pod("leased", second))
    pods.create(pod("fixed", second, {"name": "fixed", "ips": [f"{lan.address(221)}/24"]}))
    links = {name: pods.wait_for_interface(name) for name in ("leased", "fixed")}

    second.reboot()
    second.start_again()
    wait_until_ready(pods.namespace.cluster, second)

    for name, link in links.items():
        assert_lan_reaches(name, link.address, RETRY_SECONDS)
        assert pods.interface(name).identity == link.identity
        pods.assert_connected(second, name, link.address)
    lan.assert_renews(links["leased"])
