"""A worker without `restart` crashed in the night."""

from lab.app import App
from lab.waiting import assert_becomes

PROJECT = """
services:
  web: {image: "box:1", restart: always, stop_grace_period: 1s}
  worker:
    image: box:1
    stop_grace_period: 1s
    command: [sh, -c, "until [ -e /tmp/crash ]; do sleep 0.2; done; exit 1"]
"""


def test_dead_worker(app: App) -> None:
    """A program that fails is started again."""
    app.write_compose(PROJECT)
    app.deploy()

    app.shell("worker", "touch /tmp/crash")

    assert_becomes(lambda: "restarts: 1" in app.compose("ps", "--status", "running").stdout, True)
