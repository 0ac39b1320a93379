"""A VPN takes the default route, as Tailscale's exit nodes do (tailscale#14706, k3s#7772)."""

import re

import pytest

from lab.hosts import Labs
from trials.hosts.laptop import START_VPN, root_at, start_pod, status, wait_for_answer, why

pytestmark = pytest.mark.needs("sshd")


def test_vpn_exit_node(labs: Labs) -> None:
    """Pods stay reachable, or Orlop names the VPN's rule. A removal deletes only Orlop's rules."""
    lab = labs.internet("a=public b=public laptop=home")
    lab.add_nodes("a", "b")
    start_pod(lab, "client", "a")
    url = start_pod(lab, "web", "b")
    wait_for_answer(lab["a"], url, in_pod=True)

    lab["b"].shell(START_VPN)
    if not lab["a"].answers(url, in_pod=True, seconds=40):
        assert re.search("5270|table 52", status(lab) + why(lab, "node/b"))

    lab.laptop.orlop("delete", "pod", "web")
    lab.laptop.orlop("node", "remove", "b", "--ssh", root_at(lab["b"]))
    rules = lab["b"].shell("ip rule").stdout.split()
    assert "5270:" in rules
    assert "80:" not in rules
