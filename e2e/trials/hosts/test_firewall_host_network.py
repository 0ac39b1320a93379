"""Prometheus scrapes node-exporter on hosts with firewalls (helm/charts#9791, k3s#6240)."""

import pytest

from lab.hosts import Labs
from trials.hosts.laptop import DOCUMENTED_PORTS, start_pod, status, wait_for_answer

pytestmark = pytest.mark.needs("sshd")


def test_firewall_host_network(labs: Labs) -> None:
    """With only the documented ports open, a pod reaches a hostNetwork pod of another node.

    Otherwise `orlop status` must name the firewall.
    """
    lab = labs.internet("a=public b=public laptop=home", with_orlop=True)
    for name in ("a", "b"):
        lab[name].firewall(*DOCUMENTED_PORTS)
    lab.add_nodes("a", "b")
    start_pod(lab, "scraper", "a")
    exporter = start_pod(lab, "exporter", "b", hostNetwork=True)
    wait_for_answer(lab["b"], exporter)

    assert lab["a"].answers(exporter, in_pod=True) or "firewall" in status(lab)
    assert lab["a"].answers(exporter)

    public_url = f"http://{lab['b'].public_address}:8080/"
    assert not lab["a"].answers(public_url, in_pod=True, seconds=0)
