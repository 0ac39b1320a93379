"""A process of a node is restarted if it hangs, but not if it is only slow."""

import contextlib
import ctypes
import os
import re
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab import cgroups, faults, manifests
from lab.hosts import Host, Labs
from lab.installation import install
from lab.local_cluster import LocalClusters
from lab.waiting import assert_becomes, assert_stays, scaled, wait_until
from trials.hosts.servers import SERVER_NEEDS
from trials.hosts.websites import GATEWAY_PORT, Website

# Seconds for which docs/promises.md lets requests fail after a power cut.
POWER_CUT_BOUND = 15
# Seconds that exceed the limit of each watchdog.
LONG_STALL = 12
AGENT_RESTART = "the agent hangs, restarting it"

PTRACE_SEIZE = 0x4206
PTRACE_INTERRUPT = 0x4207


def start_site(labs: Labs) -> tuple[Host, Website]:
    """Returns the host of an `orlop agent`, and a site that needs its gateway, tunnel and DNS."""
    server, node = labs.internet("a=public b=public", ssh=False, disk_mib=8192).hosts
    cluster = install([server], [node], ["--enable-agent"])
    namespace = cluster.create_namespace("test")
    Website(namespace, "back", [server])
    return node, Website(namespace, "front", [node], UPSTREAM="back")


def assert_exits(pid: int) -> None:
    assert_becomes(Path(f"/proc/{pid}").exists, False)


def assert_blocked_worker_is_killed(gateway: int) -> None:
    """Blocks one worker thread as a deadlock would, while the other threads keep running."""
    threads = Path(f"/proc/{gateway}/task").iterdir()
    worker = next(int(path.name) for path in threads if (path / "comm").read_text() == "worker\n")
    for request in (PTRACE_SEIZE, PTRACE_INTERRUPT):
        assert ctypes.CDLL(None).ptrace(request, worker, None, None) == 0

    assert_becomes(lambda: os.WIFSIGNALED(os.waitpid(worker, os.WNOHANG)[1]), True)
    assert_exits(gateway)


@contextlib.contextmanager
def starved_gateway(host: Host) -> Iterator[None]:
    """Gives the gateway one millisecond of CPU time per second."""
    (pid,) = faults.pids(host, "gateway")
    cgroup = re.findall(r":/(.*orlop/.*)", Path(f"/proc/{pid}/cgroup").read_text())[0]
    if (cgroups.MOUNT / "cpu").exists():
        folder = cgroups.MOUNT / "cpu" / cgroup
        limits = {"cpu.cfs_period_us": "1000000", "cpu.cfs_quota_us": "1000"}
    else:
        folder = cgroups.MOUNT / cgroup
        limits = {"cpu.max": "1000 1000000"}

    with contextlib.ExitStack() as restore:
        for name, limit in limits.items():
            file = folder / name
            restore.callback(file.write_text, file.read_text())
            file.write_text(limit)
        yield


@pytest.mark.needs(*SERVER_NEEDS)
def test_hung_processes_are_restarted(labs: Labs) -> None:
    """A hung agent or DNS process costs no request. The others cost less than a power cut."""
    node, site = start_site(labs)

    with site.visitors([GATEWAY_PORT], rate=2) as visitors:
        (dns,) = faults.pids(node, "dns")
        with faults.stopped([dns]):
            assert_exits(dns)
        wait_until(lambda: node.run("pgrep", "-x", "orlop-dns", check=False).ok, "DNS is back")

    assert visitors.failures == {}

    # The first WireGuard process moves the packets, and the second is its helper.
    for role, index in (("gateway", 0), ("wireguard", 0), ("wireguard", 1)):
        pid = faults.pids(node, role)[index]
        with site.visitors([GATEWAY_PORT, site.node_port], 1) as visitors, faults.stopped([pid]):
            assert_exits(pid)
            site.wait_until_served()
        assert visitors.outage < scaled(POWER_CUT_BOUND), f"{role}: {visitors.failures}"

    assert_blocked_worker_is_killed(*faults.pids(node, "gateway"))
    site.wait_until_served()

    # The agent keeps its process, so its restart needs neither systemd nor another parent.
    (agent,) = faults.pids(node, "agent")
    (dns,) = faults.pids(node, "dns")
    with site.visitors([GATEWAY_PORT], rate=2) as visitors, faults.stopped([agent]):
        assert_becomes(lambda: node.log("agent").count("agent started"), 2, timeout=60)
        assert_exits(dns)

    assert visitors.failures == {}
    assert AGENT_RESTART in node.log("agent")
    assert Path(f"/proc/{agent}/comm").read_text() == "orlop\n"


@pytest.mark.needs(*SERVER_NEEDS)
def test_slow_processes_are_left_alone(labs: Labs) -> None:
    """Nothing is restarted for a hung disk, a lack of CPU time or a paused host."""
    node, site = start_site(labs)

    def processes() -> list[list[int]]:
        return [faults.pids(node, role) for role in ("dns", "gateway", "wireguard")]

    before = processes()

    with faults.hung_disk(node), site.visitors([GATEWAY_PORT], rate=2) as visitors:
        # The new pod makes the agent write.
        site.namespace.apply(manifests.pod("writer", manifests.SLEEP, nodeName=node.name))
        assert_stays(processes, before, LONG_STALL, interval=1)
    assert visitors.failures == {}

    with site.visitors([GATEWAY_PORT], rate=10), starved_gateway(node):
        assert_stays(processes, before, LONG_STALL, interval=1)

    with faults.paused(node):
        time.sleep(LONG_STALL)
    site.wait_until_served()

    assert processes() == before
    assert AGENT_RESTART not in node.log("agent")


def test_agent_of_a_local_cluster(clusters: LocalClusters) -> None:
    """The agent of `orlop up` is restarted each time that it hangs, and then starts pods again."""
    cluster = clusters.start(nodes=1)
    namespace = cluster.create_namespace("test")

    for name in ("first", "second"):
        with faults.stopped([cluster.agent_pid("node-1")]):
            namespace.apply(manifests.pod(name, manifests.SLEEP, terminationGracePeriodSeconds=0))
            namespace.kubectl("wait", "--for=condition=Ready", f"pod/{name}", "--timeout=60s")

    assert cluster.process.output.count(AGENT_RESTART) == 2
