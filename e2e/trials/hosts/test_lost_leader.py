"""Patience with slow servers does not keep a Raft leader that is gone."""

import os
import signal
import statistics
import time

import pytest

from lab import faults
from lab.hosts import Labs
from lab.waiting import wait_until
from trials.hosts.servers import SERVER_NEEDS, Servers

pytestmark = pytest.mark.needs(*SERVER_NEEDS)

KILLS = 9


@pytest.mark.timed
def test_killed_leader_is_replaced_within_half_a_second(labs: Labs) -> None:
    """Measures from `kill -9` until another server acknowledges a write, and takes the median."""
    servers = Servers(labs)
    pauses = []
    for _ in range(KILLS):
        # The lab restarts a killed server.
        wait_until(
            lambda: all(servers.write(host).status == 200 for host in servers.hosts),
            "all servers accept writes",
        )
        leader = servers.leader()
        (process,) = faults.pids(leader, "server")

        began = time.monotonic()
        os.kill(process, signal.SIGKILL)
        assert servers.write(servers.lab.others(leader)[0]).status == 200
        pauses.append(round(time.monotonic() - began, 3))

    print(f"median {statistics.median(pauses)} s of {sorted(pauses)}")
    assert statistics.median(pauses) <= 0.5


def test_leader_with_hung_disk_is_replaced(labs: Labs) -> None:
    """The leader's connections stay open, but a write through another server succeeds."""
    servers = Servers(labs)
    leader = servers.leader()

    with faults.hung_disk(leader):
        assert servers.write(servers.lab.others(leader)[0], timeout=30).status == 200
        assert servers.leader() != leader
