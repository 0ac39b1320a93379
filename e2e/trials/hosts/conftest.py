"""The cluster of the tests about slow hosts."""

import pytest

from lab.hosts import Labs
from trials.hosts.servers import Servers


@pytest.fixture
def servers(labs: Labs) -> Servers:
    """Three servers that are also nodes."""
    return Servers(labs, "--enable-agent")
