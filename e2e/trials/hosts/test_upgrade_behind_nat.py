"""An upgrade of servers that do not reach each other at their own addresses."""

from pathlib import Path

import pytest

from lab.hosts import Labs
from lab.installation import next_release
from trials.hosts.laptop import has_binary, timeout_flag

pytestmark = pytest.mark.needs("sshd")


def test_upgrade_behind_nat(labs: Labs, work: Path) -> None:
    """`orlop upgrade` succeeds if the first server is behind 1:1 NAT, and another is elsewhere."""
    lab = labs.internet("a=cloud b=public laptop=home")
    lab.add_nodes("a", "b", flags=["--server"])
    binary = next_release(work)

    lab.laptop.orlop("upgrade", "--binary", binary, timeout_flag(75))
    assert has_binary(lab["a"], binary)
    assert has_binary(lab["b"], binary)
