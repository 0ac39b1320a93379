"""RabbitMQ keeps its queues in a directory that is named after its host."""

from lab.app import App
from lab.waiting import wait_until

PROJECT = """
services:
  queue: {image: "box:1", restart: always, init: true, volumes: ["data:/data"]}
volumes: {data: {}}
"""


def test_hostname_after_restart(app: App) -> None:
    """`compose restart` keeps the host name of a container, as in Docker."""
    app.write_compose(PROJECT)
    app.deploy()
    app.exec("queue", "echo message > /data/$(hostname)")

    app.compose("restart")
    messages = wait_until(lambda: app.shell("queue", "cat /data/$(hostname)"), "the queue runs")
    assert messages == "message"
