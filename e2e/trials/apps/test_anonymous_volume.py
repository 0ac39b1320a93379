"""A database whose Compose file names no volume keeps its data in the VOLUME of its image.

Docker Compose hands that volume to the next container, so such files run for years (compose#1981,
ProjectSidewalk#4919).
"""

import pytest

from lab import images
from lab.app import App

PROJECT = """
services:
  db: {image: "db:1", restart: always, stop_grace_period: 1s, environment: {TZ: %(zone)s}}
"""


@pytest.mark.gate
def test_anonymous_volume(app: App) -> None:
    """The data survives a changed variable, as in Docker. Only `down --volumes` deletes it."""
    app.load_image(images.busybox("db:1", Volumes={"/var/lib/db": {}}))
    app.write_compose(PROJECT % {"zone": "UTC"})
    app.deploy()
    app.exec("db", "echo orders > /var/lib/db/rows")

    app.write_compose(PROJECT % {"zone": "CET"})
    app.deploy()
    assert app.shell("db", "cat /var/lib/db/rows") == "orders"

    # A one-off container does not share the files of the running database.
    assert "rows" not in app.compose("run", "--rm", "-T", "db", "ls", "/var/lib/db").output

    assert "anonymous-db-0 kept" in app.compose("down").output
    assert "anonymous-db-0 deleted" in app.compose("down", "--volumes").output
