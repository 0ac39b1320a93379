"""The only rule in the firewall of a server is `ufw limit ssh`, which blocks a sixth connection."""

import contextlib
import re
import signal
from collections.abc import Iterator

import pytest

from lab.hosts import Host, Labs
from lab.waiting import assert_becomes, wait_until
from trials.hosts.laptop import status

pytestmark = pytest.mark.needs("sshd")


def test_ufw_limit_ssh(labs: Labs) -> None:
    """Each command connects once, for its shell and all its requests, and leaves no ssh behind."""
    lab = labs.internet("a=public laptop=home", with_orlop=True)
    laptop = lab.laptop
    server = lab["a"]
    destination = f"root@{server.public_address}"
    server.firewall(22)
    server.shell("nft insert rule inet filter input tcp dport 22 ct state new counter")

    with assert_connections(server, 1):
        lab.add_nodes("a")
    with assert_connections(server, 1):
        status(lab)
    with assert_connections(server, 1):
        laptop.orlop("login", destination)

    laptop.spawn("watch", "orlop", "get", "nodes", "--watch", "--kubeconfig=/var/lib/kubeconfig")
    wait_until(lambda: "NAME" in laptop.log("watch"), "the watch runs")
    laptop.stop("watch", signal.SIGKILL)
    assert_becomes(lambda: laptop.shell("pgrep -ax ssh -r R,S", check=False).output, "")

    # A master that the user has configured outlasts a command.
    settings = "Host *\nControlMaster auto\nControlPath /run/ssh-%C\nControlPersist 60"
    laptop.shell(f"mkdir -p ~/.ssh; echo '{settings}' >> ~/.ssh/config")
    with assert_connections(server, 1):
        status(lab)
        laptop.orlop("get", "nodes")


@contextlib.contextmanager
def assert_connections(server: Host, expected: int) -> Iterator[None]:
    """Claims that a block opens so many SSH connections to the server."""
    before = count_connections(server)
    yield
    assert count_connections(server) - before == expected


def count_connections(server: Host) -> int:
    rules = server.shell("nft list chain inet filter input").stdout
    (connections,) = re.findall(r"counter packets (\d+)", rules)
    return int(connections)
