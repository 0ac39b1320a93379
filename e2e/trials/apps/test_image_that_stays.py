"""Rule 4: a rollback returns everything, except an image that has started on a volume."""

import pytest

from lab.app import App
from lab.waiting import assert_becomes
from trials.apps.programs import database_image
from trials.apps.releases import deploy_until_rolled_back, revisions
from trials.apps.services import assert_prints, pod_uids

PROJECT = """
x-orlop: {rollout: {observation: 1s, progressDeadline: "${DEADLINE:-3m}"}}
services:
  %(name)s:
    image: db:%(version)d
    command: [sh, -c, "%(script)s"]
    environment: {RELEASE: %(version)d}
    restart: always
    stop_grace_period: 1s
    volumes: [data:/data]
    healthcheck: {test: "wget -qO- 127.0.0.1:5432/format", interval: 1s}
    x-orlop: {%(extension)s}
  web:
    image: db:8
    command: %(web)s
    restart: always
    stop_grace_period: 1s
    healthcheck: {test: "pidof sleep", interval: 1s}
    depends_on: {%(name)s: {condition: service_healthy}}
volumes: {data: {}}
"""


def write_project(app: App, version: int, **changes: str) -> None:
    defaults = {"name": "db", "script": "exec db", "extension": "", "web": "sleep 1000"}
    app.write_compose(PROJECT % {"version": version, **defaults, **changes})


@pytest.fixture(autouse=True)
def first_release(app: App) -> None:
    app.load_image(database_image(8))
    app.load_image(database_image(9))
    write_project(app, 8)
    app.deploy()


def test_migration_outlasts_deadline(app: App) -> None:
    """The release stops without touching the service, names the way back, and goes on later."""
    write_project(app, 9, script="until [ -e /tmp/migrated ]; do sleep 0.2; done; exec db")
    result = app.deploy(env={"DEADLINE": "45s"}, check=False)

    way_back = f"orlop rollout undo app/{app.name} -n {app.name} --with-data"
    assert result.status == 1
    assert "the new image of db stays in a rollback" in result.output
    assert way_back in result.output
    assert way_back in app.namespace.orlop("why", f"app/{app.name}", check=False).output

    pods = pod_uids(app, "db")
    app.exec("db", "touch /tmp/migrated")
    assert_becomes(lambda: revisions(app)[-1]["phase"], "Succeeded", 90)
    assert pod_uids(app, "db") == pods


def test_renamed_service(app: App) -> None:
    """The name and the variables return, but the image stays. A revert of the file asks first."""
    write_project(app, 9, name="postgres", web="ls /typo")
    deploy_until_rolled_back(app)
    assert_prints(app, "db", "echo $VERSION $RELEASE; ls /data | grep downgrades", "9 8")

    write_project(app, 8)
    result = app.deploy(check=False)
    assert result.status == 1
    assert "the earlier image of db" in result.output


def test_rollback_always(app: App) -> None:
    """With `rollback: always`, the image of a service with a volume returns too."""
    write_project(app, 9, script="exit 1", extension="rollback: always")
    deploy_until_rolled_back(app)

    assert_prints(app, "db", "echo $VERSION", "8")
