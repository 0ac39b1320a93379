"""A database gets a new volume, for a new major version or by mistake (coolify#8816).

`docker compose up` runs the migration each time, so the new database at least has its tables.
"""

from lab.app import App

PROJECT = """
services:
  db:
    image: box:1
    restart: always
    stop_grace_period: 1s
    command: [nc, -ll, -p, "5432", -e, tee, /data/schema]
    volumes: ["%(volume)s:/data"]
    healthcheck: {test: "netstat -ltn | grep 5432", interval: 2s}
  migrate:
    image: box:1
    command: [sh, -c, "until echo tables | nc -w2 db 5432 | grep tables; do sleep 1; done"]
    depends_on: {db: {condition: service_healthy}}
  web:
    image: box:1
    restart: always
    stop_grace_period: 1s
    depends_on: {migrate: {condition: service_completed_successfully}}
volumes: {%(volume)s: {}}
"""


def test_new_volume_no_migration(app: App) -> None:
    """A migration runs again when its database has a new, empty volume."""
    app.write_compose(PROJECT % {"volume": "pg15"})
    app.deploy()
    assert app.shell("db", "cat /data/schema") == "tables"

    app.write_compose(PROJECT % {"volume": "pg17"})
    app.deploy("--yes")
    assert app.shell("db", "cat /data/schema") == "tables"
