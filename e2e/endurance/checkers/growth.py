"""Growth: objects, disks and memory stay within bounds that do not depend on the number of
steps.
"""

import json
from collections import Counter

from project import NAME

# An App keeps 10 revisions, and each of its 6 workloads 10 ReplicaSets or ControllerRevisions
# besides the present one.
# Each revision can have a Secret for each workload, and one with its variables. Two more outlast
# the App.
MAX_OBJECTS = {
    "Build": 20,
    "ConfigMap": 15,
    "ControllerRevision": 25,
    "Image": 15,
    "Job": 12,
    "Pod": 40,
    "ReplicaSet": 70,
    "Secret": 72,
}
MAX_OBJECT_KIB = 256
# The images of the application, two copies of the large table, and what the volumes keep allocated.
MAX_DISK_MIB = 3300
# A host has each volume once, as the primary or as the replica. A replica also stages the blocks
# that it receives.
STAGING_MIB = 300
MAX_MEMORY_MIB = 400
# The share of its disk that the archive of logs may use.
MAX_ARCHIVE_PERCENT = 5
SIZE_OF_ARCHIVE = "du -sm /var/log/pod-archive 2>/dev/null || echo 0"
MEMORY_OF_ORLOP = (
    r"""for pid in $(pgrep orlop); do grep -s RssAnon /proc/$pid/status || true; done"""
)


def check(team):
    """Counts the objects of the application, and measures each host."""
    fail = team.history.fail
    if team.cluster.has_quorum():
        resources = ",".join(kind.lower() + "s" for kind in ("App", *MAX_OBJECTS))
        objects = team.cluster.ask(f"get {resources} -n {NAME}")["items"]
        counts = Counter(item["kind"] for item in objects)
        for kind, limit in MAX_OBJECTS.items():
            if counts[kind] > limit:
                fail("Growth", f"the namespace has more than {limit} objects of the kind {kind}")
        for item in objects:
            if len(json.dumps(item)) > MAX_OBJECT_KIB * 1024:
                fail(
                    "Growth",
                    f"{item['kind']} {item['metadata']['name']} "
                    f"is larger than {MAX_OBJECT_KIB} KiB",
                )

    max_disk = MAX_DISK_MIB + (STAGING_MIB if team.replicas else 0)
    for host in team.cluster.running():
        disk = int(team.network.must(host, "df --output=used -m /var/lib/orlop*/ | tail -n 1"))
        if disk > max_disk:
            fail("Growth", f"Orlop uses more than {max_disk} MiB of the disk of {host}")

        archive = int(team.network.must(host, SIZE_OF_ARCHIVE).split()[0])
        size = int(team.network.must(host, "df --output=size -m /var/log | tail -n 1"))
        if 100 * archive > MAX_ARCHIVE_PERCENT * size:
            fail(
                "Growth",
                f"archived logs use more than {MAX_ARCHIVE_PERCENT}% of the disk of {host}",
            )

        memory = (
            sum(
                int(row.split()[1]) for row in team.network.must(host, MEMORY_OF_ORLOP).splitlines()
            )
            // 1024
        )
        if memory > MAX_MEMORY_MIB:
            fail(
                "Growth",
                f"the processes of Orlop on {host} use more than {MAX_MEMORY_MIB} MiB of memory",
            )
