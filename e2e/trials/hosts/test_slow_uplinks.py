"""Large objects, such as CRDs, dashboards and Helm releases, on the uplinks of homes."""

import pytest

from lab import faults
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
