"""The claim of a CronJob that has not run yet. Its class binds it when the first pod uses it."""

import time

from lab.cluster import Namespace
from lab.manifests import claim


def test_status_claim_waits(namespace: Namespace) -> None:
    """A claim that waits for its first consumer is healthy in `status`, as it is in `why`."""
    namespace.apply(claim("reports"))
    # A claim that was just created would not be reported anyway.
    time.sleep(35)

    claims = namespace.cluster.status("-n", namespace.name)["sections"]["claims"]
    assert claims["health"] == "healthy", claims["findings"]
