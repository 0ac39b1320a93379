"""The server in the kubeconfig fails (k3s#2964, rke#2275). talosctl tries all endpoints."""

import pytest

from lab.hosts import Labs
from lab.waiting import wait_until
from trials.hosts.laptop import is_server_ready

pytestmark = pytest.mark.needs("sshd")


def test_first_server_down(labs: Labs) -> None:
    """The laptop still reaches a cluster of three servers when the first server is off."""
    lab = labs.internet("a=public b=public c=public laptop=home", with_orlop=True)
    lab.add_nodes("a", "b", "c", flags=["--server"])
    lab.laptop.run("cp", "/var/lib/kubeconfig", "/var/lib/copy")

    lab["a"].set_link(up=False)
    wait_until(lambda: is_server_ready(lab["b"]), "the other servers have a quorum")
    lab.laptop.orlop("get", "nodes", timeout=60)

    # The copy still points to the first server.
    lab.laptop.orlop("node", "exclude", "a", "--dry-run", "--kubeconfig=/var/lib/copy", timeout=60)
