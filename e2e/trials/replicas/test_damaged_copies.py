"""A disk damages one of the two files of a volume.

The other file is intact, and must stay so (longhorn#3198, #7425, #1243).
"""

import errno
import json
import os
import re
import time
from pathlib import Path

from lab import faults
from lab.api import Object
from lab.cluster import Cluster, Namespace
from lab.hosts import Host, Lab
from lab.installation import install
from lab.local_cluster import LocalCluster
from lab.waiting import eventually, ticks, wait_until
from trials.replicas.claims import Claim, findings, wait_for_finding
from trials.replicas.files import ReplicaFile, needs_e2fsprogs, volume_directory
from trials.replicas.workloads import IDLE_COMMAND, Workload, start_workload, uncordon

ROW = "invoice-4711-paid"
DAMAGED_ROW = "invoice-4711-XXXX"
PROGRESS = "checking its replica while its pods keep running"
BLOCK_BYTES = 4096
# Time in which a primary that has booted compares its file with the replica.
COMPARISON_SECONDS = 60


def find_row(path: Path) -> int | None:
    """Returns the offset of `ROW` in the file of a volume. It skips the holes of the file."""
    with path.open("rb", buffering=0) as file:
        while True:
            try:
                offset = file.seek(file.tell(), os.SEEK_DATA)
            except OSError as error:
                if error.errno == errno.ENXIO:
                    return None
                raise

            # The row is at the start of a block, so it never spans two chunks.
            chunk = file.read(256 * BLOCK_BYTES)
            if ROW.encode() in chunk:
                return offset + chunk.index(ROW.encode())


def overwrite(path: Path, offset: int, data: bytes) -> None:
    """Changes the file of a volume behind the back of its loop device."""
    with path.open("r+b", buffering=0) as file:
        os.pwrite(file.fileno(), data, offset)
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def damage_row(path: Path) -> None:
    offset = wait_until(lambda: find_row(path), f"{path} has the row")
    overwrite(path, offset, DAMAGED_ROW.encode())


def start_on_hosts(lab: Lab) -> tuple[Host, Path, ReplicaFile]:
    """Replicates `ROW`, and returns the primary's host, the primary's file, and the replica."""
    server, primary, _ = lab.hosts
    workload = start_workload(install([server], lab.hosts).create_namespace(), primary.name)
    workload.write(ROW, mebibytes=1)

    claim = workload.claim
    replica = ReplicaFile(lab[claim.wait_until_protected().replica], claim)
    replica.wait_for_row(ROW)
    return primary, volume_directory(primary) / f"{claim.volume_name()}.ext4", replica


def power_cycle(host: Host) -> None:
    host.power_off()
    log_before = host.log("agent")
    host.power_on()
    host.start_again()
    wait_until(lambda: host.log("agent") != log_before, "the agent starts")


@needs_e2fsprogs
def test_primary_unmountable(lab: Lab) -> None:
    """A primary that cannot be mounted after a reboot leaves its replica usable."""
    primary, primary_file, replica = start_on_hosts(lab)

    # The second block has the group descriptors.
    overwrite(primary_file, BLOCK_BYTES, bytes(BLOCK_BYTES))
    power_cycle(primary)

    for _ in ticks(COMPARISON_SECONDS, interval=5):
        assert replica.row() == ROW, replica.claim.describe()


@needs_e2fsprogs
def test_primary_data(lab: Lab) -> None:
    """The comparison after a reboot keeps or reports old data that differs."""
    primary, primary_file, replica = start_on_hosts(lab)
    cluster = replica.claim.namespace.cluster

    damage_row(primary_file)
    power_cycle(primary)
    time.sleep(COMPARISON_SECONDS)

    files = [path for path in volume_directory(replica.host).rglob("*") if path.is_file()]
    if all(find_row(path) is None for path in files):
        reports = [cluster.orlop("get", "events", "-A").output, *findings(cluster)]
        assert "Mismatch" in "\n".join(reports), f"the replica has the row {replica.row()}"


def start_idle(cluster: LocalCluster, namespace: Namespace) -> tuple[Workload, Path]:
    """Replicates `ROW` from node-1, and returns the workload and the replica's file."""
    workload = start_workload(namespace, "node-1")
    workload.write(ROW, mebibytes=1)
    node = cluster.data_dir / "nodes" / workload.claim.wait_until_protected().replica
    replica_file = node / f"local-volumes/replicas/{workload.claim.volume_name()}.ext4"
    wait_until(lambda: find_row(replica_file), "the replica has the row", interval=1)

    # Metadata that ext4 writes late would keep the volume from being idle.
    workload.shell("sync -f /data")
    time.sleep(7)
    return workload, replica_file


