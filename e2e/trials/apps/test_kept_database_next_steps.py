"""A rollback leaves the database at its new version. The user reverts the commit, and works on.

Swarm rolls back only the service that failed, and the stack is then a mix of two releases that no
file describes (docker/cli#595). Here the mix is intended, because the database converted its files.
"""

import pytest

from lab.app import App
from trials.apps.programs import database_image
from trials.apps.releases import rollout
from trials.apps.services import assert_prints, pod_uids

PROJECT = """
x-idle: &idle
  image: db:8
  command: sleep 1000
  restart: always
  stop_grace_period: 1s
  healthcheck: {test: "true", interval: 1s}
services:
  db:
    image: db:%(db)d
    restart: always
    stop_grace_period: 1s
    volumes: [data:/data]
    healthcheck: {test: "wget -qO- 127.0.0.1:5432/format", interval: 1s}
  migrate:
    image: db:8
    command: [sh, -c, "%(migration)s"]
    restart: "no"
    depends_on: {db: {condition: service_healthy}}
  web:
    <<: *idle
    depends_on: {migrate: {condition: service_completed_successfully}}
  proxy:
    <<: *idle
    environment: {RELEASE: "%(proxy)d"}
volumes: {data: {}}
"""


def assert_never_downgraded(app: App) -> None:
    script = "echo $VERSION; wget -qO- 127.0.0.1:5432/format; cat /data/downgrades 2>/dev/null"
    assert_prints(app, "db", script, "9 9")


@pytest.mark.gate
def test_kept_database_next_steps(app: App) -> None:
    """The new version stays through `restart db` and `up proxy`, and an undo asks first."""
    app.load_image(database_image(8))
    app.load_image(database_image(9))
    app.write_compose(PROJECT % {"db": 8, "migration": "exit 0", "proxy": 1})
    app.deploy()

    app.write_compose(PROJECT % {"db": 9, "migration": "exit 1", "proxy": 1})
    assert not app.deploy(check=False).ok
    assert_never_downgraded(app)

    app.write_compose(PROJECT % {"db": 8, "migration": "exit 0", "proxy": 2})
    app.compose("restart", "db")
    assert_never_downgraded(app)

    database_pods = pod_uids(app, "db")
    app.compose("up", "-d", "proxy")
    assert pod_uids(app, "db") == database_pods
    assert_never_downgraded(app)

    assert rollout(app, "undo", "--to-revision=1", check=False).status == 1
    assert pod_uids(app, "db") == database_pods
