"""Uninstalling a cluster from the laptop (k3sup#106, k3sup#437)."""

import pytest

from lab.hosts import Labs
from trials.hosts.laptop import existing_files

pytestmark = pytest.mark.needs("sshd")

ORLOP_FILES = "/var/lib/orlop/* /etc/orlop/* /usr/local/bin/orlop* /usr/local/bin/.orlop*"


def test_remove_last(labs: Labs) -> None:
    """The only host is removed only with a flag, and the command names each file that it leaves."""
    lab = labs.internet("a=public laptop=home")
    lab.add_nodes("a")

    result = lab.laptop.orlop("node", "remove", "a", check=False)
    assert result.status == 1
    assert "--delete-cluster" in result.output.splitlines()[-1]

    lab["a"].shell("mkdir -p /var/lib/orlop/upgrade/binaries /usr/local/bin/.orlop-server-upgrade")
    result = lab.laptop.orlop("node", "remove", "a", "--delete-cluster")
    for path in existing_files(lab["a"], ORLOP_FILES):
        assert path in result.output
        assert "upgrade" not in path
