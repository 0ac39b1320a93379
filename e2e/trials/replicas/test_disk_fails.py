"""The disk of the primary fails, but its host keeps running (ganeti#846)."""

import pytest

from lab import faults
from lab.hosts import Lab
from lab.installation import install
from lab.waiting import eventually, wait_until
from trials.replicas.claims import AUTOMATIC_FAILOVER
from trials.replicas.files import needs_e2fsprogs
from trials.replicas.workloads import start_workload

WRITER = "while sleep 1; do date | dd of=/data/now conv=fsync || exit 1; done"


@needs_e2fsprogs
@pytest.mark.xfail(
    raises=AssertionError,
    reason="Only a silent node starts a failover. A node that reports a failure is not lost.",
)
def test_disk_fails(lab: Lab) -> None:
    """With automatic failover, the application moves to the node of its replica."""
    primary = lab.hosts[1]
    namespace = install(lab.hosts, lab.hosts).create_namespace()
    workload = start_workload(
        namespace, primary.name, annotations=AUTOMATIC_FAILOVER, script=WRITER
    )
    replica = workload.claim.wait_until_protected(standby=True).replica

    # The server on that disk may have been the leader.
    faults.fail_disk(primary)
    wait_until(
        lambda: namespace.kubectl("annotate", "pvc/data", "probe=1", check=False).ok,
        "the other servers accept a write",
    )

    for attempt in eventually(110, interval=3):
        with attempt:
            assert workload.running_pod(replica), workload.claim.describe()
