"""A service is deployed with --no-deps, while the file has an edit of its database.

Docker Compose recreated such a service with the next plain `up`, because its hash depended on how
it was deployed (docker/compose#12069).
"""

from lab.app import App
from lab.waiting import assert_becomes
from trials.apps.programs import SERVER_TEMPLATE, server_image
from trials.apps.services import assert_prints, pod_uids

PROJECT = """
services:
  db:
    <<: *server
    volumes: [data:/data]
    environment: {RELEASE: "%(db)d"}
  migrate:
    image: server:1
    command: [sh, -c, "echo run >>/data/runs"]
    volumes: [data:/data]
    depends_on: {db: {condition: service_healthy}}
  web:
    <<: *server
    environment: {RELEASE: "%(web)d"}
    depends_on:
      db: {condition: service_healthy, restart: true}
      migrate: {condition: service_completed_successfully}
volumes: {data: {}}
"""


def assert_up_changes_nothing(app: App) -> None:
    database_pods = pod_uids(app, "db")
    web_pods = pod_uids(app, "web")

    app.compose("up", "-d")
    assert pod_uids(app, "db") == database_pods
    assert pod_uids(app, "web") == web_pods
    assert_prints(app, "db", "cat /data/runs", "run")


def test_no_deps_then_up(app: App) -> None:
    """After `up --no-deps` or `restart`, a plain `up` replaces no pod and runs no migration."""
    app.load_image(server_image())
    app.write_compose(SERVER_TEMPLATE + PROJECT % {"db": 1, "web": 1})
    app.deploy()
    database_pods = pod_uids(app, "db")

    app.write_compose(SERVER_TEMPLATE + PROJECT % {"db": 2, "web": 2})
    app.compose("up", "-d", "--no-deps", "web")
    assert pod_uids(app, "db") == database_pods
    assert_prints(app, "web", "echo $RELEASE", "2")

    # Without the edit of the database, the file describes what runs.
    app.write_compose(SERVER_TEMPLATE + PROJECT % {"db": 1, "web": 2})
    assert_up_changes_nothing(app)

    # `restart: true` restarts the web service with its database.
    web_pods = pod_uids(app, "web")
    app.compose("restart", "db")
    assert_becomes(lambda: pod_uids(app, "web") & web_pods, set(), 5)
    assert_up_changes_nothing(app)
