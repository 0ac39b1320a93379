"""Most databases have no healthcheck, but their image exposes a port.

A worker often has the image of the web service, and never opens the port of that image.
"""

from lab import images
from lab.app import App

PROJECT = """
services:
  db:
    image: server:1
    restart: always
    stop_grace_period: 1s
    command: [sh, -c, "sleep 15; exec httpd -f -p 3306 -h /tmp"]
  worker:
    image: server:1
    restart: always
    stop_grace_period: 1s
    command: [sleep, "3600"]
    depends_on: [db]
"""


def test_exposed_ports(app: App) -> None:
    """A deployment waits for an exposed port, but succeeds although the worker never opens it."""
    app.load_image(images.busybox("server:1", ExposedPorts={"3306/tcp": {}, "33060/tcp": {}}))
    app.write_compose(PROJECT)

    app.deploy()
    assert "404" in app.shell("db", "wget -O- 127.0.0.1:3306")
