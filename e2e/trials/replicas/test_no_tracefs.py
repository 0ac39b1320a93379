"""The agent of a primary cannot mount tracefs, with which it tracks the writes to a volume."""

import sys

from lab.hosts import Lab
from lab.installation import install
from lab.waiting import wait_until
from trials.replicas import without_fsopen
from trials.replicas.claims import findings, wait_for_finding
from trials.replicas.files import ReplicaFile, needs_e2fsprogs
from trials.replicas.workloads import start_workload


@needs_e2fsprogs
def test_no_tracefs(lab: Lab) -> None:
    """The volume works. `orlop status` names what the kernel lacks, and no replica is current."""
    server, primary, _ = lab.hosts
    cluster = install([server], lab.hosts)
    namespace = cluster.create_namespace()

    # The runtime also needs fsopen, so the pod starts first.
    workload = start_workload(namespace, primary.name, annotations={})
    workload.write("orders")
    primary.stop("agent")
    primary.start("agent", wrapper=[sys.executable, without_fsopen.__file__])
    namespace.orlop("annotate", "pvc", "data", "orlop.dev/replicate=true")

    wait_for_finding(cluster, "ReplicaUnsupported")
    assert "tracefs" in "\n".join(findings(cluster))
    assert workload.claim.status().get("state") != "current"

    primary.stop("agent")
    primary.start("agent")
    replica = lab[workload.claim.wait_until_protected().replica]
    ReplicaFile(replica, workload.claim).wait_for_row("orders")

    # The default log names the obstacle once, and explains the first copy.
    wait_until(lambda: "finished the full copy" in primary.log("agent"), "the end is logged")
    lines = primary.log("agent").splitlines()
    [obstacle] = [line for line in lines if "cannot replicate" in line and "tracefs" in line]
    assert "WARN" in obstacle
    [start] = [line for line in lines if "starting a full copy" in line]
    assert "INFO" in start
    assert "the replica is new" in start
    assert f"replicate{{volume={workload.claim.volume_name()} claim=" in start
