"""Users and external-dns point their DNS names at the addresses of an Ingress (k3sup#136)."""

import pytest

from lab.hosts import Labs
from lab.waiting import eventually
from trials.hosts.laptop import site_addresses, start_site

pytestmark = pytest.mark.needs("sshd")


def test_public_address(labs: Labs) -> None:
    """Behind 1:1 NAT, an Ingress lists the public address that was given to `orlop node add`."""
    lab = labs.internet("a=cloud laptop=home", with_orlop=True)
    lab.add_nodes("a")
    start_site(lab, "a")

    for attempt in eventually(20, interval=1):
        with attempt:
            assert lab["a"].public_address in site_addresses(lab)
