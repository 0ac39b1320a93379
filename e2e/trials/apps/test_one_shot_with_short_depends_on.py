"""Most files order a one-shot service with `depends_on: [seed]`, without a condition."""

from lab.app import App
from lab.waiting import assert_stays

PROJECT = """
x-orlop: {rollout: {observation: 30s}}
services:
  seed: {image: "box:1", command: [sh, -c, "echo row >> /data/rows"], volumes: ["data:/data"]}
  web:
    image: box:1
    restart: always
    stop_grace_period: 1s
    depends_on: [seed]
    volumes: [data:/data]
volumes: {data: {}}
"""


def restarts(app: App) -> int:
    return sum(
        container["restartCount"]
        for pod in app.pods("seed")
        for container in pod["status"].get("containerStatuses", [])
    )


def test_one_shot_with_short_depends_on(app: App) -> None:
    """A service without `restart` that exits with 0 runs once, as in Docker."""
    app.write_compose(PROJECT)
    app.deploy()

    assert_stays(lambda: restarts(app), 0, seconds=15)
    assert app.shell("web", "cat /data/rows") == "row"