def test_replica_data(cluster: LocalCluster, namespace: Namespace) -> None:
    """After a drain, the application has its data, also if the replica was damaged."""
    workload, replica_file = start_idle(cluster, namespace)
    damage_row(replica_file)

    result = cluster.orlop("drain", "node-1", "--ignore-daemonsets", check=False)
    uncordon(cluster, "node-1")

    assert workload.shell("cat /data/row") == ROW, result


def test_replica_deleted(cluster: LocalCluster, namespace: Namespace) -> None:
    """A replica whose file is gone is copied again, or is not shown as current."""
    workload, replica_file = start_idle(cluster, namespace)
    replica_file.unlink()

    for attempt in eventually(30, interval=5):
        with attempt:
            copies = list(
                cluster.data_dir.glob(f"nodes/*/local-volumes/replicas/{replica_file.name}")
            )
            assert copies or workload.claim.status().get("state") != "current"


def advice(cluster: Cluster, reason: str) -> list[str]:
    """Waits for a finding, and returns the arguments of the last command in its message."""
    return re.findall(r"`orlop ([^`]+)`", wait_for_finding(cluster, reason))[-1].split()


def test_check_repairs(cluster: LocalCluster, namespace: Namespace) -> None:
    """`volume check` repairs a replica and says so, while the pod keeps running."""
    workload, replica_file = start_idle(cluster, namespace)
    pod = workload.wait_for_pod()
    assert "damage" not in namespace.orlop("volume", "check", "data").output

    damage_row(replica_file)
    assert "repaired" in namespace.orlop("volume", "check", "data").output
    assert find_row(replica_file)
    assert workload.running_pod() == pod


def test_switchovers(cluster: LocalCluster, namespace: Namespace) -> None:
    """Even kubectl waits for the check before it evicts a pod, and one flag skips the check."""
    workload, replica_file = start_idle(cluster, namespace)
    primary, replica = workload.claim.wait_until_protected()
    damage_row(replica_file)

    result = cluster.kubectl("drain", primary, "--ignore-daemonsets")
    assert PROGRESS in result.output
    workload.wait_for_pod(replica)
    assert workload.shell("cat /data/row") == ROW
    uncordon(cluster, primary)

    workload.claim.wait_until_protected()
    result = cluster.orlop("drain", replica, "--ignore-daemonsets", "--skip-check")
    assert PROGRESS not in result.output
    workload.wait_for_pod(primary)
    uncordon(cluster, replica)

    for node, flags in [(replica, ["--skip-check"]), (primary, [])]:
        workload.claim.wait_until_protected()
        result = namespace.orlop("volume", "move", "data", "--to-node", node, *flags)
        assert (PROGRESS in result.output) == (not flags), result


def test_both_copies(cluster: LocalCluster, namespace: Namespace) -> None:
    """A damaged replica replaces a deleted primary, and fails checks until it is trusted."""
    workload, replica_file = start_idle(cluster, namespace)
    pod = workload.wait_for_pod()
    (cluster.data_dir / "nodes/node-1/local-volumes" / replica_file.name).unlink()
    damage_row(replica_file)
    for attempt in eventually(60):
        with attempt:
            assert "unusable" in workload.claim.replication().sender

    result = cluster.orlop("drain", "node-1", "--ignore-daemonsets", check=False)
    assert not result.ok
    assert "no pod was evicted" in result.output
    assert workload.running_pod() == pod
    uncordon(cluster, "node-1")

    why = json.loads(namespace.orlop("why", "pvc/data", "-o", "json", check=False).stdout)
    cluster.orlop(*why["findings"][0]["fixes"][0]["command"].split()[1:])
    assert not namespace.orlop("volume", "check", "data", check=False).ok
    wait_for_finding(cluster, "ReplicaDamaged")

    namespace.orlop("volume", "check", "data", "--trust-primary")
    assert workload.shell("cat /data/row") == DAMAGED_ROW


@needs_e2fsprogs
def test_earlier_state(lab: Lab) -> None:
    """After a crash has spread damage to the replica, the advised command brings the data back."""
    primary, primary_file, replica = start_on_hosts(lab)
    workload = Workload(replica.claim.namespace)
    cluster = workload.namespace.cluster
    damage_row(primary_file)
    power_cycle(primary)

    command = advice(cluster, "ReplicaMismatch")
    assert "state of" in workload.namespace.orlop("volume", "recover", "data").output
    plan = json.loads(cluster.orlop(*command, "--dry-run", "--output", "json").stdout)
    assert "its state of" in plan["dataLoss"][0]["reason"]
    assert find_row(volume_directory(primary) / primary_file.name) is None

    cluster.orlop(*command, "--yes")
    assert workload.shell("cat /data/row") == ROW
    workload.namespace.orlop("volume", "check", "data")


