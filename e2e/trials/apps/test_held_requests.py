"""The gateway holds requests whatever replaces the pod, but only if another pod follows."""

from lab.app import App
from lab.waiting import ticks, wait_until
from trials.apps.uploads import UploadSite


def test_held_requests(app: App) -> None:
    """No request fails when a service with a volume loses its pod, or is renamed."""
    api = app.cluster.api
    site = UploadSite(app)
    site.deploy(release=0)

    pod = app.namespace.path(f"pods/{app.pod_names('web')[0]}")
    with site.load() as load:
        api.delete(pod)
        wait_until(lambda: api.find(pod) is None, "the pod is gone")
    assert load.failures == {}

    with site.load() as load:
        site.deploy(release=0, service="shop")
    assert load.failures == {}

    # A service without replicas responds at once. The time is not scaled, because a gateway that
    # wrongly holds the requests also responds with 503 in the end.
    api.patch(app.namespace.path("deployments/shop", "apps/v1"), {"spec": {"replicas": 0}})
    assert 503 in (app.get().status for _ in ticks(10))
