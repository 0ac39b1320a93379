"""A service with files in an anonymous volume gets a second replica for a busy day.

The reporter of docker/compose#5251 fears that `up --scale` replaces the container, and so deletes
its data.
"""

from lab.app import App
from lab.waiting import assert_becomes
from trials.apps.load import page_views
from trials.apps.programs import SERVER_TEMPLATE, server_image
from trials.apps.services import replica_outputs

PROJECT = """
services:
  web:
    <<: *server
    volumes: [/data]
    environment: {RELEASE: "1"}
    x-orlop: {host: %(host)s, port: 8000}
"""


def test_scale_up_and_back(app: App) -> None:
    """The first replica keeps its files, they never have two writers, and no request fails."""
    app.load_image(server_image())
    app.write_compose(SERVER_TEMPLATE + PROJECT % {"host": app.host})
    app.deploy()
    app.exec("web", "echo orders >/data/rows")

    with page_views(app) as load:
        app.compose("up", "-d", "--scale", "web=2")
        assert sorted(replica_outputs(app, "web", "cat /data/rows")) == ["", "orders"]

        # The volume of the second replica is left behind, which may need a confirmation.
        app.compose("up", "-d", "--yes")
        assert_becomes(lambda: replica_outputs(app, "web", "cat /data/rows"), ["orders"], 15)

    journal = app.shell("web", "cat /data/journal").split()
    assert journal == ["start", "stop"] * (len(journal) // 2) + ["start"]
    assert load.failures == {}
