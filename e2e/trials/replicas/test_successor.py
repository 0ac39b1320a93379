"""A replica moves to another node, and the copy takes long."""

from lab import faults
from lab.hosts import Lab
from lab.installation import install
from lab.waiting import wait_until
from trials.replicas.files import ReplicaFile, needs_e2fsprogs, volume_directory
from trials.replicas.workloads import cordon, start_workload, uncordon

# What `orlop node remove` does to a node before it waits for the replicas.
LEAVING = {
    "metadata": {"annotations": {"local.orlop.dev/leaving": "true"}},
    "spec": {"unschedulable": True},
}


@needs_e2fsprogs
def test_successor(lab: Lab) -> None:
    """The replica gets all writes until its successor is complete, and is deleted only then."""
    replica, primary, successor = lab.hosts
    cluster = install([replica], lab.hosts)
    cordon(cluster, successor.name)
    workload = start_workload(cluster.create_namespace(), primary.name)
    claim = workload.claim
    workload.write("before", mebibytes=16)
    claim.wait_until_protected(replica=replica.name)
    uncordon(cluster, successor.name)

    with faults.narrow_downlink(successor, megabits=1):
        cluster.api.patch(f"/api/v1/nodes/{replica.name}", LEAVING)
        partial_file = volume_directory(successor) / f"replicas/{claim.volume_name()}.ext4"
        wait_until(partial_file.exists, "the copy has begun", details=claim.describe)

        workload.write("during", mebibytes=1)
        ReplicaFile(replica, claim).wait_for_row("during")
        claim.wait_until_protected(replica=replica.name)
        assert claim.replication().sender["successor"] == "Copying"

    claim.wait_until_protected(replica=successor.name)
    previous_file = volume_directory(replica) / "replicas" / partial_file.name
    wait_until(lambda: not previous_file.exists(), "the previous replica is deleted")
    workload.assert_moves_intact(successor.name)
    assert claim.events("VolumeRepaired") == []
