"""Expansion of a claim that is in use."""

from lab.cluster import Namespace
from lab.waiting import WaitTimeout, wait_until


def expand_claim(namespace: Namespace, claim: str, pod: str, mebibytes: int) -> None:
    """Requests a size, and waits until the claim has it. This may delete the claim's pod."""
    path = namespace.path(f"persistentvolumeclaims/{claim}")
    request = {"spec": {"resources": {"requests": {"storage": f"{mebibytes}Mi"}}}}
    canonical_size = namespace.api.patch(path, request)["spec"]["resources"]["requests"]["storage"]

    def has_grown() -> bool:
        return namespace.api.get(path)["status"]["capacity"]["storage"] == canonical_size

    what = f"{claim} has grown to {canonical_size}"
    try:
        wait_until(has_grown, what, timeout=10)
    except WaitTimeout:
        # Without CAP_SYS_RESOURCE, a file system grows only when it is mounted again.
        namespace.kubectl("delete", "pod", pod)
        wait_until(has_grown, what, details=lambda: namespace.api.get(path)["status"])
