"""The firewall of the only server admits nothing but SSH."""

import pytest

from lab.hosts import Labs
from lab.waiting import assert_becomes
from trials.hosts.laptop import start_pod

pytestmark = pytest.mark.needs("sshd")


def test_only_ssh_open(labs: Labs) -> None:
    """The laptop's requests, logs and watches go through SSH for as long as the port is closed."""
    lab = labs.internet("a=public laptop=home", with_orlop=True)
    orlop = lab.laptop.orlop
    lab.add_nodes("a")
    start_pod(lab, "web", "a")

    lab["a"].firewall(22)
    orlop("get", "nodes", timeout=30)
    orlop("logs", "web", timeout=30)
    orlop("wait", "pod/web", "--for=condition=Ready", timeout=30)
    assert "tunnel:" in orlop("config", "view").stdout

    # No ssh outlives its command.
    assert_becomes(
        lambda: lab.laptop.shell("pgrep -ax ssh -r R,S", check=False).output, "", timeout=5
    )

    lab["a"].shell("nft delete table inet filter")
    orlop("get", "nodes")
    assert "tunnel:" not in orlop("config", "view").stdout
