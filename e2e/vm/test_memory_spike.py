"""A program of the host, such as an unattended upgrade, takes the free memory for 20 seconds."""

from lab.guest import MEMORY_MIB, Guest
from vm import project

ADD_SWAP = "fallocate -l 1G /swapfile; chmod 600 /swapfile; mkswap -q /swapfile; swapon /swapfile"
TAKE_MEMORY = rf"""
import re, time

def available_mib():
    return int(re.search(r"MemAvailable: *(\d+)", open("/proc/meminfo").read())[1]) >> 10

blocks = []
for _ in range(20):
    while available_mib() > 80 and 4 * len(blocks) < {MEMORY_MIB}:
        blocks.append(bytearray(4 << 20))
    time.sleep(1)
"""


def test_memory_spike(server: Guest) -> None:
    """On a host with unused swap, the site answers a minute after the spike, as with Docker."""
    project.deploy(server, project.WEB_SITE)
    project.fetch(server, seconds=60)
    server.shell(ADD_SWAP)

    server.run("python3", stdin=TAKE_MEMORY)
    server.run("sleep", 10)

    answer = project.fetch(server, seconds=50, check=False)
    assert answer.ok, server.shell("orlop get pods -A; free -m").output
