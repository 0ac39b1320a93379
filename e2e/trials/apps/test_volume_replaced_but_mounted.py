"""A rename gives the database an empty volume, while a backup service still mounts the old volume.

The project as a whole therefore leaves no claim behind. In coollabsio/coolify#2376, a deployment
replaced the volume of a service with an empty volume.
"""

import pytest

from lab.app import App
from trials.apps.programs import SERVER_TEMPLATE, server_image
from trials.apps.services import assert_prints, pod_uids

PROJECT = """
services:
  db:
    <<: *server
    volumes: ["%(mounted)s:/data"]
  backup:
    <<: *server
    volumes: ["data:/source:ro"]
volumes: {%(declared)s}
"""
ORIGINAL = SERVER_TEMPLATE + PROJECT % {"mounted": "data", "declared": "data: {}"}
RENAMED = SERVER_TEMPLATE + PROJECT % {"mounted": "dbdata", "declared": "data: {}, dbdata: {}"}


@pytest.mark.gate
def test_volume_replaced_but_mounted(app: App) -> None:
    """Replacing the volume needs a confirmation, and the old volume keeps its data."""
    app.load_image(server_image())
    app.write_compose(ORIGINAL)
    app.deploy()
    app.exec("db", "echo orders >/data/rows")
    database_pods = pod_uids(app, "db")
    backup_pods = pod_uids(app, "backup")

    app.write_compose(RENAMED)
    assert app.deploy(check=False).status == 1
    assert pod_uids(app, "db") == database_pods
    app.deploy("--yes")

    app.write_compose(ORIGINAL)
    app.deploy("--yes")
    assert_prints(app, "db", "cat /data/rows", "orders")
    assert pod_uids(app, "backup") == backup_pods
