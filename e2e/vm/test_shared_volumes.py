"""Volumes that two nodes use. The guest's kernel has NFS, which many test hosts lack."""

import re

from lab import manifests
from lab.guest import Guest
from lab.waiting import eventually
from vm import two_nodes

NFS_SERVERS = "--selector=local.orlop.dev/nfs-server-of"


def test_shared_volumes(guest: Guest) -> None:
    """Only the pods of a ReadWriteMany claim share its files, also after its server is replaced."""
    two_nodes.start(guest)
    two_nodes.apply(
        guest,
        manifests.claim("shared", accessModes=["ReadWriteMany"]),
        two_nodes.pod("local", "node-1", "shared"),
        two_nodes.pod("stranger", "node-2"),
        two_nodes.pod("host", "node-2", hostNetwork=True),
    )
    two_nodes.wait_until_ready(guest, "pod/local")
    user = {"runAsUser": 1000, "fsGroup": 2000}
    two_nodes.apply(guest, two_nodes.pod("remote", "node-2", "shared", securityContext=user))
    two_nodes.wait_until_ready(guest, "pod", "--all")
    local = two_nodes.busybox(guest, "local")
    remote = two_nodes.busybox(guest, "remote")

    mounts = remote("cat", "/proc/mounts").stdout
    mount = re.search(r"^(?P<server>[\d.]+):.* /data nfs4 ", mounts, re.MULTILINE)
    assert mount, mounts

    local("sh", "-c", "echo one >/data/from-local")
    remote("sh", "-c", "echo two >/data/from-remote")
    assert remote("cat", "/data/from-local").output == "one"
    assert local("cat", "/data/from-remote").output == "two"

    # The node of a client can connect, but needs the key. `volume_store::nfs` tests that.
    connect = ["nc", "-w", "10", mount["server"], "2049", "-e", "/busybox", "true"]
    assert two_nodes.busybox(guest, "host")(*connect, check=False).ok
    assert not two_nodes.busybox(guest, "stranger")(*connect, check=False).ok

    guest.orlop("delete", "pod", NFS_SERVERS, "--wait=false")
    for attempt in eventually(300, interval=10):
        with attempt:
            servers = guest.orlop("get", "pods", NFS_SERVERS, "-o", "json").json()["items"]
            assert [server["metadata"].get("deletionTimestamp") for server in servers] == [None]
    remote("sh", "-c", "echo three >/data/later")
    assert local("cat", "/data/later").output == "three"

    # Without a pod that has the claim, the server stops.
    guest.orlop("delete", "pod", "local", "remote", "--timeout=10m")
    assert guest.retry("! grep '^nfsd ' /proc/mounts", 600, check=False).ok


def test_move_of_replicated_volume(guest: Guest) -> None:
    """A move keeps what was written after the replica became current."""
    # A node gets a replica only if the pod could run there, so the pod is not pinned.
    first_node = {"key": "kubernetes.io/hostname", "operator": "In", "values": ["node-1"]}
    preference = {"weight": 100, "preference": {"matchExpressions": [first_node]}}
    affinity = {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [preference]}}

    two_nodes.start(guest)
    two_nodes.apply(
        guest,
        manifests.claim("replicated", annotations={"orlop.dev/replicate": "true"}),
        two_nodes.pod("database", None, "replicated", affinity=affinity),
    )
    two_nodes.wait_until_ready(guest, "pod/database")
    database = two_nodes.busybox(guest, "database")

    database("sh", "-c", "echo before >/data/file && /busybox sync")
    guest.retry(r"""orlop get node node-1 -o json | grep -qF 'isCurrent\":true'""", 600)
    database("sh", "-c", "echo after >>/data/file")
    guest.orlop("delete", "pod", "database", "--timeout=10m")

    guest.orlop("volume", "move", "replicated", "--to-node", "node-2")
    two_nodes.apply(guest, two_nodes.pod("database", "node-2", "replicated"))
    two_nodes.wait_until_ready(guest, "pod/database")

    assert database("cat", "/data/file").stdout.split() == ["before", "after"]
