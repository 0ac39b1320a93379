"""The faults of cheap hosts. A fault lasts for a `with` block, and uses hardly any CPU time.

    with faults.stalled(leader, "server"), faults.narrow_uplink(followers, megabits=2):
        ...

Faults of the network outlast a reboot. They spare the IPv4 packets between a host and the test, so
the test can watch a host that its peers cannot reach.
"""

import collections
import contextlib
import os
import re
import secrets
import signal
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path

from lab.commands import run
from lab.hosts import Host
from lab.simulation import PROGRAMS, LabError, disks, shared_number, sites

# The command lines of the processes of each role.
ROLES = {
    "server": r"orlop\S* server ",
    "agent": r"orlop\S* (agent|internal server-agent) ",
    "gateway": r"orlop\S* internal gateway",
    "wireguard": r"orlop\S* internal wireguard",
    "dns": r"orlop\S* internal dns-sockets",
    "shim": r"\S* internal shim",
    "all": r"",
}

# === Processes ===


def pids(host: Host, role: str) -> list[int]:
    """Returns the processes of a key of `ROLES`, or whose command line begins with `role`.

    The processes of containers count too. Raises `LabError` if there is no such process.
    """
    pattern = re.compile(r"(\S*/)?" + ROLES.get(role, re.escape(role)))
    found = []
    for pid in _descendants(host.pid):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            command = Path(f"/proc/{pid}/cmdline").read_text(errors="replace")
            if pattern.match(command.replace("\0", " ")):
                found.append(pid)

    if not found:
        raise LabError(f"{host.name} has no process `{role}`")
    return found


@contextlib.contextmanager
def stalled(host: Host, role: str, *, restart: bool = True) -> Iterator[None]:
    """Stops the processes of `pids`. The kernel still accepts connections and data for them.

    Orlop restarts an agent after 8 seconds, and a gateway, WireGuard or DNS process after 5. With
    `restart=False`, it restarts no process of the host, so the stall lasts for the whole block.
    """
    node_dirs = []
    if not restart:
        node_dirs = [file.parent for file in host.path(host.data).glob("*/nodes/*/agent.json")]
        if not node_dirs:
            raise LabError(f"{host.name} is not a node")

    with stopped(pids(host, role), node_dirs):
        yield


@contextlib.contextmanager
def stopped(processes: list[int], node_dirs: Iterable[Path] = ()) -> Iterator[None]:
    """Stops processes, and disables the watchdogs of the nodes with these directories."""
    with contextlib.ExitStack() as stack:
        for node_dir in node_dirs:
            file = node_dir / "no-watchdog"
            file.touch()
            stack.callback(file.unlink, missing_ok=True)

        _send(processes, signal.SIGSTOP)
        stack.callback(_send, processes, signal.SIGCONT)
        yield


@contextlib.contextmanager
def paused(host: Host) -> Iterator[None]:
    """Pauses a host like a virtual machine: nothing runs, and other hosts get no answer."""
    with stalled(host, "all"), cut_off(host):
        yield


@contextlib.contextmanager
def killed(host: Host, role: str = "server") -> Iterator[None]:
    """Kills a daemon of `Host.start`, and starts it again after the block. Pods keep running."""
    host.crash(role)
    try:
        yield
    finally:
        host.start_again()


def _descendants(ancestor: int) -> list[int]:
    children = collections.defaultdict(list)
    for name in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            _state, parent, *_ = (
                Path("/proc", name, "stat").read_bytes().rpartition(b")")[2].split()
            )
            children[int(parent)].append(int(name))

    found = list(children[ancestor])
    for pid in found:
        found.extend(children[pid])
    return found


def _send(processes: Iterable[int], number: signal.Signals) -> None:
    for pid in processes:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


# === Disks ===


@contextlib.contextmanager
def hung_disk(host: Host) -> Iterator[None]:
    """Makes each write to the disk of a host wait."""
    booted = host.pid
    set_disk_frozen(host, True)
    try:
        yield
    finally:
        # A power cut has already thawed the disk.
        if host.find_pid() == booted:
            set_disk_frozen(host, False)


def set_disk_frozen(host: Host, frozen: bool) -> None:
    """Begins or ends `hung_disk`."""
    run("fsfreeze", "--freeze" if frozen else "--unfreeze", _mounted_disk(host))


def fail_disk(host: Host) -> None:
    """Makes the disk of a host answer with I/O errors until the next boot."""
    with contextlib.ExitStack() as stack:
        disks.discard_unsynced(disks.open_directory(stack, _mounted_disk(host)))


def turn_disk_read_only(host: Host) -> None:
    """Makes the file system on the disk of a host read-only until the next boot, as errors do."""
    disk = _mounted_disk(host)
    host.run("mount", "-o", "remount,errors=remount-ro", host.data)
    disks.trigger_error(disk)


def stop_file_system(mount_point: Path) -> None:
    """Makes the file system of a volume record an error, which turns it read-only."""
    disks.trigger_error(mount_point)


def sync_wrapper(host: Host) -> list[Path]:
    """Returns the words before a command that make it subject to `slow_disk`. Needs cc."""
    program = host.lab.directory / "slow_disk"
    numbers = [host.folder / "sync-delay", host.folder / "delayed-syncs"]

    with host.lab.lock(host.lab.internet):
        if not program.exists():
            run("cc", "-O1", "-o", program, PROGRAMS / "slow_disk.c")
        for path in numbers:
            if not path.exists():
                shared_number.create(path)
    return [program, *numbers]


