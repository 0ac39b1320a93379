"""Volumes above 64Mi are thin. NFS then exports a subdirectory, which has other file handles."""

from lab import manifests
from lab.guest import Guest
from vm import two_nodes

SIZES = {"small": "32Mi", "large": manifests.DEFAULT_VOLUME_SIZE}
NFS_STACKS = """
for thread in $(grep -lx nfs /proc/[0-9]*/task/*/comm); do head -n 8 "${thread%comm}stack"; done
"""


def test_shared_thin_volume(guest: Guest) -> None:
    """A pod on another node mounts a thin ReadWriteMany claim, as it mounts a small claim."""
    two_nodes.start(guest)
    two_nodes.apply(
        guest,
        *(manifests.claim(name, SIZES[name], accessModes=["ReadWriteMany"]) for name in SIZES),
        *(two_nodes.pod(f"{name}-local", "node-1", name) for name in SIZES),
    )
    two_nodes.wait_until_ready(guest, "pod/small-local", "pod/large-local")

    two_nodes.apply(guest, *(two_nodes.pod(f"{name}-remote", "node-2", name) for name in SIZES))
    two_nodes.wait_until_ready(guest, "pod/small-remote")

    wait = guest.orlop.bind("wait", "--for=condition=Ready", "--timeout=60s")
    assert wait("pod/large-remote", check=False).ok, guest.shell(NFS_STACKS, check=False).output

    two_nodes.busybox(guest, "large-remote")("sh", "-c", "echo shared >/data/file")
    assert two_nodes.busybox(guest, "large-local")("cat", "/data/file").output == "shared"