@needs_e2fsprogs
def test_clean_reboot(lab: Lab) -> None:
    """A clean reboot needs no resynchronization, so a check can still repair the primary."""
    primary, primary_file, replica = start_on_hosts(lab)
    workload = Workload(replica.claim.namespace)
    damage_row(primary_file)

    primary.shut_down()
    primary.power_on()
    primary.start_again()
    workload.wait_for_pod(primary.name)

    assert "repaired" in workload.namespace.orlop("volume", "check", "data").output
    assert workload.shell("cat /data/row") == ROW
    assert replica.row() == ROW


def integrity(claim: Claim) -> Object:
    """Returns what the primary reports about checks and damage."""
    return claim.replication().sender.get("integrity", {})


def unmount(workload: Workload, host: Host, file: Path) -> None:
    """Stops the pod, and waits until no loop device has the file of its volume."""
    workload.namespace.orlop("scale", "deployment", workload.name, "--replicas=0")
    wait_until(lambda: file.name not in host.run("losetup").stdout, "the volume is detached", 120)


@needs_e2fsprogs
def test_scheduled_check(lab: Lab) -> None:
    """A check that became due while the agent was away repairs a volume that no pod uses."""
    primary, primary_file, replica = start_on_hosts(lab)
    claim = replica.claim
    unmount(Workload(claim.namespace), primary, primary_file)
    claim.namespace.orlop("volume", "check", "data")
    first_check = integrity(claim)["checkedAt"]

    primary.stop("agent")
    replica_file = volume_directory(replica.host) / "replicas" / primary_file.name
    damage_row(replica_file)
    schedule_file = volume_directory(primary).parent / "volume-integrity.json"
    schedule = json.loads(schedule_file.read_text())
    schedule[claim.volume_name()]["dueAt"] = first_check
    schedule_file.write_text(json.dumps(schedule))
    primary.start("agent")

    wait_until(
        lambda: integrity(claim)["checkedAt"] != first_check,
        "the next check ends",
        120,
        details=claim.describe,
    )
    assert replica.row() == ROW
    events = wait_until(lambda: claim.events("VolumeRepaired"), "the repair has an event")
    assert replica.host.name in events[0]
    for attempt in eventually():
        with attempt:
            path = f"/api/v1/nodes/{primary.name}/proxy/metrics"
            metrics = claim.namespace.api.request("GET", path).text
            assert re.search(r'orlop_volume_damaged_bytes\{.*repaired="true"\} 4096', metrics)


@needs_e2fsprogs
def test_unmounted_primary(lab: Lab) -> None:
    """Damage to a primary that was unmounted is no write, so it is repaired without a command."""
    primary, primary_file, replica = start_on_hosts(lab)
    claim = replica.claim
    workload = Workload(claim.namespace)
    unmount(workload, primary, primary_file)

    primary.stop("agent")
    damage_row(primary_file)
    primary.reboot()
    primary.start("agent")

    events = wait_until(
        lambda: claim.events("VolumeRepaired"), "the repair", 120, details=claim.describe
    )
    assert primary.name in events[0]
    claim.namespace.orlop("scale", "deployment", "data", "--replicas=1")
    assert workload.shell("cat /data/row") == ROW


@needs_e2fsprogs
def test_errors_are_remembered(lab: Lab) -> None:
    """A file system that had errors is not copied after its next mount, until a user trusts it."""
    primary, primary_file, replica = start_on_hosts(lab)
    claim = replica.claim
    workload = Workload(claim.namespace)
    pid = primary.run("pgrep", "-xf", IDLE_COMMAND).stdout.strip()
    faults.stop_file_system(primary.path(Path(f"/proc/{pid}/root/data")))
    wait_until(lambda: claim.events("ReplicationHalted"), "the halt", details=claim.describe)

    unmount(workload, primary, primary_file)
    power_cycle(primary)
    claim.namespace.orlop("scale", "deployment", "data", "--replicas=1")
    workload.write("later")
    wait_for_finding(claim.namespace.cluster, "ReplicaResyncStopped")
    assert not claim.namespace.orlop("volume", "check", "data", check=False).ok
    assert replica.row() == ROW

    claim.namespace.orlop("volume", "check", "data", "--trust-primary")
    replica.wait_for_row("later")
    claim.wait_until_protected()