@contextlib.contextmanager
def slow_disk(hosts: Iterable[Host], milliseconds: int) -> Iterator[None]:
    """Delays each sync of the commands that run with `sync_wrapper`, and of their containers."""
    with contextlib.ExitStack() as stack:
        for host in hosts:
            set_sync_delay(host, milliseconds)
            stack.callback(set_sync_delay, host, 0)
        yield


def set_sync_delay(host: Host, milliseconds: int) -> None:
    """Begins `slow_disk`, or ends it with 0."""
    path = host.folder / "sync-delay"
    if not path.exists():
        raise LabError(f"no command on {host.name} was started with the sync wrapper")
    shared_number.write(path, milliseconds)


def delayed_syncs(host: Host) -> int:
    """Returns the number of syncs that `slow_disk` has delayed on a host."""
    return shared_number.read(host.folder / "delayed-syncs")


def _mounted_disk(host: Host) -> Path:
    # Without this check, the fault would hit the file system of the real machine.
    if not host.path(host.data).is_mount():
        raise LabError(f"{host.name} has no disk of its own; create the lab with disks")
    return host.path(host.data)


# === Networks ===


def dropped(
    source: Host | None = None, target: Host | None = None, match: str = ""
) -> AbstractContextManager[None]:
    """Drops the packets from a host, to a host, or from one host to another.

    `match` is a further condition in the syntax of nft, such as `tcp dport 6443`.
    """
    if source and target:
        address = target.address if source.site is target.site else target.public_address
        destinations = [f"ip daddr {address}", f"ip6 daddr {target.address6}"]
        matches = [f"iifname {source.port} {destination} {match}" for destination in destinations]
        return _dropping(source, "prerouting", matches)
    if source:
        return _dropping(source, "prerouting", [f"iifname {source.port} {match}"])
    if target:
        return _dropping(target, "postrouting", [f"oifname {target.port} {match}"])
    raise ValueError("expected a source or a target")


@contextlib.contextmanager
def cut_off(host: Host) -> Iterator[None]:
    """Drops the packets between a host and all other hosts."""
    with dropped(source=host), dropped(target=host):
        yield


@contextlib.contextmanager
def packet_loss(hosts: Iterable[Host], percent: int) -> Iterator[None]:
    """Drops a random share of the packets that the hosts send."""
    with contextlib.ExitStack() as stack:
        for host in hosts:
            stack.enter_context(dropped(host, match=f"numgen random mod 100 < {percent}"))
        yield


@contextlib.contextmanager
def distance(
    hosts: Iterable[Host], round_trip_ms: float, megabits: float | None = None
) -> Iterator[None]:
    """Gives any two of the hosts a round-trip time, and optionally each a `narrow_uplink`.

    The round trip to another host takes half as long. A host can have one distance at a time.
    """
    # A round trip passes the links of both hosts twice.
    flags = [f"--delay={round_trip_ms / 4}"]
    if megabits is not None:
        flags.append(f"--megabits={megabits}")

    with contextlib.ExitStack() as stack:
        for host in hosts:
            stack.enter_context(_relayed(host, flags))
        yield


def narrow_uplink(hosts: Iterable[Host], megabits: float) -> AbstractContextManager[None]:
    """Limits what each host sends per second. Its queue holds the packets of 50 ms."""
    return distance(hosts, 0, megabits)


@contextlib.contextmanager
def narrow_downlink(host: Host, megabits: int) -> Iterator[None]:
    """Limits what a host receives per second, also from the test. The host must stay on."""
    limit = f"tbf rate {megabits}mbit burst 16k latency 20ms"
    host.router.configure(f"tc qdisc add dev {host.port} root {limit}")
    try:
        yield
    finally:
        host.router.configure(f"tc qdisc del dev {host.port} root")


@contextlib.contextmanager
def _dropping(host: Host, hook: str, matches: list[str]) -> Iterator[None]:
    """Drops packets at a hook of the bridge of a host's site."""
    rules = []
    for field in ("saddr", "daddr"):
        rules.append(f"ip {field} {host.site.test_address} accept")
        rules.append(f"arp {field} ip {host.site.gateway} accept")
    rules += [f"{match} drop" for match in matches]

    name = f"bridge fault{secrets.token_hex(4)}"
    host.router.configure("nft -f -", sites.table(name, sites.chain(hook, rules, priority=-200)))
    try:
        yield
    finally:
        host.router.configure(f"nft delete table {name}")


@contextlib.contextmanager
def _relayed(host: Host, relay_flags: list[str]) -> Iterator[None]:
    """Moves a host to a bridge of its own, which a relay connects to the bridge of its site."""
    detour = host.site.detour(host.name)
    near = f"{host.port}n"
    far = f"{host.port}f"

    # With ARP, the detour would answer for the addresses of the router.
    host.router.configure(f"ip link add {detour} arp off up type bridge")
    try:
        sites.start_relay(host.router, near, far, f"--exempt={host.lab.test_address}", *relay_flags)
        host.router.configure(f"""
            ip link set {near} master {detour} up
            ip link set {far} master {host.site.bridge} up
        """)
        host.set_link(up=True)
        yield
    finally:
        # The host moves back first, because deleting a device takes long enough to lose packets.
        if host.is_on:
            host.router.configure(f"ip link set {host.port} master {host.site.bridge}")
        host.router.configure(f"ip link set {far} nomaster; ip link del {detour}")
        host.router.stop(near)
