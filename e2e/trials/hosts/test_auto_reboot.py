"""Hosts that ask for a reboot, as Debian's unattended upgrades do."""

import pytest

from lab.hosts import Lab, Labs
from lab.waiting import assert_becomes, eventually
from trials.hosts.laptop import get, start_deployment, status
from trials.hosts.reboots import ask_for_reboot, open_window_flags

pytestmark = pytest.mark.needs("sshd")


def test_auto_reboot(labs: Labs) -> None:
    """Hosts reboot one at a time, also the only server.

    A cordoned node is drained too (kured#18) and stays cordoned (caasp-salt#338). The other node
    is uncordoned (kured#63).
    """
    lab = labs.internet("a=public b=public laptop=home")
    orlop = lab.laptop.orlop
    lab.add_nodes("a", "b")
    start_deployment(lab, replicas=2)

    ask_for_reboot(lab["a"])
    ask_for_reboot(lab["b"])
    for attempt in eventually(20):
        with attempt:
            assert "asks for a reboot" in status(lab)

    enable = orlop.bind("node", "auto-reboot", "enable", *open_window_flags())
    result = enable(check=False)
    assert not result.ok
    assert "no quorum" in result.output
    enable("--yes")

    assert_becomes(lambda: reboot_requests(lab), ["a"], timeout=90)
    assert cordoned_nodes(lab) == ["a"]
    orlop("cordon", "b")
    reboot(lab, "a")
    assert cordoned_nodes(lab) == ["b"]

    assert_becomes(lambda: reboot_requests(lab), ["b"], timeout=90)
    result = orlop("upgrade", check=False)
    assert not result.ok
    assert "node b is being rebooted" in result.output
    assert get(lab, "pods", "--field-selector=spec.nodeName=b")["items"] == []
    reboot(lab, "b")
    assert cordoned_nodes(lab) == ["b"]

    orlop("node", "auto-reboot", "disable")


def reboot_requests(lab: Lab) -> list[str]:
    """Returns the host of each call of the lab's `systemctl reboot`, which reboots nothing."""
    requests = []
    for host in lab.hosts:
        record = host.path("/run/reboot-requests")
        if record.exists():
            requests += [host.name for _ in record.read_text().split()]
    return requests


def cordoned_nodes(lab: Lab) -> list[str]:
    nodes = get(lab, "nodes")["items"]
    return [node["metadata"]["name"] for node in nodes if node["spec"].get("unschedulable")]


def reboot(lab: Lab, name: str) -> None:
    """Carries out the only requested reboot, and waits until the cluster has noticed its end."""
    assert reboot_requests(lab) == [name]
    lab[name].shut_down()
    lab[name].power_on()

    annotations = lab.laptop.orlop.bind(
        "get", "node", name, "-o", "jsonpath={.metadata.annotations}"
    )
    for attempt in eventually(90, interval=1):
        with attempt:
            assert "Ended" in annotations(check=False).stdout
