"""A release hangs in its migration, and its author runs `rollout undo`.

The undo also has to change the database that the migration works on. In helm/helm#8146, the user
deleted the Job instead, and the upgrade continued as if the Job had succeeded.
"""

from lab.app import App
from lab.waiting import assert_stays, wait_until
from trials.apps.programs import SERVER_TEMPLATE, program_layer, server_image
from trials.apps.releases import app_spec, rollout
from trials.apps.services import assert_prints, pod_uids

MIGRATE = """#!/bin/sh
echo "begin-$RELEASE" >>/data/runs
[ "$RELEASE" = 1 ] || until [ -e /data/go ]; do sleep 0.2; done
echo "end-$RELEASE" >>/data/runs
"""
PROJECT = """
services:
  db:
    <<: *server
    volumes: [data:/data]
    environment: {RELEASE: "%(release)d"}
  migrate:
    image: server:1
    command: [migrate]
    volumes: [data:/data]
    environment: {RELEASE: "%(release)d"}
    depends_on: {db: {condition: service_healthy}}
  web:
    <<: *server
    environment: {RELEASE: "%(release)d"}
    depends_on: {migrate: {condition: service_completed_successfully}}
volumes: {data: {}}
"""


def test_undo_during_migration(app: App) -> None:
    """The migration ends on an undisturbed database. The undo follows, and runs no migration."""
    app.load_image(server_image(program_layer("migrate", MIGRATE)))
    app.write_compose(SERVER_TEMPLATE + PROJECT % {"release": 1})
    app.deploy()
    web_pods = pod_uids(app, "web")

    app.write_compose(SERVER_TEMPLATE + PROJECT % {"release": 2})
    app.deploy("--wait=none")
    wait_until(lambda: "begin-2" in app.shell("db", "cat /data/runs"), "the migration runs")
    database_pods = pod_uids(app, "db")
    second_release = app_spec(app)

    with app.namespace.orlop.start("rollout", "undo", f"app/{app.name}", "--yes") as process:
        wait_until(lambda: app_spec(app) != second_release, "the undo has changed the App")
        assert_stays(lambda: pod_uids(app, "db"), database_pods, seconds=4)
        app.exec("db", "touch /data/go")
        process.wait()

    rollout(app, "status")
    assert_prints(app, "db", "echo $RELEASE; cat /data/runs", "1 begin-1 end-1 begin-2 end-2")
    # The second release never reached the web service.
    assert pod_uids(app, "web") == web_pods
