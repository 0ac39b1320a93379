"""Ethernet segments with dnsmasq as their router.

A segment is a bridge in the network namespace of the test. So the test is a machine on the
segment, with the address of the router.
"""

import contextlib
import itertools
import re
import signal
import socket
import struct
import threading
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from lab.commands import Process, run, shell
from lab.hosts import Host
from lab.waiting import eventually, wait_until
from trials.lan.interfaces import RETRY_SECONDS, Interface

# The router of the fixture `lan` reserves an address for this client.
RESERVED_MAC = "02:4c:41:4e:00:01"
RESERVED_NUMBER = 10
# The MAC address that the lab gives to the bridge of a LAN.
ROUTER_MAC = "02:00:00:00:00:fe"
# dnsmasq has no shorter leases than 2 minutes, so it asks for an early renewal.
RENEWAL_SECONDS = 8

ETH_P_ALL = 3
BROADCAST_MAC = b"\xff" * 6
# The type of the frame, and the header of a packet about IPv4 on Ethernet (RFC 826).
ARP_REQUEST = struct.pack("!HHHBBH", 0x806, 1, 0x800, 6, 4, 1)
ARP_REPLY = struct.pack("!HHHBBH", 0x806, 1, 0x800, 6, 4, 2)
ARP_HEADER = slice(12, 22)
ARP_SENDER_ADDRESS = slice(28, 32)

_numbers = itertools.count(1)


