"""The node of a Deployment with two volumes is lost for good.

The pod must move (longhorn#7542), and the volumes must get another replica when the node is removed
(longhorn#2235).
"""

import re
import time

from lab import faults, manifests
from lab.alerts import AlertReceiver
from lab.hosts import Host, Lab
from lab.installation import install
from lab.waiting import eventually, wait_until
from trials.replicas.claims import REPLICATED, Claim
from trials.replicas.files import ReplicaFile, needs_e2fsprogs
from trials.replicas.workloads import cordon, deployment_with_claims, start_on, uncordon

CLAIMS = ["first", "second"]
# At each moment, the first volume has the number of the second volume, or the next number.
WRITER = """
echo found $(cat /first/row) $(cat /second/row)
number=$(cat /first/row || echo 0)
while sleep 0.02; do
    number=$((number + 1))
    for volume in first second; do
        echo $number | dd of=/$volume/row conv=notrunc,fsync 2>/dev/null
    done
done
"""


def sample_replicas(primary: Host, first: ReplicaFile, second: ReplicaFile) -> int:
    """Asserts three times that both replicas show the same moment, and returns the last number."""
    last_row = ""
    for _ in range(3):
        for attempt in eventually(30, interval=1):
            with attempt:
                assert second.row() not in ("", last_row), second.claim.describe()

        # The partition keeps the replicas from changing while they are read.
        with faults.cut_off(primary):
            time.sleep(1)
            first_row = first.row()
            last_row = second.row()
        assert int(first_row) - int(last_row) in (0, 1)
    return int(last_row)


@needs_e2fsprogs
def test_lost_node(lab: Lab) -> None:
    """A pod's volumes are copied at the same moment. The command in the alert restarts the pod."""
    server, primary, replica = lab.hosts
    cluster = install([server], lab.hosts)
    namespace = cluster.create_namespace()
    cordon(cluster, server.name)
    objects = [manifests.claim(name, annotations=REPLICATED) for name in CLAIMS]
    objects.append(deployment_with_claims("app", CLAIMS, WRITER))
    workload = start_on(namespace, primary.name, "app", *objects)

    claims = [Claim(namespace, name) for name in CLAIMS]
    for claim in claims:
        claim.wait_until_protected()
    replicated_number = sample_replicas(primary, *(ReplicaFile(replica, claim) for claim in claims))

    with AlertReceiver(lab.test_address) as alerts:
        alerts.subscribe(cluster)
        primary.power_off()
        advice = wait_until(
            lambda: re.search(r"orlop (volume failover [\w-]+)", " ".join(alerts.firing())),
            "an alert advises a failover",
            timeout=120,
            details=alerts.firing,
        )
    fail_over = cluster.orlop.bind(*advice[1].split())

    plan = fail_over("--dry-run").output
    for claim in claims:
        assert claim.name in plan
        assert claim.replication().record["primary"] == primary.name

    fail_over()
    pod = workload.running_pod(replica.name)
    assert pod, workload.describe()
    found = wait_until(
        lambda: re.search(r"found (\d+) (\d+)", namespace.logs(pod)),
        "the pod finds both numbers",
        details=lambda: namespace.logs(pod),
    )
    first_number, second_number = map(int, found.groups())
    assert second_number >= replicated_number
    assert first_number - second_number in (0, 1)

    # Repeating the command changes nothing.
    fail_over()
    assert workload.running_pod() == pod

    uncordon(cluster, server.name)
    cluster.orlop("node", "remove", primary.name, "--dead")
    for claim in claims:
        claim.wait_until_protected(replica=server.name)
