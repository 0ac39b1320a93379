"""A replicated volume is moved after each operation that changes its file."""

from pathlib import Path

import pytest

from lab import manifests
from lab.api import Object
from lab.cluster import Namespace
from lab.local_cluster import LocalCluster
from lab.waiting import wait_until
from trials.replicas.claims import REPLICATED
from trials.replicas.files import assert_data_only_on
from trials.replicas.workloads import Workload, deployment_with_claims, start_workload
from trials.storage.backups import Backups
from trials.storage.expansion import expand_claim

SNAPSHOT_GROUP = "snapshot.storage.k8s.io"


@pytest.mark.gate
def test_nodes(cluster: LocalCluster, namespace: Namespace) -> None:
    """A move to the replica, back, and to a third node loses nothing, and leaves two files."""
    workload = start_workload(namespace, "node-1")
    workload.write("orders", mebibytes=4)
    primary, replica = workload.claim.wait_until_protected()
    (third,) = cluster.node_addresses().keys() - {primary, replica}

    for node in (replica, primary, third):
        workload.assert_moves_intact(node)
        holders = workload.claim.wait_until_protected()
        assert_data_only_on(cluster, workload.claim.volume_name(), *holders)

    # A move to the current node does not replace the pod.
    pod = workload.wait_for_pod()
    namespace.orlop("volume", "move", "data", "--to-node", third)
    assert workload.running_pod() == pod

    result = cluster.orlop("volume", "failover", third, check=False)
    assert not result.ok
    assert "is ready" in result.output


# The test writes more than the original size, so the volumes are small.
@pytest.mark.parametrize(
    "mebibytes", [pytest.param(80, id="thin"), pytest.param(32, id="allocated")]
)
def test_expanded(namespace: Namespace, mebibytes: int) -> None:
    """The replica grows with its volume, and has all data (longhorn#4679)."""
    workload = start_workload(namespace, "node-1", size=f"{mebibytes}Mi")
    workload.write("orders", mebibytes=4)
    replica = workload.claim.wait_until_protected().replica
    expand_claim(namespace, "data", workload.wait_for_pod(), 4 * mebibytes)

    # In parts, because a thin volume gets its space in steps.
    for part in range(mebibytes // 16):
        workload.claim.wait_until_protected()
        workload.write(f"part-{part}", mebibytes=16)

    workload.assert_moves_intact(replica)
    workload.write("on-the-replica", mebibytes=8)
    workload.assert_moves_intact(workload.claim.wait_until_protected().replica)


def test_restored(namespace: Namespace, work: Path) -> None:
    """Snapshots and backups work beside a replica, and the replica follows a restore in place."""
    workload = start_workload(namespace, "node-1")
    workload.write("orders", mebibytes=4)
    workload.claim.wait_until_protected()
    saved = workload.contents()
    snapshot = take_snapshot(namespace, "data")
    backups = Backups(namespace.cluster, work)
    backups.create()

    workload.write("damaged", mebibytes=4)
    backups.restore_data("pvc/data", "-n", namespace.name)
    assert workload.contents() == saved

    # No write follows the restore, so only the restore itself can have reached the replica.
    replica = workload.claim.wait_until_protected().replica
    namespace.orlop("volume", "move", "data", "--to-node", replica)
    workload.wait_for_pod(replica)
    assert workload.contents() == saved

    claim = manifests.claim("copy", annotations=REPLICATED, dataSource=snapshot)
    namespace.apply(manifests.object_list(claim, deployment_with_claims("copy", ["copy"])))
    copy = Workload(namespace, "copy")
    assert copy.contents() == saved
    copy.claim.wait_until_protected()


def take_snapshot(namespace: Namespace, claim: str) -> Object:
    """Defines the kinds for snapshots, takes a snapshot, and returns it as a `dataSource`."""
    definitions = manifests.object_list(
        snapshot_crd("VolumeSnapshotClass", "volumesnapshotclasses", "Cluster"),
        snapshot_crd("VolumeSnapshotContent", "volumesnapshotcontents", "Cluster"),
        snapshot_crd("VolumeSnapshot", "volumesnapshots", "Namespaced"),
    )
    namespace.apply(definitions)
    default_class = f"/apis/{SNAPSHOT_GROUP}/v1/volumesnapshotclasses/local"
    wait_until(lambda: namespace.api.find(default_class), "the default snapshot class exists")

    spec = {"source": {"persistentVolumeClaimName": claim}}
    namespace.apply(manifests.manifest(f"{SNAPSHOT_GROUP}/v1", "VolumeSnapshot", "saved", spec))
    is_ready = "--for=jsonpath={.status.readyToUse}=true"
    namespace.orlop("wait", "volumesnapshot/saved", is_ready, "--timeout=120s")
    return {"apiGroup": SNAPSHOT_GROUP, "kind": "VolumeSnapshot", "name": "saved"}


def snapshot_crd(kind: str, plural: str, scope: str) -> Object:
    schema = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
    version = {
        "name": "v1",
        "served": True,
        "storage": True,
        "schema": {"openAPIV3Schema": schema},
        "subresources": {"status": {}},
    }
    names = {"kind": kind, "plural": plural}
    return manifests.manifest(
        "apiextensions.k8s.io/v1",
        "CustomResourceDefinition",
        f"{plural}.{SNAPSHOT_GROUP}",
        {"group": SNAPSHOT_GROUP, "scope": scope, "names": names, "versions": [version]},
        annotations={"api-approved.kubernetes.io": "unapproved, for a test"},
    )
