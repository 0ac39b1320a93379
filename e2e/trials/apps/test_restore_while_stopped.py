"""A restore by hand: the user stops the database, and pipes a dump into its volume.

Meanwhile the web service shows a maintenance page. In docker/compose#10061, a command for one
service wanted a dependency that the user had left out with --no-deps.
"""

import hashlib

import pytest

from lab.app import App
from trials.apps.programs import (
    SERVER_TEMPLATE,
    server_image,
)
from trials.apps.services import assert_prints, pod_uids

PROJECT = """
services:
  db:
    <<: *server
    volumes: [data:/data]
  web:
    <<: *server
    environment: {RELEASE: %(release)s}
    depends_on: {db: {condition: service_healthy}}
volumes: {data: {}}
"""


@pytest.mark.gate
def test_restore_while_stopped(app: App) -> None:
    """The database stays stopped through `up --no-deps web` and `run`, and starts with the dump."""
    app.load_image(server_image())
    app.write_compose(SERVER_TEMPLATE + PROJECT % {"release": "normal"})
    app.deploy()
    app.compose("stop", "db")

    app.write_compose(SERVER_TEMPLATE + PROJECT % {"release": "maintenance"})
    app.compose("up", "-d", "--no-deps", "web")
    assert app.pod_names("db") == []
    assert_prints(app, "web", "echo $RELEASE", "maintenance")
    web_pods = pod_uids(app, "web")

    dump = bytes(range(256)) * 4096
    restore = "cat >/data/rows; echo restore >>/data/journal"
    app.compose("run", "--rm", "-T", "db", "sh", "-c", restore, stdin=dump)

    app.compose("start", "db")
    assert_prints(app, "db", "cat /data/journal", "start stop restore start")
    assert_prints(app, "db", "md5sum </data/rows", f"{hashlib.md5(dump).hexdigest()} -")
    assert pod_uids(app, "web") == web_pods
