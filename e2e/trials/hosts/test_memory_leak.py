"""A pod without a limit leaks memory on the only node."""

import os

from lab import images
from lab.hosts import Labs
from lab.installation import install
from lab.manifests import pod
from lab.waiting import wait_until

# Memory for all pods of the node.
ALLOCATABLE_MIB = 300
# Ends between the eviction threshold and the limit, so that the kernel never comes first.
LEAK = "for i in $(seq 12); do dd if=/dev/zero bs=20M count=1 | sleep 999 & sleep 0.2; done; wait"


def test_memory_leak(labs: Labs) -> None:
    """The pod is evicted, its small neighbour stays, and the node soon takes pods again."""
    (host,) = labs.lan(1).hosts
    cluster = install([host])
    total_mib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") >> 20
    reserved = f"memory={total_mib - ALLOCATABLE_MIB}Mi"
    host.start("agent", *host.join_flags(), "--system-reserved", reserved)
    wait_until(lambda: cluster.is_node_ready(host.name), "the node is ready", 90)
    host.load_image(images.busybox())
    namespace = cluster.create_namespace()
    namespace.apply(pod("site"))
    namespace.wait_until_running("site")

    # By its lower priority, the site would be evicted first.
    cluster.orlop("create", "priorityclass", "high", "--value=1000")
    namespace.apply(pod("leak", LEAK, priorityClassName="high"))
    wait_until(lambda: namespace.pod("leak")["status"].get("reason") == "Evicted", "eviction", 90)

    namespace.apply(pod("next"))
    namespace.wait_until_running("next")
    assert namespace.pod("site")["status"]["phase"] == "Running"
