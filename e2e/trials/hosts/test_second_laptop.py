"""Access to an existing cluster from another laptop (uncloud#326)."""

import pytest

from lab.hosts import Labs
from trials.hosts.laptop import root_at

pytestmark = pytest.mark.needs("sshd")


def test_second_laptop(labs: Labs) -> None:
    """`orlop node add` for a server that has already joined gives the laptop a kubeconfig."""
    lab = labs.internet("a=public b=public laptop=home laptop2=home", with_orlop=True)
    lab.add_nodes("a", "b", flags=["--server"])

    orlop = lab["laptop2"].orlop
    orlop("node", "add", root_at(lab["b"]), "--server")
    assert orlop("get", "nodes", "-o", "name").stdout.split() == ["node/a", "node/b"]
