"""A vote is synced before it is sent, so slow disks slow elections (etcd#7970, etcd#13587)."""

import time

import pytest

from lab import faults
from trials.hosts.servers import SERVER_NEEDS, Servers

pytestmark = pytest.mark.needs(*SERVER_NEEDS)


@pytest.mark.timed
def test_slow_election(servers: Servers) -> None:
    """While each sync takes 0.7 seconds, writes succeed again 30 seconds after a leader stalled."""
    with faults.slow_disk(servers.hosts, milliseconds=700):
        with faults.stalled(servers.leader(), "server"):
            time.sleep(3)
        time.sleep(30)

        with servers.small_writes() as writes:
            time.sleep(5)
        assert writes.failures == {}, f"leaders by term: {servers.leaders()}"
