"""A pod stays a pod of the cluster, although the router offers a gateway and a name server."""

import pytest

from lab import manifests
from lab.hosts import Host
from lab.waiting import assert_becomes
from trials.lan.interfaces import assert_host_reaches, served
from trials.lan.objects import macvlan, pod
from trials.lan.pods import LanPods
from trials.lan.segments import Segment

pytestmark = pytest.mark.needs("dnsmasq")

PROBE = {"readinessProbe": {"httpGet": {"port": 8080}, "periodSeconds": 2}}


def test_in_cluster(pods: LanPods, lan: Segment, first: Host, second: Host) -> None:
    """The default route stays on eth0, and DNS, Services and probes work from and to the pod."""
    pods.define(macvlan(lan))
    pods.create(pod("plain", second, networks=None))
    pods.create(pod("web", first, container=PROBE))
    pods.create(manifests.service("plain"))
    service = pods.create(manifests.service("web"))
    pods.wait_for_pod("plain")
    link = pods.wait_for_interface("web")

    # https://github.com/containernetworking/plugins/issues/698
    for route in pods.shell("web", "ip route | grep ^default").splitlines():
        assert "dev eth0" in route
    assert lan.router not in pods.shell("web", "cat /etc/resolv.conf")
    status = pods.namespace.pod("web")["status"]
    assert link.address not in [entry["ip"] for entry in status["podIPs"]]

    # https://github.com/k8snetworkplumbingwg/multus-cni/issues/584
    for client, server in [("web", "plain"), ("plain", "web"), ("web", "web")]:
        assert pods.fetch(client, f"{server}.{pods.namespace.name}.svc.cluster.local") == server

    # The pod has a route to the hosts over net1, but these requests arrive at eth0.
    for host in (first, second):
        assert_host_reaches(host, "web", service["spec"]["clusterIP"])
        assert_host_reaches(host, "web", status["podIP"])
    pods.assert_connected(second, "web", link.address)


def test_node_port(pods: LanPods, lan: Segment, first: Host, second: Host) -> None:
    """A machine on the LAN still reaches the pod through a node port.

    The client is on the network of net1, but the response must return through the node that has
    translated the request.
    """
    pods.define(macvlan(lan))
    pods.create(pod("web", first, container=PROBE))
    service = pods.create(manifests.service("web", type="NodePort"))
    port = service["spec"]["ports"][0]["nodePort"]
    pods.wait_for_pod("web")

    assert_becomes(lambda: served(first.address, port=port), "web", timeout=20)
    assert_becomes(lambda: served(second.address, port=port), "web", timeout=20)