class Segment:
    """The network PREFIX.0/24. `parent` is the name of its interface on the hosts."""

    def __init__(self, folder: Path, bridge: str, prefix: str, parent: str) -> None:
        self.bridge = bridge
        self.prefix = prefix
        self.parent = parent
        self.router = self.address(254)
        # The other end of each host's parent interface.
        self.ports: dict[Host, str] = {}
        self._log = folder / f"{bridge}.log"
        self._dnsmasq: Process | None = None

    def address(self, number: int) -> str:
        """Returns an address of the segment. DHCP uses the numbers from 20 to 199."""
        return f"{self.prefix}.{number}"

    def plug(self, host: Host) -> None:
        """Gives a host the parent interface, without an address."""
        port = f"{self.bridge}{host.name}"
        shell(f"""
            ip link add {port} type veth peer name {self.parent} netns {host.pid}
            ip link set {port} master {self.bridge} up
        """)
        host.run("ip", "link", "set", self.parent, "up")
        self.ports[host] = port

    def unplug(self, host: Host) -> None:
        """Deletes the parent interface. The kernel deletes its macvlan links too."""
        run("ip", "link", "del", self.ports.pop(host))

    def send(self, destination: str, port: int, text: str) -> None:
        """Sends a datagram, also to a broadcast or multicast address."""
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
            sender.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
            sender.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, self.bridge.encode())
            sender.sendto(text.encode(), (destination, port))

    # === DHCP ===

    def start_dhcp(self, reservations: Mapping[str, str] | None = None) -> None:
        """Starts a server that, like a home router, offers itself as gateway and name server."""
        self._log.write_text("")
        dnsmasq = run.start(
            "dnsmasq",
            "--keep-in-foreground",
            "--conf-file=/dev/null",
            "--user=root",
            "--pid-file=",
            "--port=0",
            "--no-ping",
            f"--interface={self.bridge}",
            "--bind-interfaces",
            f"--log-facility={self._log}",
            f"--dhcp-leasefile={self._log}.leases",
            "--dhcp-authoritative",
            f"--dhcp-range={self.address(20)},{self.address(199)},2m",
            f"--dhcp-option=option:T1,{RENEWAL_SECONDS}",
            f"--dhcp-option=option:dns-server,{self.router}",
            *(f"--dhcp-host={mac},{address}" for mac, address in (reservations or {}).items()),
        )
        self._dnsmasq = dnsmasq
        wait_until(
            lambda: "IP range" in self._log.read_text(),
            "dnsmasq runs",
            interval=0.1,
            details=lambda: dnsmasq.output,
        )

    def stop_dhcp(self) -> None:
        if self._dnsmasq:
            self._dnsmasq.send_signal(signal.SIGTERM)
            self._dnsmasq.wait(check=False)

    def messages(self, link: Interface) -> list[str]:
        """Returns a client's messages since the server started, such as "ACK 10.0.0.20"."""
        found = re.findall(rf"DHCP([A-Z]+)\(\w+\) ([\d.]+ )?{link.mac}", self._log.read_text())
        return [f"{kind} {address}".strip() for kind, address in found]

    def acknowledgements(self, link: Interface) -> int:
        """Returns how often the server has granted or renewed the lease of a link."""
        return self.messages(link).count(f"ACK {link.address}")

    def assert_renews(self, link: Interface, timeout: float = RETRY_SECONDS) -> None:
        """Asserts that a lease is renewed after this call has begun."""
        before = self.acknowledgements(link)
        for attempt in eventually(timeout):
            with attempt:
                assert self.acknowledgements(link) > before, self.messages(link)

    # === Holders of an address ===

    def holders(self, address: str, seconds: float = 0.2) -> list[Host]:
        """Returns the hosts behind whose port something answers ARP for an address."""
        return [host for host in self.ports if self._answers_arp(host, address, seconds)]

    def assert_removed(self, link: Interface, host: Host) -> None:
        """Asserts that a host drops a link, in all its network namespaces, and its route."""
        # A parent lists the MAC addresses of its macvlan links that are up.
        script = f"bridge fdb show dev {self.parent}; ip -o link; ip -4 route show table all"
        for attempt in eventually(interval=1):
            with attempt:
                assert not self._answers_arp(host, link.address, 0.2)
                words = host.shell(script).stdout.split()
                assert link.mac not in words
                assert link.address not in words

    @contextlib.contextmanager
    def assert_single_holder(self, address: str) -> Iterator[None]:
        """Lets an address move while the block runs, but no former holder may answer again."""
        order: list[Host] = []
        stopped = threading.Event()

        def watch() -> None:
            while not stopped.wait(0.05):
                for host in self.holders(address, 0.1):
                    if order[-1:] != [host]:
                        order.append(host)

        wait_until(lambda: self.holders(address), f"a host answers ARP for {address}", 10)
        with ThreadPoolExecutor(1) as pool:
            watching = pool.submit(watch)
            try:
                yield
            finally:
                stopped.set()
                watching.result()
                # A second holder also explains a failure of the block.
                assert len(order) == len(set(order)), f"{order[:6]} answered for {address} in turn"

    def _answers_arp(self, host: Host, address: str, seconds: float) -> bool:
        mac = bytes.fromhex(ROUTER_MAC.replace(":", ""))
        sender = mac + socket.inet_aton(self.router)
        target = socket.inet_aton(address)

        # The request bypasses the bridge: holders with one MAC address differ only in their ports.
        with (
            socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0) as port,
            contextlib.suppress(TimeoutError),
        ):
            port.bind((self.ports[host], ETH_P_ALL))
            port.send(BROADCAST_MAC + mac + ARP_REQUEST + sender + bytes(6) + target)

            deadline = time.monotonic() + seconds
            while (remaining := deadline - time.monotonic()) > 0:
                port.settimeout(remaining)
                frame, (_, _, direction, *_) = port.recvfrom(64)
                is_reply = frame[ARP_HEADER] == ARP_REPLY and frame[ARP_SENDER_ADDRESS] == target
                if is_reply and direction != socket.PACKET_OUTGOING:
                    return True
        return False


@contextlib.contextmanager
def empty_segment(folder: Path) -> Iterator[Segment]:
    """Yields a segment without hosts and without a DHCP server."""
    number = next(_numbers)
    segment = Segment(folder, f"seg{number}", f"10.78.{number}", f"enp{number}s0")
    shell(f"""
        ip link add {segment.bridge} up address {ROUTER_MAC} type bridge
        ip addr add {segment.router}/24 dev {segment.bridge}
    """)
    try:
        yield segment
    finally:
        segment.stop_dhcp()
        for host in list(segment.ports):
            segment.unplug(host)
        run("ip", "link", "del", segment.bridge)
