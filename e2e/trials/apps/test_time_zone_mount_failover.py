"""Gitea's Compose file, like many others, mounts /etc/localtime."""

import hashlib
from pathlib import Path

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


def test_time_zone_mount_failover(app: App) -> None:
    """A service with a time zone file can follow its volume to the replica."""
    app.write_compose(PROJECT)
    # Without --yes, a deployment that needs privileges is refused.
    app.deploy()
    zone_of_node = hashlib.sha256(Path("/etc/localtime").read_bytes()).hexdigest()
    assert zone_of_node in app.shell("app", "sha256sum /etc/localtime")

    for _ in ticks(scaled(45), interval=3):
        assert "cannot fail over" not in app.namespace.orlop("why", "pvc/data", check=False).output
