"""A service with two replicas and a VOLUME in its image is a StatefulSet. Its new release crashes.

On Kubernetes, such a StatefulSet stays stuck after a rollback until somebody deletes the crashing
pod (kubernetes/kubernetes#67250, helm/helm#8386).
"""

from lab.app import App
from lab.waiting import assert_becomes
from trials.apps.load import page_views
from trials.apps.programs import SERVER_TEMPLATE, server_image
from trials.apps.services import replica_outputs

PROJECT = """
services:
  web:
    <<: *server
    deploy: {replicas: 2}
    environment: {RELEASE: %(release)s}
    x-orlop: {host: %(host)s, port: 8000}
"""


def rows_and_releases(app: App) -> list[str]:
    return replica_outputs(app, "web", "echo $(cat /data/rows; wget -qO- 127.0.0.1:8000)")


def test_replicas_broken_release(app: App) -> None:
    """Both replicas return to the old release with their own files, and no request fails."""
    app.load_image(server_image(Volumes={"/data": {}}))
    app.write_compose(SERVER_TEMPLATE + PROJECT % {"release": "good", "host": app.host})
    app.deploy()
    for pod, rows in zip(sorted(app.pod_names("web")), ["apples", "pears"], strict=True):
        app.namespace.exec(pod, f"echo {rows} >/data/rows")
    assert rows_and_releases(app) == ["apples good", "pears good"]

    app.write_compose(SERVER_TEMPLATE + PROJECT % {"release": "broken", "host": app.host})
    with page_views(app) as load:
        # The crashes end the release before its deadline of 40 s.
        assert not app.deploy(check=False, timeout=35).ok
        assert_becomes(lambda: rows_and_releases(app), ["apples good", "pears good"], 15)
    assert load.failures == {}
