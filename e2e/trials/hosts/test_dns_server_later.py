"""A DNS server is installed on a host that is already a node."""

import pytest

from lab.hosts import Labs
from lab.waiting import eventually
from trials.hosts.laptop import OCCUPY_PORT_53

pytestmark = pytest.mark.needs("sshd")


def test_dns_server_later(labs: Labs) -> None:
    """The server gets port 53 of all addresses, and the cluster DNS still answers."""
    lab = labs.internet("a=public laptop=home", with_orlop=True)
    lab.add_nodes("a")

    lab["a"].spawn("dns", *OCCUPY_PORT_53)
    assert lab["a"].answers("http://127.0.0.1:53/")

    lookup = "busybox nslookup -type=a kubernetes.default.svc.cluster.local 10.96.0.10"
    for attempt in eventually(15):
        with attempt:
            assert "10.96.0.1" in lab["a"].shell(lookup, check=False).stdout.split()
