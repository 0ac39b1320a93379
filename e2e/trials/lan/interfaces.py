"""The LAN interface of a pod that runs `WEB`, and requests to its address."""

import dataclasses
import re

from lab.hosts import Host
from lab.traffic import http_get
from lab.waiting import assert_becomes, eventually

# Serves the name of the pod, and at /start the addresses with which the container started.
WEB = "ip addr >/tmp/start; hostname >/tmp/index.html; exec httpd -f -p 8080 -h /tmp"
# Timeout for a step that may have to wait for the backoff of DHCP, or of a pod's start.
RETRY_SECONDS = 90


@dataclasses.dataclass(frozen=True)
class Interface:
    name: str
    index: int
    mac: str
    address: str
    prefix_length: int

    @property
    def identity(self) -> tuple[str, str]:
        """The two addresses by which the LAN knows the pod."""
        return self.mac, self.address


def parse_interfaces(text: str) -> list[Interface]:
    """Returns an entry for each IPv4 address that `ip addr` prints, except on lo and eth0."""
    found = []
    for index, name, details in re.findall(r"(?m)^(\d+): ([^:@]+)(.*(?:\n .*)*)", text):
        mac = re.search(r"link/ether (\S+)", details)
        if mac and name != "eth0":
            for address, length in re.findall(r"inet ([\d.]+)/(\d+)", details):
                found.append(Interface(name, int(index), mac[1], address, int(length)))
    return found


def served(address: str, path: str = "/", port: int = 8080) -> str:
    """Returns the page, or the error, that a machine on the LAN gets from an address."""
    return http_get(address, port, path, timeout=2).text


def assert_lan_reaches(pod: str, address: str, timeout: float = 20) -> None:
    """Asserts that a pod answers at an address, which its container has had from its start."""
    assert_becomes(lambda: served(address), pod, timeout)
    for attempt in eventually(5):
        with attempt:
            assert f"inet {address}/" in served(address, "/start")


def assert_host_reaches(host: Host, pod: str, address: str) -> None:
    # A host needs a route and a neighbour entry, and its source filter must admit the answer.
    path = f"""
        ip route get {address}
        ip neigh show {address} nud all
        nft list set inet orlop-pods addresses
    """
    for attempt in eventually(20):
        with attempt, host.network():
            assert served(address) == pod, host.shell(path, check=False).output
