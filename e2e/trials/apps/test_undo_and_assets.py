"""A one-shot service copies the static files of a release into a volume that the proxy serves.

This is the usual cure for stale assets (frappe_docker#790, compose#2127). With Docker, returning to
the old image runs the service again.
"""

from lab.app import App
from trials.apps.releases import undo

PROJECT = """
services:
  assets:
    image: box:1
    environment: [RELEASE]
    command: [sh, -c, "echo $$RELEASE > /static/version"]
    volumes: [static:/static]
  web:
    image: box:1
    restart: always
    stop_grace_period: 1s
    environment: [RELEASE]
    volumes: ["static:/static:ro"]
    depends_on: {assets: {condition: service_completed_successfully}}
volumes: {static: {}}
"""


def test_undo_and_assets(app: App) -> None:
    """After a rollback and a deployment of the old release, the files match the old code."""
    app.write_compose(PROJECT)
    app.deploy(env={"RELEASE": 1})
    app.deploy(env={"RELEASE": 2})

    undo(app)
    app.deploy(env={"RELEASE": 1})

    versions = app.exec("web", "echo code $RELEASE, files $(cat /static/version)").output
    assert versions == "code 1, files 1"
