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
# Leaves about 70 MiB available. The estimate of the kernel changes while its caches shrink.
PIN_MEMORY = """
mount -t tmpfs -o noswap,size=100% ballast /mnt
size=0
while [ "$(awk '/MemAvailable/ {print $2}' /proc/meminfo)" -gt 80000 ]; do
    fallocate -o ${size}M -l 16M /mnt/ballast
    size=$((size + 16))
done
"""
LEAKING_SERVICE = """
  leak:
    build: .
    restart: always
    command:
      - sh
      - -c
      - |
        until [ -e /begin ]; do sleep 1; done
        while sleep 1; do dd if=/dev/zero bs=12M count=1 | sleep 9999 & done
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
    assert "Evict" not in server.orlop("get", "events", "-A").stdout


def test_memory_leak(server: Guest) -> None:
    """Small pods outlast a shortage without swap. A pod that then fills the swap is evicted."""
    project.deploy(server, project.WEB_SITE + LEAKING_SERVICE)
    orlop = server.orlop.bind("-n", project.NAMESPACE)

    server.shell(PIN_MEMORY)
    server.retry("orlop get nodes -o yaml | grep -q memory-pressure", seconds=60)
    server.shell(f"truncate -s -200M /mnt/ballast; {ADD_SWAP.replace('1G', '200M')}")
    orlop("wait", "nodes", "--all", "--for=condition=MemoryPressure=False", "--timeout=40s")
    assert "Evicted" not in orlop("get", "events").stdout

    orlop("exec", "deployment/leak", "--", "busybox", "touch", "/begin")
    evicted = server.retry(f"orlop -n {project.NAMESPACE} get events | grep Evicted", seconds=120)

    assert "pod/leak-" in evicted.stdout
    assert "pod/web-" not in orlop("get", "events", "--field-selector=reason=Evicted").stdout
    assert "Out of memory" not in server.run("dmesg").stdout
    project.fetch(server, seconds=10)
