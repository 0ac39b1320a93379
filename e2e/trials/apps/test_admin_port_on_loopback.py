"""Caddy's image exposes port 2019. That API has no login, and so listens only on 127.0.0.1."""

import re

from lab import images
from lab.app import App
from lab.waiting import ticks

PROJECT = """
services:
  proxy:
    image: proxy:1
    restart: always
    init: true
    command: [sh, -c, "httpd -p 127.0.0.1:2019; exec httpd -f -p 80"]
    expose: [80]
"""


def test_admin_port_on_loopback(app: App) -> None:
    """Nobody is told to open a port that only the image names, and that nothing uses."""
    app.load_image(images.busybox("proxy:1", ExposedPorts={"80/tcp": {}, "2019/tcp": {}}))
    app.write_compose(PROJECT)
    app.deploy()

    for _ in ticks(45, interval=3):
        explanation = app.namespace.orlop("why", f"app/{app.name}", check=False).output
        assert not re.search(r"\b2019\b", explanation), explanation
