"""A counter for the traffic between primaries and replicas."""

import re

from lab.hosts import Host

RULES = """
table inet replication_counter {
    chain received {
        type filter hook input priority -300
        tcp sport 10251 counter
        tcp dport 10251 counter
    }
    chain sent {
        type filter hook output priority -300
        tcp sport 10251 counter
        tcp dport 10251 counter
    }
}
"""


class ByteCounter:
    """Counts from zero, until the host reboots or gets another counter."""

    def __init__(self, host: Host) -> None:
        self._nft = host.run.bind("nft")
        reset = "add table inet replication_counter\ndelete table inet replication_counter"
        self._nft("-f", "-", stdin=reset + RULES)

    def read(self) -> int:
        """Returns the bytes on the port of the replication, in both directions, with headers."""
        listing = self._nft("list", "table", "inet", "replication_counter").stdout
        counts = re.findall(r"bytes (\d+)", listing)
        if not counts:
            raise RuntimeError(f"cannot find the counters in {listing}")
        return sum(map(int, counts))
