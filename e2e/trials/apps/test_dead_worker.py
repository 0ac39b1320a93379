"""A worker without `restart` crashed in the night."""

import time

from lab.app import App
from lab.waiting import assert_becomes, scaled, wait_until
from trials.apps.services import is_running

PROJECT = """
services:
  web: {image: "box:1", restart: always, stop_grace_period: 1s}
  worker:
    image: box:1
    stop_grace_period: 1s
    command: [sh, -c, "until [ -e /tmp/crash ]; do sleep 0.2; done; exit 1"]
"""


def test_dead_worker(app: App) -> None:
    """Deploying again starts the worker, as `docker compose up` does."""
    app.write_compose(PROJECT)
    app.deploy()

    app.shell("worker", "touch /tmp/crash")
    wait_until(lambda: not is_running(app, "worker"), "the worker has crashed")
    # The controllers get time to notice the crash.
    time.sleep(scaled(3))

    app.deploy()
    assert_becomes(lambda: is_running(app, "worker"), True, 15)
