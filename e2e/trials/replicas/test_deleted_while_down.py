"""A claim is deleted while the host of its replica is off.

The replica must not fill that disk for ever (longhorn#685).
"""

from pathlib import Path

from lab.hosts import Lab
from lab.installation import install
from lab.waiting import assert_becomes
from trials.replicas.files import ReplicaFile, needs_e2fsprogs, volume_directory
from trials.replicas.workloads import start_workload


@needs_e2fsprogs
def test_deleted_while_down(lab: Lab) -> None:
    """The deletion does not wait for the host, which deletes the replica when it returns."""
    primary = lab.hosts[0]
    namespace = install([primary], lab.hosts).create_namespace()
    workload = start_workload(namespace, primary.name)
    workload.write("orders")
    replica = lab[workload.claim.wait_until_protected().replica]
    ReplicaFile(replica, workload.claim).wait_for_row("orders")
    volume = workload.claim.volume_name()

    replica.power_off()
    namespace.orlop("delete", "deployment,pvc", "data", "--timeout", "30s")
    replica.power_on()
    replica.start_again()

    def files() -> list[Path]:
        return [path for host in lab.hosts for path in volume_directory(host).rglob(f"*{volume}*")]

    assert_becomes(files, [])
    assert_becomes(lambda: namespace.api.find(f"/api/v1/persistentvolumes/{volume}"), None)
