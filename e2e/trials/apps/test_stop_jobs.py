"""A migration hangs, and the release that corrects the migration waits for it."""

from lab.app import App
from lab.waiting import wait_until
from trials.apps.services import is_running

PROJECT = """
services:
  migrate: {image: "box:1", stop_grace_period: 1s, command: [sleep, "%(seconds)d"]}
  web:
    image: box:1
    restart: always
    stop_grace_period: 1s
    depends_on: {migrate: {condition: service_completed_successfully}}
"""


def test_stop_jobs(app: App) -> None:
    """--stop-jobs lets the waiting release continue, although nothing else has changed."""
    app.write_compose(PROJECT % {"seconds": 600})
    app.deploy("--wait=none")
    wait_until(lambda: is_running(app, "migrate"), "the migration runs")

    app.write_compose(PROJECT % {"seconds": 0})
    app.deploy("--wait=none")

    app.deploy("--stop-jobs", timeout=30)
    assert is_running(app, "web")
