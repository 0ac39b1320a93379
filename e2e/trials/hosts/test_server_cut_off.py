"""The server in the kubeconfig answers the laptop, but does not reach the other servers."""

import contextlib

import pytest

from lab import faults
from lab.hosts import Labs
from lab.waiting import wait_until
from trials.hosts.laptop import is_server_ready

pytestmark = pytest.mark.needs("sshd")


def test_server_cut_off(labs: Labs) -> None:
    """Only the first command of the laptop may fail."""
    lab = labs.internet("a=public b=public c=public laptop=home", with_orlop=True)
    lab.add_nodes("a", "b", "c", flags=["--server"])

    with contextlib.ExitStack() as partition:
        for peer in (lab["b"], lab["c"]):
            partition.enter_context(faults.dropped(lab["a"], peer))
            partition.enter_context(faults.dropped(peer, lab["a"]))
        wait_until(
            lambda: not is_server_ready(lab["a"]) and is_server_ready(lab["b"]),
            "only the other servers have a quorum",
        )

        lab.laptop.orlop("create", "configmap", "first", "--request-timeout=5s", check=False)
        lab.laptop.orlop("create", "configmap", "second", "--request-timeout=5s")
