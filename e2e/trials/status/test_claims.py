"""Claims with each fault that the guide names. Then all agents stall, and one node is deleted."""

import contextlib
from pathlib import Path

from lab import images
from lab.cluster import Namespace
from lab.commands import run
from lab.local_cluster import LocalCluster, LocalClusters
from lab.manifests import DEFAULT_VOLUME_SIZE, claim, manifest, object_list, pod_with_claim
from trials.status.guide import Status, finding, no_finding, summary

FILL = "cat /dev/zero > /data/rows; exit 1"
STATIC_VOLUME = {
    "accessModes": ["ReadWriteOnce"],
    "capacity": {"storage": DEFAULT_VOLUME_SIZE},
    "hostPath": {"path": "/tmp"},
}
# The claims that begin healthy, with their nodes.
NODES = {"grows": "node-1", "no-file": "node-1", "two-files": "node-1", "db": "node-2"}


def test_claims(clusters: LocalClusters) -> None:
    """`orlop status` reports claims, and what a lost node had, as the guide says."""
    cluster = clusters.start()
    namespace = cluster.create_namespace()
    namespace.load_image(images.busybox("shop:1"))
    objects = [
        claim("waits"),
        claim("no-class", storageClassName="missing"),
        manifest("v1", "PersistentVolume", "static", STATIC_VOLUME),
        claim("lost", storageClassName="", volumeName="static"),
        # This claim is small, because its pod fills it.
        claim("full", "16Mi"),
        pod_with_claim("full", "node-1", FILL),
    ]
    for name, node in NODES.items():
        objects += [claim(name), pod_with_claim(name, node)]
    namespace.apply(object_list(*objects))
    for name in NODES:
        namespace.wait_until_running(name)

    check_volumes(cluster, namespace)
    check_lost_nodes(cluster)


def check_volumes(cluster: LocalCluster, namespace: Namespace) -> None:
    def volume_file(name: str, node: str) -> Path:
        return cluster.data_dir / f"nodes/{node}/local-volumes/{namespace.volume_name(name)}.ext4"

    cluster.api.delete("/api/v1/persistentvolumes/static")
    cluster.api.patch("/api/v1/persistentvolumes/static", {"metadata": {"finalizers": None}})

    too_large = {"spec": {"resources": {"requests": {"storage": "1Pi"}}}}
    cluster.api.patch(namespace.path("persistentvolumeclaims/grows"), too_large)

    namespace.orlop("delete", "pod", "no-file", "two-files")
    volume_file("no-file", "node-1").unlink()
    # Unlike Python, `cp` keeps the file sparse.
    run("cp", volume_file("two-files", "node-1"), volume_file("two-files", "node-2"))

    Status(cluster.orlop).shows(
        {
            "Not bound, lost, full, or failed to resize": [
                finding("claims", "problem", "no-class", "StorageClass missing"),
                finding("claims", "problem", "lost", "^Lost"),
                finding("claims", "problem", "full", "^VolumeFull"),
                finding("claims", "problem", "grows", "^ResizeFailed"),
            ],
            "The file of its volume is missing": [
                finding("claims", "problem", "no-file", "^VolumeFileMissing")
            ],
            "Waiting for its first consumer": [no_finding("claims", "waits")],
            "A second file of its volume on another node is a warning": [
                finding("claims", "warning", "two-files", "^SecondVolumeFile")
            ],
            "A claim without a backup is a warning": [
                finding("backups", "warning", "db", "^NoBackup")
            ],
        }
    )


def check_lost_nodes(cluster: LocalCluster) -> None:
    status = Status(cluster.orlop)
    with contextlib.ExitStack() as resume:
        for node in cluster.node_addresses():
            resume.enter_context(cluster.stalled_agent(node))

        status.shows(
            {
                "An observation that a node did not provide is a warning": [
                    finding("problems", "warning", "", "^NotChecked")
                ],
                "Not ready, or no heartbeat": [
                    finding("nodes", "problem", "node-2", "^Unreachable"),
                    summary("nodes", "^0 of 3 ready"),
                ],
                "A pod has lost its node": [finding("workloads", "problem", "db", "^NodeNotReady")],
                "No ready node has an image of the cluster": [
                    finding("images", "problem", "shop", "^Unavailable")
                ],
                "Its node is down": [finding("claims", "problem", "db", "^VolumeUnavailable")],
            }
        )

        cluster.orlop("delete", "node", "node-2")
        gone = finding("claims", "problem", "db", "^NodeOfVolumeGone")
        status.shows({"Its node was deleted": [gone]})
