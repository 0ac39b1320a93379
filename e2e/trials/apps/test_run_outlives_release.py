"""A long export runs with `compose run`, while a colleague deploys and stops its service.

Docker Compose treats a running one-off container as somebody's session, not as a replica
(docker/compose#14142).
"""

from lab.app import App
from trials.apps.programs import SERVER_TEMPLATE, program_layer, server_image
from trials.apps.services import assert_prints

EXPORT = """#!/bin/sh
echo first
until [ -e /data/go ]; do sleep 0.2; done
echo "last $RELEASE $(cat /run/secrets/key)"
"""
PROJECT = """
services:
  web:
    <<: *server
    volumes: [data:/data]
    environment: {RELEASE: "%(release)d"}
    secrets: [key]
volumes: {data: {}}
secrets: {key: {file: ./key.txt}}
"""


def test_run_outlives_release(app: App) -> None:
    """No command waits for the export or ends it, and it keeps its variables and its secret."""
    app.load_image(server_image(program_layer("long-export", EXPORT)))
    app.write("key.txt", "old-key")
    app.write_compose(SERVER_TEMPLATE + PROJECT % {"release": 1})
    app.deploy()

    with app.compose.start("run", "--rm", "-T", "web", "long-export") as export:
        export.wait_for_output("first\n")

        app.write("key.txt", "new-key")
        app.write_compose(SERVER_TEMPLATE + PROJECT % {"release": 2})
        app.deploy(timeout=30)
        # The pod of the export is now the oldest pod, but `exec` must choose a replica.
        assert_prints(app, "web", "echo $RELEASE; cat /run/secrets/key", "2 new-key")

        app.compose("stop", "web", timeout=30)
        app.compose("start", "web", timeout=30)

        app.exec("web", "touch /data/go")
        assert export.wait(timeout=30).stdout == "first\nlast 1 old-key\n"
