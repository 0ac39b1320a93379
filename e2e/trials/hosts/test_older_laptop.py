"""The binary on a laptop is not upgraded with the cluster, so it is often older."""

import re
from pathlib import Path

import pytest

from lab import needs
from lab.hosts import INSTALLED_ORLOP, Labs
from lab.waiting import wait_until
from trials.hosts.laptop import has_binary, root_at

pytestmark = pytest.mark.needs("sshd")


@pytest.fixture
def release_9(work: Path) -> Path:
    """A copy of the binary whose major version is 9."""
    original = needs.orlop_binary().read_bytes()
    content, markers = re.subn(rb"(orlop-version-marker:\d+:)\d", rb"\g<1>9", original)
    assert markers > 0

    path = work / "orlop-9"
    path.write_bytes(content)
    return path


def test_add(labs: Labs, release_9: Path) -> None:
    """`orlop node add` does not install a release that is older than the cluster unasked."""
    lab = labs.internet("a=public b=public laptop=home")
    orlop = lab.laptop.orlop
    lab.add_nodes("a", flags=["--binary", release_9])
    wait_until(
        lambda: '"9.' in orlop("get", "--raw", "/orlop/v1/upgrade").stdout,
        "the server reports its release",
    )

    result = orlop("node", "add", root_at(lab["b"]), check=False)
    assert not result.ok
    assert "--binary" in result.output
    assert not lab["b"].path(INSTALLED_ORLOP).exists()


def test_upgrade(labs: Labs, release_9: Path) -> None:
    """`orlop upgrade` does not take the cluster back to an older release unasked."""
    lab = labs.internet("a=public laptop=home")
    lab.add_nodes("a", flags=["--binary", release_9])

    result = lab.laptop.orlop("upgrade", check=False)
    assert has_binary(lab["a"], release_9)
    assert not result.ok
    assert "--allow-downgrade" in result.output

    lab.laptop.orlop("upgrade", "--allow-downgrade")
    assert has_binary(lab["a"], needs.orlop_binary())
