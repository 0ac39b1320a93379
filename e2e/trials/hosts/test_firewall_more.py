"""The firewall of a host, and the ports that Orlop itself serves."""

import pytest

from lab.hosts import Labs
from lab.waiting import eventually, scaled, ticks
from trials.hosts.laptop import (
    DOCUMENTED_PORTS,
    get,
    site_addresses,
    start_pod,
    start_site,
    status,
    wait_for_answer,
    why,
)

pytestmark = pytest.mark.needs("sshd")


def test_kubelet_port(labs: Labs) -> None:
    """With only the documented ports open, a pod reaches port 10250 of another node.

    kube-prometheus needs that. Otherwise `orlop status` must name the firewall.
    """
    lab = labs.internet("a=public b=public laptop=home", with_orlop=True)
    for name in ("a", "b"):
        lab[name].firewall(*DOCUMENTED_PORTS)
    lab.add_nodes("a", "b")
    start_pod(lab, "scraper", "a")

    address = get(lab, "node/b")["status"]["addresses"][0]["address"]
    url = f"https://{address}:10250/healthz"
    wait_for_answer(lab["b"], url)

    assert lab["a"].answers(url, in_pod=True) or "firewall" in status(lab)


def test_ingress(labs: Labs) -> None:
    """Each address of an Ingress answers, or Orlop says that the host's firewall drops port 80."""
    lab = labs.internet("a=public b=public laptop=home", with_orlop=True)
    lab["b"].firewall(22)
    lab.add_nodes("a", "b")
    start_site(lab, "a")
    wait_for_answer(lab.laptop, f"http://{lab['a'].public_address}/")

    closed = lab["b"].public_address
    is_listed = any(closed in site_addresses(lab) for _ in ticks(scaled(10), interval=1))
    if is_listed and not lab.laptop.answers(f"http://{closed}/"):
        for attempt in eventually(30, interval=3):
            with attempt:
                assert "firewall" in status(lab) + why(lab, "ingress/web")

    assert lab["a"].public_address not in why(lab, "ingress/web")
