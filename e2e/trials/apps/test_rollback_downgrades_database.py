"""A release updates the database and, by chance, has a mistake in another service.

MySQL, MongoDB, Elasticsearch and Redis convert their files when a newer version starts, and the
older version cannot read them afterwards.
"""

from lab.app import App
from trials.apps.programs import database_image
from trials.apps.services import assert_prints

PROJECT = """
x-orlop: {rollout: {observation: 1s, progressDeadline: 60s}}
services:
  db:
    image: db:%(version)d
    restart: always
    stop_grace_period: 1s
    volumes: [data:/data]
    healthcheck: {test: "wget -qO- 127.0.0.1:5432/format", interval: 2s}
  web:
    image: db:8
    restart: always
    stop_grace_period: 1s
    command: [sh, -c, "%(script)s"]
    healthcheck: {test: "test -e /tmp/up", interval: 2s}
    depends_on: {db: {condition: service_healthy}}
volumes: {data: {}}
"""


def test_rollback_downgrades_database(app: App) -> None:
    """The automatic rollback does not start the old database on the converted files."""
    app.load_image(database_image(8))
    app.load_image(database_image(9))
    app.write_compose(PROJECT % {"version": 8, "script": "touch /tmp/up; exec sleep 3600"})
    app.deploy()

    app.write_compose(PROJECT % {"version": 9, "script": "echo typo; exit 1"})
    assert not app.deploy(check=False).ok
    assert_prints(app, "db", "wget -qO- 127.0.0.1:5432/format", "9")
