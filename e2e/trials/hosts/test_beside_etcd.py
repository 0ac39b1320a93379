"""Orlop and etcd suffer the same faults on the same hosts, one after the other."""

import statistics
import time
from collections.abc import Callable

import pytest

from lab import faults
from lab.hosts import Host
from lab.traffic import Response
from trials.apps.load import Load
from trials.hosts.etcd import Etcd
from trials.hosts.servers import SERVER_NEEDS, Servers

pytestmark = [pytest.mark.needs(*SERVER_NEEDS, "etcd"), pytest.mark.timed]


class Writes:
    """The writes to a store, whose daemons have the name `role`."""

    def __init__(self, store: Servers | Etcd, role: str) -> None:
        self.store = store
        self.role = role
        self.failures: list[Response] = []
        self._seconds: list[float] = []

    def send(self, host: Host, size: int = 0) -> Response:
        began = time.monotonic()
        response = self.store.write(host, size)
        self._seconds.append(time.monotonic() - began)
        if response.status != 200:
            self.failures.append(response)
        return response

    def in_background(self) -> Load:
        """Returns a load of one small write per second through each host."""
        hosts = self.store.hosts
        return Load(lambda number: self.send(hosts[number % len(hosts)]), rate=len(hosts))

    def __str__(self) -> str:
        return (
            f"{len(self.failures)} of {len(self._seconds)} writes failed; "
            f"median {statistics.median(self._seconds):.1f} s, maximum {max(self._seconds):.1f} s"
        )


def narrow_uplinks(writes: Writes) -> None:
    """Stores two objects of 900 kB through each host, at 5 Mbit/s."""
    hosts = writes.store.hosts
    with faults.distance(hosts, round_trip_ms=30, megabits=5), writes.in_background():
        for host in [*hosts, *hosts]:
            writes.send(host, size=900_000)


def slow_disks(writes: Writes) -> None:
    """Writes for half a minute with syncs of 0.7 seconds. The leader stalls once."""
    hosts = writes.store.hosts
    earlier_syncs = faults.delayed_syncs(hosts[0])

    with faults.slow_disk(hosts, milliseconds=700), writes.in_background():
        time.sleep(12)
        with faults.stalled(writes.store.leader(), writes.role):
            time.sleep(3)
        time.sleep(15)

    assert faults.delayed_syncs(hosts[0]) > earlier_syncs


@pytest.mark.parametrize("scenario", [narrow_uplinks, slow_disks])
def test_no_more_writes_fail(servers: Servers, scenario: Callable[[Writes], None]) -> None:
    orlop = Writes(servers, "server")
    earlier_leaders = len(servers.leaders())
    scenario(orlop)
    print(f"Orlop: {orlop}; {len(servers.leaders()) - earlier_leaders} elections")

    # The servers must take no bandwidth from etcd.
    for host in servers.hosts:
        host.crash("server")
    etcd = Writes(Etcd(servers.lab), "etcd")
    scenario(etcd)
    print(f"etcd: {etcd}")

    assert len(orlop.failures) <= len(etcd.failures)
