"""A release changes a worker without `restart` and the web service. The web service fails."""

from lab.app import App
from trials.apps.releases import deploy_until_rolled_back
from trials.apps.services import assert_prints

PROJECT = """
services:
  web:
    image: box:1
    init: true
    command: [sh, -c, "[ %(release)d = 1 ] && exec httpd -f -p 8000"]
    expose: [8000]
  worker: {image: "box:1", init: true, environment: {RELEASE: "%(release)d"}}
"""


def test_worker_after_rollback(app: App) -> None:
    """After an automatic rollback, the worker runs the previous release."""
    app.write_compose(PROJECT % {"release": 1})
    app.deploy()

    app.write_compose(PROJECT % {"release": 2})
    deploy_until_rolled_back(app)

    assert_prints(app, "worker", "echo $RELEASE", "1")
