"""Clients use all servers during random faults. They must see the history of a single copy.

No acknowledged write is lost, no refused write is applied, no read is stale, and watches miss and
repeat nothing. Each test repeats a round of its faults for ORLOP_TRIAL_HISTORY_SECONDS.
"""

import base64
import collections
import contextlib
import os
import random
import re
import time
from collections.abc import Callable, Iterator

import pytest

from lab import faults
from lab.api import MERGE_PATCH, Object
from lab.hosts import API_PORT, Host, Labs
from lab.waiting import wait_until
from trials.hosts.consistency import WRITES, violations
from trials.hosts.history import History
from trials.hosts.laptop import is_server_ready
from trials.hosts.servers import SERVER_NEEDS, Servers

pytestmark = pytest.mark.needs(*SERVER_NEEDS)

SECONDS = int(os.environ.get("ORLOP_TRIAL_HISTORY_SECONDS", "60"))
# A leader keeps 16 MiB of its log for followers that lag. These random bytes exceed that.
FILLER_WRITES = 72
FILLER_BYTES = 250_000

Fault = contextlib.AbstractContextManager[None]


@pytest.mark.timeout(SECONDS + 1800)
def test_history(servers: Servers) -> None:
    """The history stays consistent through crashes, stalls, partitions and slow disks."""
    history = History(servers)
    with history.recording():
        for _ in rounds():
            for name in random.sample(list(FAULTS), len(FAULTS)):
                inject(servers, name)

    assert_consistent(history)
    assert history.expired == []


@pytest.mark.timeout(SECONDS + 1800)
def test_snapshots_and_members(labs: Labs) -> None:
    """The history stays consistent while servers install snapshots, leave and join."""
    # The servers have no nodes, which would need a removal of their own.
    servers = Servers(labs)
    history = History(servers)
    with history.recording():
        for _ in rounds():
            catch_up_from_snapshot(servers)
            inject(servers, "kill all")

            replace_member(servers, servers.leader())
            inject(servers, random.choice(list(FAULTS)))
            replace_member(servers, random.choice(servers.lab.others(servers.leader())))
            inject(servers, "isolate")

    assert_consistent(history)


def rounds() -> Iterator[None]:
    deadline = time.monotonic() + SECONDS
    yield
    while time.monotonic() < deadline:
        yield


def assert_consistent(history: History) -> None:
    operations = history.operations
    successes = collections.Counter(
        operation.kind for operation in operations if operation.succeeded
    )
    print(f"{len(operations)} operations, {len(history.servers.leaders())} leaders, {successes}")
    assert violations(operations, history.watches) == []

    # A history without successes would be consistent too.
    assert set(successes) == {"get", "cached", "list", *WRITES}
    assert successes["swap"] > SECONDS


# === Faults ===


@contextlib.contextmanager
def together(*parts: Fault) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for part in parts:
            stack.enter_context(part)
        yield


@contextlib.contextmanager
def power_cut(host: Host) -> Iterator[None]:
    host.power_off()
    yield
    host.power_on()
    host.start_again()


FAULTS: dict[str, Callable[[Host, Host], Fault]] = {
    "kill": lambda host, _: faults.killed(host),
    "kill all": lambda host, _: together(*map(faults.killed, host.lab.hosts)),
    "power cut": lambda host, _: power_cut(host),
    "stall": lambda host, _: faults.stalled(host, "server"),
    "stall and mute": lambda host, peer: together(
        faults.dropped(source=peer), faults.stalled(host, "server")
    ),
    "isolate": lambda host, _: faults.cut_off(host),
    "deaf": lambda host, _: faults.dropped(target=host),
    "mute": lambda host, _: faults.dropped(source=host),
    "partial partition": lambda host, peer: together(
        faults.dropped(host, peer), faults.dropped(peer, host)
    ),
    "no incoming connections": lambda host, _: together(
        faults.dropped(target=host, match=f"tcp dport {API_PORT}"),
        faults.dropped(target=host, match="meta l4proto udp"),
    ),
    "slow disk": lambda host, _: faults.slow_disk([host], milliseconds=800),
    "packet loss": lambda host, _: faults.packet_loss(host.lab.hosts, percent=20),
}


def inject(servers: Servers, name: str) -> None:
    """Applies a fault for a few seconds, mostly to the leader."""
    host = servers.leader() if random.random() < 0.7 else random.choice(servers.hosts)
    peer = random.choice(servers.lab.others(host))
    print(f"{time.monotonic():.1f}: {name}, host {host}, peer {peer}")

    with FAULTS[name](host, peer):
        time.sleep(random.uniform(0.5, 5))
    time.sleep(random.uniform(1.5, 3))


# === Snapshots and members ===


def wait_for_voters(servers: Servers) -> dict[str, str]:
    """Waits until all servers are ready and vote, and returns their member IDs by name."""

    def voters() -> dict[str, str] | None:
        if not all(map(is_server_ready, servers.hosts)):
            return None
        rows = servers.hosts[0].orlop("member", "list", check=False).stdout.splitlines()
        ids = {name: member for member, name, role, *_ in map(str.split, rows) if role == "voter"}
        return ids if len(ids) == len(servers.hosts) else None

    return wait_until(voters, "all servers vote", timeout=180, interval=1)


def catch_up_from_snapshot(servers: Servers) -> None:
    """Cuts a running follower off until the other servers have dropped the log that it needs."""
    members = wait_for_voters(servers)
    writer = servers.leader()
    follower = random.choice(servers.lab.others(writer))

    def snapshots_received() -> int:
        pattern = rf"sent snapshot to lagging member.*member={members[follower.name]}\b"
        return sum(len(re.findall(pattern, host.log("server"))) for host in servers.hosts)

    def write_filler() -> Object | None:
        # All writes replace one object, so the log grows while the snapshot stays small.
        data = {"filler": base64.b64encode(os.urandom(FILLER_BYTES)).decode()}
        response = servers.via[writer].api.request("PATCH", path, {"data": data}, MERGE_PATCH)
        return response.json() if response.status == 200 else None

    namespace = servers.via[writer]
    secret = namespace.api.create(
        namespace.path("secrets"), {"metadata": {"generateName": "filler-"}}
    )
    path = namespace.path(f"secrets/{secret['metadata']['name']}")
    before = snapshots_received()
    with faults.cut_off(follower):
        for _ in range(FILLER_WRITES):
            secret = wait_until(write_filler, "the majority accepts a write")

    # No log has the entries that the follower missed, so only the snapshot can make it current.
    wait_for_voters(servers)
    assert snapshots_received() > before
    assert servers.via[follower].api.get(path)["data"] == secret["data"]


def replace_member(servers: Servers, host: Host) -> None:
    """Removes a running server from the cluster, and lets its host join as another member."""
    before = wait_for_voters(servers)
    peer = random.choice(servers.lab.others(host))
    print(f"{time.monotonic():.1f}: replace {host}")

    # The clients of the removed server keep asking it, while the other servers move on.
    peer.orlop("member", "remove", host.name)
    time.sleep(3)

    servers.join_again(host, peer)
    assert wait_for_voters(servers)[host.name] != before[host.name]
