"""Large objects, such as CRDs, dashboards and Helm releases, on the uplinks of homes."""

import pytest

from lab import faults
from lab.hosts import Labs
from trials.hosts.servers import SERVER_NEEDS, Servers

pytestmark = pytest.mark.needs(*SERVER_NEEDS)


@pytest.mark.timed
def test_slow_uplinks(servers: Servers) -> None:
    """At 5 Mbit/s, each server stores a ConfigMap of 900 kB, and other writes succeed meanwhile.

    With its default settings, etcd 3.4 does so without an election.
    """
    uplinks = faults.distance(servers.hosts, round_trip_ms=30, megabits=5)
    with uplinks, servers.small_writes() as writes:
        statuses = [servers.write(host, size=900_000, timeout=30).status for host in servers.hosts]

    elections = f"leaders by term: {servers.leaders()}"
    assert statuses == [200, 200, 200], elections
    assert writes.failures == {}, elections


@pytest.mark.timed
def test_snapshot_on_slow_uplinks(labs: Labs) -> None:
    """At 5 Mbit/s, a new server receives a snapshot of 9 MB in the first attempt."""
    servers = Servers(labs)
    first, second, joining = servers.hosts
    first.orlop("member", "remove", joining.name)
    for _ in range(10):
        assert servers.write(first, size=900_000).status == 200

    with faults.distance(servers.hosts, round_trip_ms=30, megabits=5):
        servers.join_again(joining, first)

    assert "sending the snapshot failed" not in first.log("server") + second.log("server")
