"""The only rule in the firewall of a server is `ufw limit ssh`."""

import re

import pytest

from lab.hosts import Labs
from trials.hosts.laptop import status

pytestmark = pytest.mark.needs("sshd")

# ufw blocks a client that opens this many connections in 30 seconds.
UFW_LIMIT = 6


@pytest.mark.xfail(
    raises=AssertionError,
    reason="The client's SSH tunnel logs in again for each connection to the API server.",
)
def test_ufw_limit_ssh(labs: Labs) -> None:
    """A single `orlop status` does not lock the laptop out."""
    lab = labs.internet("a=public laptop=home", with_orlop=True)
    lab.add_nodes("a")
    lab["a"].firewall(22)
    lab.laptop.orlop("get", "nodes")
    lab["a"].shell("nft insert rule inet filter input tcp dport 22 ct state new counter")

    status(lab)

    rules = lab["a"].shell("nft list chain inet filter input").stdout
    (connections,) = re.findall(r"counter packets (\d+)", rules)
    assert 0 < int(connections) < UFW_LIMIT
