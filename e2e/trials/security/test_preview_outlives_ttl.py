"""A pod of a preview has a grace period of ten years."""

import pytest

from lab.cluster import Namespace
from lab.local_cluster import LocalClusters
from lab.manifests import SLEEP, pod
from lab.waiting import eventually, scaled, wait_until
from trials.security.tenants import create_preview

TEN_YEARS = 10 * 365 * 24 * 3600


def is_active(namespace: Namespace) -> bool:
    found = namespace.api.find(f"/api/v1/namespaces/{namespace.name}")
    return found is not None and found["status"]["phase"] == "Active"


@pytest.mark.xfail(
    raises=AssertionError,
    reason="a preview expires by an ordinary deletion, which waits for each pod's grace period",
)
def test_preview_outlives_ttl(clusters: LocalClusters) -> None:
    """The pod stops within 90 seconds after the preview has expired and its login was revoked."""
    cluster = clusters.start()
    job = create_preview(cluster.create_namespace("shop"), ttl_seconds=int(scaled(20)))
    preview = cluster.namespace(job.name)
    lasting = pod("stays", SLEEP, terminationGracePeriodSeconds=TEN_YEARS)
    if job.api.request("POST", job.path("pods"), lasting).status == 403:
        # Refusing the grace period is safe too.
        return

    try:
        preview.wait_until_running("stays")
        cluster.orlop("login", "revoke", "shop-pr-*:job")
        wait_until(lambda: not is_active(preview), "the preview expires")

        for attempt in eventually(90, interval=5):
            with attempt:
                assert not preview.exec("stays", "true", check=False).ok
    finally:
        # Otherwise the pod would delay the shutdown of the cluster.
        cluster.api.request("DELETE", preview.path("pods/stays?gracePeriodSeconds=1"))
