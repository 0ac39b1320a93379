"""A full copy takes long, as it does for a large volume or a home uplink (longhorn#9051, #2882)."""

import time

from lab import faults
from lab.hosts import Lab
from lab.installation import install
from lab.waiting import eventually, wait_until
from trials.replicas.files import ReplicaFile, needs_e2fsprogs
from trials.replicas.workloads import start_workload

pytestmark = needs_e2fsprogs

# Writes a file of 40 MiB again every 20 seconds, as Redis writes its dump.
DUMPER = """
head -c 41943040 /dev/urandom >/tmp/dump
while :; do
    dd if=/tmp/dump of=/data/dump bs=1M conv=notrunc,fsync
    sleep 20
done
"""


def test_cordon(lab: Lab) -> None:
    """A short cordon of the replica's node leaves the volume protected."""
    server, primary, _ = lab.hosts
    cluster = install([server], lab.hosts)
    workload = start_workload(cluster.create_namespace(), primary.name)
    workload.write("before", mebibytes=40)
    replica = lab[workload.claim.wait_until_protected().replica]
    replica_file = ReplicaFile(replica, workload.claim)
    replica_file.wait_for_row("before")

    with faults.narrow_uplink([primary], megabits=2):
        cluster.orlop("cordon", replica.name)
        time.sleep(3)
        cluster.orlop("uncordon", replica.name)
        workload.write("after")

        for attempt in eventually(30, interval=3):
            with attempt:
                assert replica_file.row() == "after", workload.claim.describe()

    record = workload.claim.replication().record
    assert record["replica"] == replica.name
    assert "successor" not in record


def test_first_copy(lab: Lab) -> None:
    """A required replica whose first copy cannot catch up is a finding within 6 minutes."""
    server, primary, _ = lab.hosts
    cluster = install([server], lab.hosts)
    namespace = cluster.create_namespace()
    pod = start_workload(namespace, primary.name, annotations={}, script=DUMPER).wait_for_pod()
    wait_until(lambda: "records out" in namespace.logs(pod), "the first dump is written")

    with faults.narrow_uplink([primary], megabits=4):
        namespace.orlop("annotate", "pvc", "data", "orlop.dev/replicate=true")
        wait_until(lambda: "replicas" in cluster.status()["sections"], "status shows the replica")

        for attempt in eventually(360, interval=15):
            with attempt:
                section = cluster.status()["sections"]["replicas"]
                states = [volume["state"] for volume in section["volumes"]]
                reasons = [finding["reason"] for finding in section["findings"]]
                assert "ReplicaUnprotected" in reasons or states == ["current"], section
