"""Gitea's Compose file, like many others, mounts /etc/localtime."""

import pytest

from lab.app import App
from lab.waiting import scaled, ticks

PROJECT = """
services:
  app:
    image: box:1
    restart: always
    init: true
    volumes: ["data:/data", "/etc/localtime:/etc/localtime:ro"]
volumes: {data: {}}
"""


@pytest.mark.xfail(
    raises=AssertionError,
    reason="volume replication assumes that any host path, even a time zone, pins its pod",
)
def test_time_zone_mount_failover(app: App) -> None:
    """A service with a time zone file can follow its volume to the replica."""
    app.write_compose(PROJECT)
    app.deploy("--yes")

    for _ in ticks(scaled(45), interval=3):
        assert "cannot fail over" not in app.namespace.orlop("why", "pvc/data", check=False).output
