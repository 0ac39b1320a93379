"""A small volume has run out of inodes, and is doubled (longhorn #4508)."""

from lab import manifests
from lab.cluster import Namespace
from lab.waiting import wait_until


def count_inodes(namespace: Namespace) -> int:
    """Mounts the claim `data` in a temporary pod, and returns its total number of inodes."""
    namespace.apply(manifests.pod_with_claim("data"))
    namespace.wait_until_running("data")
    count = int(namespace.exec("data", "stat -f -c %c /data").stdout)
    namespace.kubectl("delete", "pod", "data")
    return count


def test_small_files_expanded(namespace: Namespace) -> None:
    """A volume that has grown from 32Mi to 64Mi takes more files than before."""
    # ext4 adds inodes only with a block group, and both sizes would fit into one usual group.
    namespace.apply(manifests.claim("data", "32Mi"))
    inodes_before = count_inodes(namespace)

    namespace.apply(manifests.claim("data", "64Mi"))
    volume = f"/api/v1/persistentvolumes/{namespace.volume_name('data')}"
    wait_until(
        lambda: namespace.api.get(volume)["spec"]["capacity"]["storage"] == "64Mi",
        "the volume has grown",
    )

    assert count_inodes(namespace) > inodes_before
