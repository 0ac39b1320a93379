"""The VOLUME of a new image has another path. No claim comes or goes.

PostgreSQL 18 declares the parent of the directory that 17 declared, and users who only changed the
tag found an empty database (docker-library/postgres#1400).
"""

import pytest

from lab import images
from lab.app import App
from trials.apps.releases import undo
from trials.apps.services import assert_prints, pod_uids

PROJECT = """
services:
  db:
    image: db:%(version)d
    restart: always
    stop_grace_period: 1s
    healthcheck: {test: "true", interval: 1s}
"""


@pytest.mark.gate
def test_image_volume_moves(app: App) -> None:
    """The new image keeps the rows or needs a confirmation, and an undo brings the rows back."""
    app.load_image(images.busybox("db:17", Volumes={"/var/lib/db/data": {}}))
    app.load_image(images.busybox("db:18", Volumes={"/var/lib/db": {}}))
    app.write_compose(PROJECT % {"version": 17})
    app.deploy()
    app.exec("db", "echo orders >/var/lib/db/data/rows")
    database_pods = pod_uids(app, "db")

    app.write_compose(PROJECT % {"version": 18})
    if app.deploy(check=False).ok:
        assert_prints(app, "db", "cat /var/lib/db/data/rows", "orders")
    else:
        assert pod_uids(app, "db") == database_pods
        app.deploy("--yes")

    undo(app, "--yes")
    assert_prints(app, "db", "cat /var/lib/db/data/rows", "orders")
