"""Most packaged applications migrate their data at the start. The old version refuses that data."""

from lab import images
from lab.app import App
from lab.traffic import Response
from lab.waiting import wait_until
from trials.apps.programs import program_layer
from trials.apps.releases import revisions

PROGRAM = """#!/bin/sh
found=$(cat /data/schema 2>/dev/null || echo $VERSION)
[ $found -le $VERSION ] || { echo "the data belongs to a newer version"; exit 1; }
echo $VERSION > /data/schema
[ $found = $VERSION ] || sleep 120
exec httpd -f -p 3000 -h /data
"""
PROJECT = """
x-orlop: {rollout: {observation: 1s}}
services:
  app:
    image: app:%(version)d
    restart: always
    init: true
    volumes: [data:/data]
    x-orlop: {host: %(host)s, port: 3000}
volumes: {data: {}}
"""


def prepare_release(app: App, version: int) -> None:
    variables = ["PATH=/bin", f"VERSION={version}"]
    program = program_layer("app", PROGRAM)
    app.load_image(images.busybox(f"app:{version}", program, Env=variables, Cmd=["app"]))
    app.write_compose(PROJECT % {"version": version, "host": app.host})


def second_release_has_ended(app: App) -> bool:
    history = revisions(app)
    return len(history) == 2 and history[1]["phase"] not in ("Progressing", "Observing")


def test_migration_at_start(app: App) -> None:
    """A new version whose first start takes two minutes is deployed, and not stopped halfway."""
    prepare_release(app, 1)
    app.deploy()

    prepare_release(app, 2)
    app.deploy("--wait=none")
    wait_until(lambda: second_release_has_ended(app), "the release has ended", timeout=300)

    release = revisions(app)[1]
    assert release["phase"] == "Succeeded", release.get("message")
    assert app.get("/schema") == Response(200, "2")
